package shard

import (
	"errors"
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Messages are retained for replay by a cursor of model.RetentionOwner. It has no consumer and no gap, so its limits
// decide how long a message stays, and its backlog is the history of every view whose address its pattern covers.
//
// A cursor can only move within its own topic. The leader therefore trims no topic beyond the start of its history, and
// a topic that is younger than its history gets the missing records by Prepend, newest first. They point to the
// payloads that the history keeps alive. A new topic's totals start at the size of the histories, which leaves room
// below them.
//
// A new history inherits from the related ones, whose patterns are wider or narrower than its own, by one seek to the
// earliest position. So changing a rule's pattern keeps the messages that the new pattern covers.

// History describes the retained messages of a view.
type History struct {
	// Sources has the longest history that covers the view. While the view's own history inherits, the older ones of
	// narrower patterns follow.
	Sources []HistorySource
	Floor   uint64 // the lowest of the sources

	// Growing means that a new history that covers the view is about to inherit older messages. Blocked means that the
	// view's own history cannot inherit all of them yet, because its topic has a hole among them.
	Growing, Blocked bool
}

// HistorySource is the topic of a history, which has all retained messages of Address after Floor, and possibly others.
type HistorySource struct {
	Feed    uint64
	Address string // or a pattern
	Floor   uint64
}

// IsHistory reports whether the cursor holds a history instead of serving a subscriber.
func (c *Cursor) IsHistory() bool { return c.Owner == model.RetentionOwner }

func (c *cursor) isHistory() bool { return c.owner == model.RetentionOwner }

// History returns the retained messages of a view, or false if no history covers it.
func (m *Machine) History(view View) (h History, ok bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	longest := m.longestHistory(view)
	if longest == nil {
		return h, false
	}
	h = History{Sources: []HistorySource{longest.asSource()}, Floor: longest.floor.Seq}
	for _, newer := range m.historyCursors {
		if newer.covers(view) && newer.mayInherit() {
			m.addInheritance(&h, newer, view)
		}
	}
	return h, true
}

// longestHistory returns the history that covers a view and reaches furthest back, or nil.
func (m *Machine) longestHistory(view View) (longest *cursor) {
	for _, c := range m.historyCursors {
		if c.covers(view) && (longest == nil || c.precedes(longest)) {
			longest = c
		}
	}
	return longest
}

// addInheritance adds to the history of a view what a new history that covers it has yet to inherit from narrower ones.
func (m *Machine) addInheritance(h *History, newer *cursor, view View) {
	// Unless newer is the view's own history, only h.Growing can change.
	isOwn := newer.feed.view == view
	var older []HistorySource
	for _, c := range m.historyCursors {
		if c.floor.Seq >= h.Sources[0].Floor || !newer.covers(c.feed.view) {
			continue // c has no older messages, or newer does not cover its pattern
		}
		if newer.feed.brokenThrough > c.floor.Seq {
			// A hole cannot be filled. But the topic is not held for this source, so the hole ends with the backlog before it.
			// That can take days, and the history inherits from all sources at once, so readers must not wait for it.
			h.Blocked = h.Blocked || isOwn
			return
		}
		older = append(older, c.asSource())
	}
	for _, source := range older {
		h.Growing = true
		if isOwn {
			h.Sources = append(h.Sources, source)
			h.Floor = min(h.Floor, source.Floor)
		}
	}
}

// covers reports whether c's pattern selects every address of a view.
func (c *cursor) covers(view View) bool { return model.Subscribes(c.feed.view.Address, view.Address) }

func (c *cursor) asSource() HistorySource {
	return HistorySource{Feed: c.feed.id, Address: c.feed.view.Address, Floor: c.floor.Seq}
}

// mayInherit reports whether a history can still take older messages. Once it has dropped one, it would drop those too.
func (c *cursor) mayInherit() bool { return c.seeks.count == 0 && c.truncation.Cause == 0 }

// precedes reports whether c's history is longer than another. Of two with the same messages, the one that began earlier is.
func (c *cursor) precedes(other *cursor) bool {
	if c.floor.Seq != other.floor.Seq {
		return c.floor.Seq < other.floor.Seq
	}
	if a, b := c.truncation.complete(), other.truncation.complete(); a != b {
		return a < b
	}
	return c.sub < other.sub // so that all replicas choose the same one
}

// Retains reports whether a subscription holds a history. Unlike Cursor, it is cheap enough to call per batch.
func (m *Machine) Retains(sub uint64) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	return c != nil && c.isHistory()
}

// retained returns an upper bound on the messages that may ever be prepended to a new topic. Any history counts, because
// a later rule may inherit from it.
func (m *Machine) retained() (sum Totals) {
	for _, c := range m.historyCursors {
		stored := c.feed.stored()
		if !c.feed.pattern {
			// Its records lack the address, which the topic of a pattern adds.
			stored.Bytes += stored.Messages * Totals{}.WithAddress(c.feed.view.Address).Bytes
		}
		sum = sum.Add(stored)
	}
	return sum
}

