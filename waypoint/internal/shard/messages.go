package shard

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// This file reads stored messages. A message is identified by its feed (the log that one or more subscriptions read) and its seq
// (sequence number). Its metadata and its payload are stored separately, and ReadPayloads fetches the payloads.

// Message reads a message without its payload, or returns storage.ErrNotFound.
func (m *Machine) Message(feed, seq uint64) (Message, error) {
	value, err := m.config.State.Get(appendKey(nil, keyMessage, feed, seq))
	if err != nil {
		return Message{}, err
	}
	return readMessage(seq, value)
}

func readMessage(seq uint64, value []byte) (Message, error) {
	pointer, value, err := storage.CutPointer(value)
	if err != nil {
		return Message{}, err
	}
	var r messageRecord
	if err := r.decode(value); err != nil {
		return Message{}, err
	}
	if r.after.Bytes-r.tail.size < Size(int(pointer.Length)).WithAddress(r.address).Bytes {
		// The record is corrupt. r.after is the feed's running total including this message, and so cannot be less than the
		// message's own size. Computing Message.Before below would underflow.
		return Message{}, recordError(codec.ErrRange)
	}
	size := Size(int(pointer.Length) + int(r.tail.size)).WithAddress(r.address)
	m := Message{Seq: seq, Time: r.time, Expiry: r.expiry, Delay: r.delay, Group: r.group, Before: r.after.Sub(size), After: r.after,
		Priority: r.priority, ValueKey: r.valueKey, TailSize: r.tail.size, Shared: r.shared, Address: r.address, pointer: pointer}
	if r.copy.Sub != 0 {
		m.Copy = new(r.copy)
	}
	return m, nil
}

// MessagesAt reads the messages at seqs, which must ascend, without payloads. Deleted messages are omitted.
func (m *Machine) MessagesAt(feed uint64, seqs []uint64) ([]Message, error) {
	// One iterator is several times as fast as a lookup for each seq, because the seqs are usually close together.
	it, err := m.config.State.Iter(appendKey(nil, keyMessage, feed), appendKeyAfter(nil, keyMessage, feed))
	if err != nil {
		return nil, err
	}
	messages := make([]Message, 0, len(seqs))
	var key []byte
	for _, seq := range seqs {
		key = appendKey(key[:0], keyMessage, feed, seq)
		if !it.SeekGE(key) {
			break
		}
		if !bytes.Equal(it.Key(), key) {
			// The message is deleted, and the iterator has stopped at a later message.
			continue
		}
		message, err := messageOf(it)
		if err != nil {
			return nil, errors.Join(err, it.Close())
		}
		messages = append(messages, message)
	}
	return messages, it.Close()
}

// ReadPayloads reads the payload of each message into its Payload field. The messages should be in order of seq. ReadPayloads
// removes from the slice any message that has been deleted since it was read, and returns the rest. The caller owns the payloads,
// which may share allocations.
func (m *Machine) ReadPayloads(messages []Message) ([]Message, error) {
	pointers := make([]storage.Pointer, len(messages))
	for i := range messages {
		pointers[i] = messages[i].pointer
	}
	payloads, err := m.config.State.ReadPayloads(pointers)
	if err != nil {
		return nil, err
	}
	for i := range messages {
		messages[i].Payload = payloads[i]
	}
	return slices.DeleteFunc(messages, func(m Message) bool { return m.Payload == nil }), nil
}

// Annotations reads the annotations that a subscriber added to a message, and their version (see AnnotationVersion). It
// returns nil and 0 if there are none. The caller owns the result.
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
		return nil, 0, fmt.Errorf("annotations of message %d: %w", seq, err)
	}
	return record.Annotations, record.Version, nil
}

// Oldest reads the oldest message in a subscription's backlog, without its payload. It returns false if there is none.
func (m *Machine) Oldest(sub uint64) (Message, bool, error) {
	m.mu.RLock()
	c := m.cursors[sub]
	if c == nil || c.backlog() == (Totals{}) {
		m.mu.RUnlock()
		return Message{}, false, nil
	}
	feed, floor := c.feed.id, c.floor.Seq
	m.mu.RUnlock()
	first, found, err := m.firstAfter(feed, floor)
	// m.mu was not held during the read. If a rebind has meanwhile moved the cursor to another feed, read that feed instead.
	if m.HasMoved(sub, feed) {
		return m.Oldest(sub)
	}
	if found {
		// Pass the oldest message's time on to the ExpiryTracker, which would otherwise have to read it again to check max-age.
		m.Expiries.observeOldest(c, floor, first.Time)
	}
	return first, found, err
}

