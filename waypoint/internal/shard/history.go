package shard

import (
	"errors"
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
)

// Messages are retained for replay by a cursor of model.RetentionOwner. It has no consumer and no gap, so its limits
// decide how long a message stays, and its backlog is the history of every view whose address its pattern covers.
//
// A cursor can only move within its own topic. The leader therefore trims no topic beyond the start of its history, and
// a topic that is younger than its history gets the missing records by Prepend, newest first. They point to the
// payloads that the history keeps alive. A new topic's totals start at the size of its histories, which leaves room
// below them.

// History describes the retained messages of a view. The source topic has all of them after Floor, and possibly others.
type History struct {
	Source uint64 // topic ID
	Floor  uint64

	// Truncated is the elapsed time at which the history began or last dropped a message. That message was at least
	// TruncatedAge milliseconds old.
	Truncated, TruncatedAge int64
}

// truncation holds History.Truncated and History.TruncatedAge.
type truncation struct{ time, age int64 }

// Retains reports whether the cursor holds a history instead of serving a subscriber.
func (c *Cursor) Retains() bool { return c.Owner == model.RetentionOwner }

func (c *cursor) retains() bool { return c.owner == model.RetentionOwner }

// History returns the longest history of a view, or false if it has none.
func (m *Machine) History(view View) (h History, ok bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, c := range m.retainers {
		if model.Subscribes(c.topic.view.Address, view.Address) && (!ok || c.precedes(h)) {
			h, ok = History{Source: c.topic.id, Floor: c.floor.Seq, Truncated: c.truncation.time, TruncatedAge: c.truncation.age}, true
		}
	}
	return h, ok
}

// precedes reports whether c's history is longer than h. Of two with the same messages, the one that began earlier is.
func (c *cursor) precedes(h History) bool {
	return c.floor.Seq < h.Floor || c.floor.Seq == h.Floor && c.truncation.time-c.truncation.age < h.Truncated-h.TruncatedAge
}

// Retains reports whether a subscription holds a history. Unlike Cursor, it is cheap enough to call per batch.
func (m *Machine) Retains(sub uint64) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	return c != nil && c.retains()
}

// retainedFor returns an upper bound on the messages that may ever be prepended to a new topic of the view.
func (m *Machine) retainedFor(view View) (sum Totals) {
	for _, c := range m.retainers {
		if model.Subscribes(c.topic.view.Address, view.Address) {
			sum = sum.Add(c.topic.stored())
		}
	}
	return sum
}

// recordTruncation records that a history has dropped its oldest messages.
func (c *cursor) recordTruncation(cause model.Cause, time int64) {
	c.truncation = truncation{time: time}
	if cause == model.CauseMaxAge {
		c.truncation.age = c.limits.MaxAge().Milliseconds()
	}
	c.dirty |= dirtyCursor
}

// MessagesBefore reads up to n messages of a topic, without their payloads, newest first. Their seqs are above after
// and at most through.
func (m *Machine) MessagesBefore(topic, after, through uint64, n int) (list []Message, err error) {
	it, err := m.config.State.Iter(appendKeyAfter(nil, keyMessage, topic, after), appendKeyAfter(nil, keyMessage, topic, through))
	if err != nil {
		return nil, err
	}
	for ok := it.Last(); ok && err == nil && len(list) < n; ok = it.Prev() {
		var msg Message
		msg, err = messageOf(it)
		list = append(list, msg)
	}
	return list, errors.Join(err, it.Close())
}

// Prepended returns the description of a source topic's message for a Prepend.
func (m *Message) Prepended() *pb.ShardPrepend_Message {
	return &pb.ShardPrepend_Message{Seq: m.Seq, Time: m.Time, Ttl: m.Expiry.TTL, Until: m.Expiry.Until, Address: []byte(m.Address),
		Pointer: m.pointer.Append(nil), Delay: m.Delay.Millis, DelayUntil: m.Delay.Until, Group: m.Group}
}

// prepend extends a topic backward. It is stale if the topic does not start at x.Through, or if the source no longer
// has every message after x.After: their payloads may be gone.
func (ac *applyContext) prepend(item int, x *Prepend) {
	t, source := ac.m.topicsByID[x.Topic], ac.m.topicsByID[x.Source]
	if t == nil || source == nil || t.trimmed.Seq != x.Through || x.After >= x.Through || source.contiguousAfter() > x.After {
		return
	}
	records, begin, err := ac.prependedRecords(t, source, x)
	if err != nil {
		ac.fault("Prepend", item, 0, err.Error())
		return
	}
	var tails partsList
	for _, r := range slices.Backward(records) {
		ac.key, ac.value = appendKey(ac.key[:0], keyMessage, t.id, r.seq), r.append(ac.value[:0])
		ac.batch.CopyReference(ac.result.Index, ac.key, r.payload, ac.value)
		if r.tail.id != 0 {
			tails = append(tails, partsEntry{r.seq, r.tail})
			ac.m.partRefs[r.tail.id] = max(ac.m.partRefs[r.tail.id], 1) + 1
			ac.setProto(r.tail.record(), keyTail, t.id, r.seq)
		}
		if r.expiry != (Expiry{}) {
			t.lastExpiring = max(t.lastExpiring, r.seq)
		}
	}
	t.tails = slices.Insert(t.tails, 0, tails...)
	t.trimmed = begin
	t.prependedAt = t.head
	ac.touchTopic(t)
}

// prependedRecord is a message record that a Prepend adds.
type prependedRecord struct {
	messageRecord
	seq     uint64
	payload storage.Pointer
}

// prependedRecords validates x, and returns its records, newest first, and the position before them.
func (ac *applyContext) prependedRecords(t, source *topic, x *Prepend) (records []prependedRecord, begin Position, err error) {
	begin = t.trimmed
	for _, msg := range x.Messages {
		r := prependedRecord{seq: msg.Seq, messageRecord: messageRecord{
			time: msg.Time, after: begin.Totals, expiry: Expiry{TTL: msg.Ttl, Until: msg.Until}, shared: true,
			delay: Delay{Millis: msg.Delay, Until: msg.DelayUntil}, group: msg.Group,
		}}
		if t.pattern {
			r.address = string(msg.Address)
		}
		if i, ok := source.tails.find(msg.Seq); ok {
			r.tail = source.tails[i].partsRef
		}
		r.payload, _, err = storage.CutPointer(msg.Pointer)
		size := Size(int(r.payload.Length) + int(r.tail.size)).WithAddress(r.address)
		if err != nil || r.payload.Index >= ac.result.Index || msg.Seq > begin.Seq || msg.Seq <= x.After || !begin.Totals.Covers(size) {
			return nil, begin, fmt.Errorf("message %d is invalid, out of order, or does not fit below the topic's totals", msg.Seq)
		}
		records, begin = append(records, r), Position{Seq: msg.Seq - 1, Totals: begin.Totals.Sub(size)}
	}
	begin.Seq = x.After
	return records, begin, nil
}

// contiguousAfter returns the seq after which the topic stores every message.
func (t *topic) contiguousAfter() uint64 {
	if hole, ok := t.holes.last(); ok {
		return hole.Through
	}
	return t.trimmed.Seq
}