// MessagesBefore reads up to n messages of a topic, without their payloads, newest first. Their seqs are above after
// and at most through.
func (m *Machine) MessagesBefore(feed, after, through uint64, n int) (list []Message, err error) {
	it, err := m.config.State.Iter(appendKeyAfter(nil, keyMessage, feed, after), appendKeyAfter(nil, keyMessage, feed, through))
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
	p := &pb.ShardPrepend_Message{Seq: m.Seq, Time: m.Time, Ttl: m.Expiry.TTL, Until: m.Expiry.Until, Address: []byte(m.Address),
		Pointer: m.pointer.Append(nil), Delay: m.Delay.Millis, DelayUntil: m.Delay.Until, Group: m.Group, Priority: int32(m.Priority)}
	if m.ValueKey != (model.Digest{}) {
		p.ValueKey = slices.Clone(m.ValueKey[:])
	}
	return p
}

// prepend extends a topic backward. It is stale if the topic does not start at x.Through, or if a source no longer
// has every message that was read: their payloads may be gone.
func (ac *applyContext) prepend(item int, x *Prepend) {
	t := ac.m.feedsByID[x.Feed]
	if t == nil || t.trimmed.Seq != x.Through || x.After >= x.Through {
		return
	}
	for _, s := range x.Sources {
		if source := ac.m.feedsByID[s.Feed]; source == nil || source.contiguousAfter() > max(x.After, s.Floor) {
			return
		}
	}
	records, begin, err := ac.prependedRecords(t, x)
	if err != nil {
		ac.fault("Prepend", item, 0, err.Error())
		return
	}
	if t.fork != nil && t.fork.begin.Seq < t.trimmed.Seq {
		ac.discardFork(t) // it would lack some of the new records
	}
	// The records are newest first. Write them oldest first, which keeps the tails sorted.
	var tails partsList
	for _, r := range slices.Backward(records) {
		ac.key = appendKey(ac.key[:0], keyMessage, t.id, r.seq)
		ac.value = r.append(ac.value[:0])
		ac.batch.CopyReference(ac.result.Index, ac.key, r.payload, ac.value)
		if r.tail.id != 0 {
			tails = append(tails, partsEntry{r.seq, r.tail})
			ac.shareParts(r.tail.id)
			ac.setProto(r.tail.record(), keyTail, t.id, r.seq)
		}
		if r.expiry != (Expiry{}) {
			t.lastExpiring = max(t.lastExpiring, r.seq)
		}
	}
	t.tails = slices.Insert(t.tails, 0, tails...)
	t.trimmed = begin
	// The topic's last record may now be a prepended one, from which Restore could not derive the head.
	t.prependedAt = t.head
	ac.touchFeed(t)
}

// copiedRecord is a message record that a Prepend or a Fork adds.
type copiedRecord struct {
	messageRecord
	seq     uint64
	payload storage.Pointer
}

// prependedRecords validates x, and returns its records, newest first, and the position before them.
func (ac *applyContext) prependedRecords(t *feed, x *Prepend) (records []copiedRecord, begin Position, err error) {
	begin = t.trimmed
	for _, msg := range x.Messages {
		if int(msg.Source) >= len(x.Sources) || msg.Seq <= x.Sources[msg.Source].Floor {
			return nil, begin, fmt.Errorf("message %d is not in its source", msg.Seq)
		}
		source := ac.m.feedsByID[x.Sources[msg.Source].Feed]
		r := copiedRecord{seq: msg.Seq, messageRecord: messageRecord{
			time: msg.Time, after: begin.Totals, expiry: Expiry{TTL: msg.Ttl, Until: msg.Until}, shared: true,
			delay: Delay{Millis: msg.Delay, Until: msg.DelayUntil}, group: msg.Group, priority: Priority(msg.Priority),
		}}
		copy(r.valueKey[:], msg.ValueKey)
		if t.pattern {
			r.address = string(msg.Address)
		}
		if i, ok := source.tails.find(msg.Seq); ok {
			r.tail = source.tails[i].partsRef
		}
		r.payload, _, err = storage.CutPointer(msg.Pointer)
		size := Size(int(r.payload.Length) + int(r.tail.size)).WithAddress(r.address)
		inEarlierEntry := r.payload.Index < ac.result.Index
		inOrder := x.After < msg.Seq && msg.Seq <= begin.Seq
		if err != nil || !inEarlierEntry || !inOrder || !isPriority(msg.Priority) || !begin.Totals.Covers(size) {
			return nil, begin, fmt.Errorf("message %d is invalid, out of order, or does not fit below the feed's totals", msg.Seq)
		}
		records = append(records, r)
		begin = Position{Seq: msg.Seq - 1, Totals: begin.Totals.Sub(size)}
	}
	// The topic is now complete back to x.After, even if its oldest message has a higher seq.
	begin.Seq = x.After
	return records, begin, nil
}
