package shard

import (
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Message reads one message with a payload of the caller's own, or storage.ErrNotFound.
func (m *Machine) Message(topic, seq uint64) (Message, error) {
	value, err := m.config.State.Get(appendKey(nil, keyMessage, topic, seq))
	if err != nil {
		return Message{}, err
	}
	return readMessage(seq, value)
}

func readMessage(seq uint64, value []byte) (Message, error) {
	var r messageRecord
	if err := r.decode(value); err != nil {
		return Message{}, err
	}
	size := Size(len(r.payload) + int(r.tail.size))
	return Message{Seq: seq, Time: r.time, Expiry: r.expiry, Before: r.after.Sub(size), After: r.after, Payload: r.payload,
		TailSize: r.tail.size}, nil
}

// Annotations reads what a subscriber has put into a message's annotations, and the version that Noted had then; nothing and 0 if there are none (any more).
// The caller owns the result.
func (m *Machine) Annotations(sub, seq uint64) ([]byte, uint32, error) {
	value, err := m.config.State.Get(appendKey(nil, keyAnnotations, sub, seq))
	if errors.Is(err, storage.ErrNotFound) {
		return nil, 0, nil
	}
	if err != nil {
		return nil, 0, err
	}
	var record pb.ShardAnnotationsRecord
	if err := unmarshalRecord(value, &record); err != nil {
		return nil, 0, fmt.Errorf("notes of message %d: %w", seq, err)
	}
	return record.Annotations, record.Version, nil
}

// Oldest is the oldest message that a subscription has neither confirmed nor given up, without its payload; false if it
// has none. It reads storage.
func (m *Machine) Oldest(sub uint64) (Message, bool, error) {
	m.mu.RLock()
	c := m.cursors[sub]
	if c == nil || c.backlog() == (Totals{}) {
		m.mu.RUnlock()
		return Message{}, false, nil
	}
	topic, floor := c.topic.id, c.floor.Seq
	m.mu.RUnlock()
	first, found, err := m.firstAfter(topic, floor)
	if found {
		m.Ages.observeOldest(c, first.Time)
	}
	return first, found, err
}

// firstAfter is the first message after seq, without its payload. Behind a floor it is never a settled one: the floor would
// have moved over it.
func (m *Machine) firstAfter(topic, seq uint64) (Message, bool, error) {
	w, err := m.Messages(topic, seq+1)
	if err != nil {
		return Message{}, false, err
	}
	found := w.Next()
	var first Message
	if found {
		first = w.Message()
		first.Payload = nil
	}
	return first, found, w.Close()
}

func (m *Machine) timeAfter(topic, seq uint64) (int64, bool, error) {
	first, found, err := m.firstAfter(topic, seq)
	return first.Time, found, err
}

// lastMessage is the last message of a topic up to seq, without its payload.
func lastMessage(state storage.Reader, topic uint64) (last Message, found bool, err error) {
	it, err := state.Iter(appendKey(nil, keyMessage, topic), appendKeyAfter(nil, keyMessage, topic))
	if err != nil {
		return Message{}, false, err
	}
	if found = it.Last(); found {
		last, err = messageOf(it)
		last.Payload = nil
	}
	return last, found, errors.Join(err, it.Close())
}

func messageOf(it *storage.Iter) (Message, error) {
	_, _, seq, ok := parseKey(it.Key())
	if !ok {
		return Message{}, fmt.Errorf("%w: key %x", storage.ErrCorrupt, it.Key())
	}
	m, err := readMessage(seq, it.Value())
	if err != nil {
		return Message{}, fmt.Errorf("message %d: %w", seq, err)
	}
	return m, nil
}

// Messages walks the messages of a topic from seq on.
func (m *Machine) Messages(topic, from uint64) (*Iterator, error) {
	return m.newIterator(topic, from, math.MaxUint64, nil)
}

// Pending walks the messages that a subscription has neither confirmed nor given up as of now, from seq on.
func (m *Machine) Pending(sub, from uint64) (*Iterator, error) {
	m.mu.RLock()
	c := m.cursors[sub]
	if c == nil {
		m.mu.RUnlock()
		return nil, storage.ErrNotFound
	}
	topic, floor, through := c.topic.id, c.floor.Seq, uint64(math.MaxUint64)
	if c.suspension.cause != 0 {
		through = c.suspension.at.Seq
	}
	ranges := slices.Clone(c.ranges[c.ranges.search(from):])
	m.mu.RUnlock()
	if from = max(from, floor+1); from > through {
		from = through + 1 // none
	}
	return m.newIterator(topic, from, through, ranges)
}

func (m *Machine) newIterator(topic, from, through uint64, skip spans) (*Iterator, error) {
	it, err := m.config.State.Iter(appendKey(nil, keyMessage, topic, from), appendKeyAfter(nil, keyMessage, topic, through))
	if err != nil {
		return nil, err
	}
	return &Iterator{it: it, topic: topic, skip: skip}, nil
}

// Iterator moves over messages, as storage was at its start: what is deleted meanwhile still comes, what is published does
// not. It belongs to one goroutine and must be closed, soon: what it sees takes space until then.
type Iterator struct {
	it      *storage.Iter
	topic   uint64
	skip    spans // still ahead
	started bool
	message Message
	err     error
}

// Next moves to the next message and says whether there is one. False means the end or an error: Close tells which.
func (w *Iterator) Next() bool {
	if w.err != nil {
		return false
	}
	on := false
	if w.started {
		on = w.it.Next()
	} else {
		w.started = true
		on = w.it.First()
	}
	for on {
		if w.message, w.err = messageOf(w.it); w.err != nil {
			return false
		}
		for len(w.skip) > 0 && w.skip[0].Through < w.message.Seq {
			w.skip = w.skip[1:]
		}
		if len(w.skip) == 0 || w.skip[0].From > w.message.Seq {
			return true
		}
		on = w.it.SeekGE(appendKey(nil, keyMessage, w.topic, w.skip[0].Through+1))
	}
	return false
}

// Message is the message that the walk is on.
func (w *Iterator) Message() Message { return w.message }

// Close releases the walk and returns why it stopped early, if it did.
func (w *Iterator) Close() error { return errors.Join(w.err, w.it.Close()) }