// firstAfter reads the first message after seq, without the payload.
func (m *Machine) firstAfter(feed, seq uint64) (Message, bool, error) {
	w, err := m.Messages(feed, seq+1)
	if err != nil {
		return Message{}, false, err
	}
	found := w.Next()
	var first Message
	if found {
		first = w.Message()
	}
	return first, found, w.Close()
}

// lastMessage reads the last message of a feed, without the payload.
func lastMessage(state *storage.State, feed uint64) (last Message, found bool, err error) {
	it, err := state.Iter(appendKey(nil, keyMessage, feed), appendKeyAfter(nil, keyMessage, feed))
	if err != nil {
		return Message{}, false, err
	}
	if found = it.Last(); found {
		last, err = messageOf(it)
	}
	return last, found, errors.Join(err, it.Close())
}

func messageOf(it *storage.Iter) (Message, error) {
	_, _, seq, ok := parseKey(it.Key())
	if !ok {
		return Message{}, fmt.Errorf("%w: invalid key %x", storage.ErrCorrupt, it.Key())
	}
	m, err := readMessage(seq, it.Value())
	if err != nil {
		return Message{}, fmt.Errorf("message %d: %w", seq, err)
	}
	return m, nil
}

// Messages returns an iterator over a feed's messages, starting at the given seq.
func (m *Machine) Messages(feed, from uint64) (*Iterator, error) {
	return m.newIterator(feed, from, math.MaxUint64, spans{})
}

// Pending returns an iterator over a subscription's current backlog, starting at the given seq. It returns storage.ErrNotFound if
// the subscription has no cursor.
func (m *Machine) Pending(sub, from uint64) (*Iterator, error) {
	m.mu.Lock() // c.ranges.snapshot modifies the tree's internal state, and so needs the write lock
	c := m.cursors[sub]
	if c == nil {
		m.mu.Unlock()
		return nil, storage.ErrNotFound
	}
	feed := c.feed.id
	floor := c.floor.Seq
	through := uint64(math.MaxUint64)
	if c.suspension.cause != 0 {
		through = c.suspension.at.Seq
	}
	ranges := spans{seqMap: c.ranges.snapshot()}
	m.mu.Unlock()
	if from = max(from, floor+1); from > through {
		from = through + 1 // nothing is left to read, so make the iterator empty
	}
	it, err := m.newIterator(feed, from, through, ranges)
	if err != nil || !m.HasMoved(sub, feed) {
		return it, err
	}
	if err := it.Close(); err != nil {
		return nil, err
	}
	return m.Pending(sub, from)
}

func (m *Machine) newIterator(feed, from, through uint64, skip spans) (*Iterator, error) {
	it, err := m.config.State.Iter(appendKey(nil, keyMessage, feed, from), appendKeyAfter(nil, keyMessage, feed, through))
	if err != nil {
		return nil, err
	}
	return &Iterator{it: it, feed: feed, skip: skip}, nil
}

// Iterator iterates over a snapshot of stored messages, and is not safe for concurrent use. Close an Iterator promptly, because
// the snapshot keeps deleted data on disk.
type Iterator struct {
	it      *storage.Iter
	feed    uint64
	skip    spans // the ranges that the cursor has settled (acknowledged or dropped)
	started bool
	message Message
	err     error
}

// Next advances to the next message. It returns false at the end or on an error, which Close returns.
func (w *Iterator) Next() bool {
	if w.err != nil {
		return false
	}
	if w.started {
		return w.readFrom(w.it.Next())
	}
	w.started = true
	return w.readFrom(w.it.First())
}

// readFrom reads the first message outside w.skip, starting at the storage iterator's current key. valid is false if the storage
// iterator is exhausted.
func (w *Iterator) readFrom(valid bool) bool {
	for valid {
		if w.message, w.err = messageOf(w.it); w.err != nil {
			return false
		}
		settled, ok := w.skip.atOrBefore(w.message.Seq)
		if !ok || settled.Through < w.message.Seq {
			return true
		}
		// The message is settled. Skip the whole settled range with one seek.
		valid = w.it.SeekGE(appendKey(nil, keyMessage, w.feed, settled.Through+1))
	}
	return false
}

// SkipTo is like Next, but moves to the first message at or after seq.
func (w *Iterator) SkipTo(seq uint64) bool {
	w.started = true
	return w.err == nil && w.readFrom(w.it.SeekGE(appendKey(nil, keyMessage, w.feed, seq)))
}

// Message returns the current message, without its payload.
func (w *Iterator) Message() Message { return w.message }

// Close releases the iterator and returns any error that ended the iteration.
func (w *Iterator) Close() error { return errors.Join(w.err, w.it.Close()) }
