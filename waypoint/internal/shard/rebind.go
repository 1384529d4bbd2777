package shard

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// A Rebind changes a subscription's view (its address and selector) for later messages, and keeps the backlog.
//
// The shard stores one log of messages, called a feed, for each view. Subscriptions with the same view share the feed, and each
// has a cursor in it. A cursor records its acknowledged and dropped messages in terms of the feed's running totals (messages and
// bytes so far). So the cursor can only continue in a feed that has the same records, with the same totals:
//   - If the cursor is alone in its feed, the feed takes the new view.
//   - Otherwise the leader first builds a fork, which is a private copy of the feed. Each Fork operation copies some records,
//     unchanged, to a new feed ID. The copied records point to the same payloads. Nothing reads a fork, so the subscription works
//     as usual meanwhile. Once the fork has reached the feed's head, the Rebind turns the fork into a feed and moves the cursor
//     there.
//
// For example, a cursor has acknowledged everything up to seq 400, has no recoverable drops (dropped messages that are kept for
// redelivery), and shares a feed whose head (newest message) is 1,000. The fork gets the records 401..1,000, and any that are
// published while the fork is built.
//
// Either way, the cursor's feed then has messages of two views, so no other subscription may use it. View.Sub marks the feed as
// private.
//
// The rejected design was to requeue the backlog to a new subscription. That copies payloads, mixes old and new messages, and
// loses the delivery counts and the drop log.

// fork is an unfinished copy of a feed's records, made for one of the feed's cursors. A feed has at most one fork.
type fork struct {
	sub     uint64
	id      uint64   // the ID of the future feed
	begin   Position // where copying starts; the cursor needs no earlier message
	through uint64   // the records up to this seq are copied
}

func (f *fork) isFor(c *cursor) bool { return f != nil && f.sub == c.sub }

// canRebind reports whether c can be rebound now: either c is alone in its feed, or c's fork has reached the feed's head.
func (c *cursor) canRebind() bool {
	t := c.feed
	return len(t.cursors) == 1 || (t.fork.isFor(c) && t.fork.through >= t.head.Seq)
}

// firstNeeded returns the position before the oldest stored message that is in c's backlog or recoverable for c.
func (c *cursor) firstNeeded() Position {
	first := c.floor
	if c.drops != nil {
		if recoverable, ok := c.nextRecoverable(1); ok && recoverable.From <= first.Seq {
			first = recoverable.begin()
		}
	}
	if first.Seq <= c.feed.trimmed.Seq {
		return c.feed.trimmed
	}
	return first
}

// forkedThrough returns the seq after which the next Fork of c must continue.
func (c *cursor) forkedThrough() uint64 {
	if c.feed.fork.isFor(c) {
		return c.feed.fork.through
	}
	return c.firstNeeded().Seq
}

// forkRecordBytes is the approximate size that a record adds to a command, excluding the record's value.
const forkRecordBytes = 12

// ReadFork returns the next Fork that must precede a subscription's Rebind, or nil if no Fork is needed. size is the size of the
// Fork's records in bytes, and exceeds maxBytes by at most one record. The caller must have no command in flight, because such a
// command could change the records before the Fork is applied.
func (m *Machine) ReadFork(sub uint64, maxBytes int) (x *Fork, size int, err error) {
	m.mu.RLock()
	c := m.cursors[sub]
	if c == nil || c.canRebind() {
		m.mu.RUnlock()
		return nil, 0, nil
	}
	feed := c.feed.id
	x = &Fork{Sub: sub, After: c.forkedThrough(), Through: c.feed.head.Seq}
	m.mu.RUnlock()

	messages, err := m.Messages(feed, x.After+1)
	if err != nil {
		return nil, 0, err
	}
	for messages.Next() {
		record := &pb.ShardFork_Record{Seq: messages.Message().Seq, Value: bytes.Clone(messages.it.Value())}
		x.Records = append(x.Records, record)
		size += len(record.Value) + forkRecordBytes
		if size >= maxBytes {
			x.Through = record.Seq
			break
		}
	}
	return x, size, messages.Close()
}

