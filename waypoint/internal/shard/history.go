package shard

import (
	"errors"
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// A history retains messages for replay. It is implemented as a cursor (the shard's state of a subscription) whose owner is
// model.RetentionOwner. The cursor has no consumer, so its limits alone decide how long a message stays in its backlog. That
// backlog serves as the history of every view (an address or pattern, with an optional selector) whose addresses the cursor's
// pattern covers.
//
// To replay, a subscription seeks back. A cursor can only move within its own feed, which is the log of its view. So the
// subscription's feed must have a record for each retained message. The leader ensures this in two ways. It does not delete a
// feed's records while the history retains their messages. And if the feed was created after the history, the leader adds the
// missing records at the feed's start, newest first, with Prepend operations. The prepended records point to the payloads that
// the history keeps on disk.
//
// Each position in a feed has running totals of the messages and bytes up to that position. Prepending lowers the totals at the
// feed's start, which must not fall below zero. So a new feed's totals start at the size of all histories. For example, if the
// histories hold 1,000 messages, a new feed's message total starts at 1,000, and prepending 300 messages lowers the total at the
// feed's start to 700.
//
// A new history inherits (takes over) the messages of existing histories whose patterns are wider or narrower than its own. It
// does so with a single seek to the earliest position. So changing the pattern of a retention rule keeps the messages that the
// new pattern covers.

// History describes the retained messages of a view.
type History struct {
	// Sources lists the feeds that hold the retained messages. The first is the feed of the history that covers the view and
	// reaches furthest back. Further sources exist only while a new history of exactly this view (the view's own history) has yet
	// to inherit: they are the histories of narrower patterns that hold older messages than the first source.
	Sources []HistorySource
	Floor   uint64 // the lowest Floor in Sources

	// Growing means that a new history that covers the view is about to inherit older messages. Blocked means that the view's own
	// history cannot inherit yet, because the view's feed has a hole (a range deleted from the middle of the feed) among the
	// messages to inherit.
	Growing, Blocked bool
}

// HistorySource is the feed of a history. The feed has all retained messages of Address whose seq is above Floor, and may have
// further messages.
type HistorySource struct {
	Feed    uint64
	Address string // an address or a pattern
	Floor   uint64
}

// IsHistory reports whether the cursor holds a history instead of serving a subscriber.
func (c *Cursor) IsHistory() bool { return c.Owner == model.RetentionOwner }

func (c *cursor) isHistory() bool { return c.owner == model.RetentionOwner }

// History returns the retained messages of a view, or false if no history covers the view.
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

// addInheritance adds to h the messages that a new history has yet to inherit from the histories of narrower patterns. The new
// history must cover the view.
func (m *Machine) addInheritance(h *History, newer *cursor, view View) {
	// Only the view's own history can add to h.Sources or set h.Blocked. A history with a wider pattern can only set h.Growing.
	isOwn := newer.feed.view == view
	var older []HistorySource
	for _, c := range m.historyCursors {
		if c.floor.Seq >= h.Sources[0].Floor || !newer.covers(c.feed.view) {
			continue // c has no older messages, or newer does not cover c's pattern
		}
		if newer.feed.brokenThrough > c.floor.Seq {
			// The new history's feed has a hole among the messages to inherit from c. Prepend adds records only at the feed's
			// start, so it cannot fill the hole. The new history must wait until the backlog before the hole is gone. The leader
			// then deletes the feed's records up to the end of the hole, even though c still retains those messages.
			//
			// That can take days. Meanwhile the new history inherits nothing, because it must inherit from all sources at once.
			// Callers wait while h.Growing is set, and must not wait that long, so return without setting it.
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

// mayInherit reports whether a history can still inherit older messages. A history inherits only once, with its first seek. It
// does not inherit after a limit has made it drop a message, because the limit would drop the older messages too.
func (c *cursor) mayInherit() bool { return c.seeks.count == 0 && c.truncation.Cause == 0 }

// precedes reports whether c's history reaches further back than other's. If the floors are equal, precedes compares the time
// since which each history has every message (Truncation.complete), and the earlier time wins.
func (c *cursor) precedes(other *cursor) bool {
	if c.floor.Seq != other.floor.Seq {
		return c.floor.Seq < other.floor.Seq
	}
	if a, b := c.truncation.complete(), other.truncation.complete(); a != b {
		return a < b
	}
	return c.sub < other.sub // so that all replicas choose the same history
}

// Retains reports whether the cursor with the ID sub is a history. Unlike Machine.Cursor, Retains is cheap enough to call per
// batch.
func (m *Machine) Retains(sub uint64) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	return c != nil && c.isHistory()
}

// retained returns an upper bound on the totals of the messages that may ever be prepended to a new feed. Every history counts,
// even if it does not cover the new feed's view, because a later history that does cover the view may inherit its messages.
func (m *Machine) retained() (sum Totals) {
	for _, c := range m.historyCursors {
		stored := c.feed.stored()
		if !c.feed.pattern {
			// The feed of a single address does not store the address in its records. The same messages are larger when prepended
			// to the feed of a pattern, which does store it, so add the address's size.
			stored.Bytes += stored.Messages * Totals{}.WithAddress(c.feed.view.Address).Bytes
		}
		sum = sum.Add(stored)
	}
	return sum
}

// MessagesBefore reads up to n messages of a feed with after < seq <= through, newest first and without payloads.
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

// Prepended converts a message of a source feed to the form that a Prepend carries.
func (m *Message) Prepended() *pb.ShardPrepend_Message {
	p := &pb.ShardPrepend_Message{Seq: m.Seq, Time: m.Time, Ttl: m.Expiry.TTL, Until: m.Expiry.Until, Address: []byte(m.Address),
		Pointer: m.pointer.Append(nil), Delay: m.Delay.Millis, DelayUntil: m.Delay.Until, Group: m.Group, Priority: int32(m.Priority)}
	if m.ValueKey != (model.Digest{}) {
		p.ValueKey = slices.Clone(m.ValueKey[:])
	}
	return p
}

// prepend extends a feed backward, with the messages whose seqs are above x.After and at most x.Through. The operation is ignored
// as stale in two cases:
//   - The feed no longer starts at x.Through.
//   - A source feed has deleted some of the messages since the leader read them, so their payloads may be gone.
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
		// A fork (a duplicate of this feed that is being built; see rebind.go) is meant to begin before the feed's current start,
		// so it would need the new records. A fork copies only forward, and would miss them. Discard the fork, so that it is
		// built again.
		ac.discardFork(t)
	}
	// The records are newest first. Write them oldest first, so that tails (the separately stored remainders of large messages)
	// is sorted by seq.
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
	// Save the head, for Machine.Restore. Restore normally derives the head from the feed's last record. If the feed was empty
	// before this Prepend, that record is a prepended one, which may lie before the head.
	t.prependedAt = t.head
	ac.touchFeed(t)
}

// copiedRecord is a message record that a Prepend or a Fork adds.
type copiedRecord struct {
	messageRecord
	seq     uint64
	payload storage.Pointer
}

// prependedRecords validates x. It returns the records to add, newest first, and the position before the oldest record.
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
	// x holds all of the feed's missing messages above x.After. So the feed's new start is x.After, even if the oldest of these
	// messages has a higher seq.
	begin.Seq = x.After
	return records, begin, nil
}