// extendFork applies a Fork, which copies more records into the cursor's fork. If the feed has a fork for another cursor, which
// an earlier leader may have left unfinished, that fork is discarded.
func (ac *applyContext) extendFork(item int, x *Fork) {
	c := ac.m.cursors[x.Sub]
	if c == nil || x.After != c.forkedThrough() {
		return
	}
	t := c.feed
	messages, err := ac.forkedMessages(t, x)
	if err != nil {
		ac.fault("Fork", item, x.Sub, err.Error())
		return
	}
	if !t.fork.isFor(c) {
		ac.discardFork(t)
		ac.m.last.feed++
		t.fork = &fork{sub: c.sub, id: ac.m.last.feed, begin: c.firstNeeded()}
	}
	for _, m := range messages {
		ac.key = appendKey(ac.key[:0], keyMessage, t.fork.id, m.seq)
		ac.value = m.append(ac.value[:0])
		ac.batch.CopyReference(ac.result.Index, ac.key, m.payload, ac.value)
	}
	t.fork.through = x.Through
	ac.touchFeed(t)
}

// forkedMessages validates x, and decodes its records.
func (ac *applyContext) forkedMessages(t *feed, x *Fork) ([]copiedRecord, error) {
	if x.Through < x.After || x.Through > t.head.Seq {
		return nil, errors.New("the range is not within the feed")
	}
	records := make([]copiedRecord, len(x.Records))
	last := max(x.After, t.trimmed.Seq)
	for i, encoded := range x.Records {
		r := &records[i]
		r.seq = encoded.Seq
		payload, value, err := storage.CutPointer(encoded.Value)
		if err = cmp.Or(err, r.decode(value)); err != nil {
			return nil, err
		}
		isStored := last < r.seq && r.seq <= x.Through && !t.holes.contains(r.seq)
		if !isStored || payload.Index >= ac.result.Index {
			return nil, fmt.Errorf("message %d is out of order or not stored", r.seq)
		}
		r.payload = payload
		r.shared = true
		last = r.seq
	}
	return records, nil
}

// discardFork deletes the feed's fork, if any.
func (ac *applyContext) discardFork(t *feed) {
	if t.fork != nil {
		ac.deleteReferences(keyMessage, t.fork.id, 0, math.MaxUint64)
		t.fork = nil
		ac.touchFeed(t)
	}
}

// discardForkOf deletes the fork that is being built for c, if any.
func (ac *applyContext) discardForkOf(c *cursor) {
	if c.feed.fork.isFor(c) {
		ac.discardFork(c.feed)
	}
}

func (ac *applyContext) rebind(item int, x *Rebind) {
	c := ac.m.cursors[x.Sub]
	if c == nil || x.Version <= c.bindingVersion || !c.canRebind() {
		return
	}
	if len(x.Address) == 0 || c.isHistory() || c.isQueue() {
		ac.fault("Rebind", item, x.Sub, "missing address, or the cursor is a history or a queue")
		return
	}
	t := c.feed
	view := c.nextView(x, ac.m.last.seq)
	if len(t.cursors) == 1 {
		// The cursor is alone in its feed and needs no fork. A fork may still exist, if the other cursors were removed while it
		// was being built.
		ac.discardFork(t)
		ac.m.removeFeed(t)
		t.setView(view)
		ac.m.addFeed(t)
	} else {
		ac.finishFork(item, c, view)
	}
	c.feed.earlierEnd = c.feed.head
	c.bindingVersion = x.Version
	c.definition = string(x.Definition)
	c.readDefinition()
	ac.touch(c, dirtyCursor)
	ac.touchFeed(t)
}

// nextView returns the view that a Rebind gives to c. The view applies to the messages after the seq since.
func (c *cursor) nextView(x *Rebind, since uint64) View {
	t := c.feed
	view := View{Address: string(x.Address), Selector: string(x.Selector), Sub: x.Sub, FirstAddress: t.view.FirstAddress, Since: since}
	if !t.pattern {
		view.FirstAddress = t.view.Address
	}
	addresses := slices.Collect(model.Elements(view.Address))
	if c.hasMessages() {
		// The cursor may still have messages of its earlier addresses, so AllAddresses must list these addresses too. The
		// combined list may exceed the size that model.CheckListSize allows. Further edits of the subscription are then refused
		// until the cursor is done with the earlier messages, and their addresses no longer count (see storedAddresses).
		addresses = slices.AppendSeq(addresses, model.Elements(cmp.Or(c.storedAddresses(), t.view.Address)))
	}
	view.AllAddresses = model.JoinList(addresses)
	return view
}

// hasMessages reports whether c has a backlog or recoverable messages.
func (c *cursor) hasMessages() bool { return c.backlog().Messages > 0 || c.recoverable().Messages > 0 }

// storedAddresses returns the current and earlier addresses of a rebound cursor (View.AllAddresses), as long as messages from
// before the last Rebind are in the backlog or recoverable. Otherwise it returns "".
func (c *cursor) storedAddresses() string {
	t := c.feed
	if t.view.Sub == 0 || !c.hasMessages() {
		return ""
	}
	// Check whether c is done with all messages up to earlierEnd, where the messages from before the last Rebind end. Compare
	// totals instead of seqs. All feeds of the shard take their seqs from one counter, so the seqs just before earlierEnd may
	// belong to other feeds, and c's position can have a lower seq although no message lies in between.
	if c.firstNeeded().Totals.Covers(t.earlierEnd.Totals) {
		return ""
	}
	return t.view.AllAddresses
}

// ReboundSince reports whether any cursor was rebound after p, this shard's part of a transaction, was prepared. The ID p.parts
// is a seq that was taken at the prepare, so it can be compared with View.Since. ReboundSince scans all cursors.
func (m *Machine) ReboundSince(p PreparedPart) bool {
	return len(m.subsWhere(func(c *cursor) bool { return c.feed.view.Since >= p.parts })) > 0
}

// finishFork turns the complete fork of c into a feed, and moves c there.
func (ac *applyContext) finishFork(item int, c *cursor, view View) {
	old := c.feed
	f := old.fork
	old.fork = nil

	t := newFeed(f.id, view, old.trimmed)
	t.head = old.head
	t.prependedAt = old.prependedAt
	t.brokenThrough = old.brokenThrough
	t.lastExpiring = old.lastExpiring
	if ac.m.last.level >= storage.ForkInheritanceLevel {
		t.shareKeys(old.keys)
		ac.copyReservations(old, t)
	}
	for hole := range old.holes.from(0) {
		ac.holesOf(t).add(hole)
	}
	for copies := range old.copies.from(0) {
		ac.copiesOf(t).add(copies)
	}
	for _, tail := range old.tails {
		t.tails = append(t.tails, tail)
		ac.shareParts(tail.id)
		ac.setProto(tail.record(), keyTail, t.id, tail.number)
	}
	ac.m.addFeed(t)
	ac.touchFeed(t)
	ac.m.moveCursor(c, t)

	// The new feed starts where the old feed starts, but the records before f.begin were not copied. Trim (delete) that range, so
	// that the new feed does not count these records as stored. The trim frees no space, so keep it out of Result.Trimmed.
	if f.begin.Seq > t.trimmed.Seq {
		trimmed := ac.result.Trimmed
		ac.trim(item, &Trim{Feed: t.id, Range: between(t.trimmed, f.begin)})
		ac.result.Trimmed = trimmed
	}
}

// moveCursor moves c to a feed that has the same positions as c's current feed.
func (m *Machine) moveCursor(c *cursor, to *feed) {
	oldest := m.Expiries.oldestBound(c)
	m.Expiries.remove(c)
	m.removeDropping(c)
	c.feed.removeCursor(c)

	c.feed = to
	to.addCursor(c)
	if c.drops != nil {
		m.addDropping(c)
	}
	m.Expiries.restart(c, oldest)
}

// HasMoved reports whether a Rebind has moved a subscription out of a feed. A caller that has read the old feed must then repeat
// the read in the new feed. After the move, the old feed neither keeps the subscription's backlog nor gets its new messages, so
// the read may have missed messages.
func (m *Machine) HasMoved(sub, feed uint64) bool {
	current, exists := m.FeedOf(sub)
	return exists && current != feed
}
