package shard

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
)

// This file changes drop logs (see drops.go). A drop log records which messages a cursor (the shard's state for one subscription)
// has dropped from its feed (the ordered log of its messages). The drop log consists of extents. An extent is a range of
// consecutive messages that were dropped for the same cause, with the times of the first and the last drop. A recoverable
// extent's messages are still on disk, and can be redelivered.
//
// Two adjacent extents merge if all their drops happened within one of the following periods. The period is therefore the
// precision of the times in a drop log.
const (
	extentPeriod          = 10 * time.Second
	compactedExtentPeriod = time.Hour // used instead when the log has too many extents (dropWriter.shrink)
)

// The drops that seeks have replayed are summed up by cause and by the day of the drop, so that a filter by time can tell
// incidents apart. If a cause has too many such sums, the oldest two merge.
const (
	replayedPeriod  = 24 * time.Hour
	maxReplayedSums = 8
)

// ensureDropLog returns the drop log of c, creating it if necessary.
func (m *Machine) ensureDropLog(c *cursor) *DropLog {
	if c.drops == nil {
		c.drops = new(DropLog)
		m.addDropping(c)
	}
	return c.drops
}

func (ac *applyContext) deleteDropLog(c *cursor) {
	if c.drops == nil {
		return
	}
	// All replicas must write the same deletions. But an empty drop log has no records in storage, so a replica that has
	// restarted has a nil c.drops, and has returned above without deleting anything. To match that replica, delete only the
	// records that the log really has.
	if c.drops.len() > 0 {
		ac.deleteAll(keyDropExtent, c.sub)
		ac.m.trackedBytes.Add(-int64(c.drops.len()) * dropExtentBytes)
	}
	if len(c.drops.Folded) > 0 || c.drops.Redelivered > 0 {
		ac.delete(keyDropSums, c.sub)
	}
	ac.m.removeDropping(c)
}

// addDropping lists c among the cursors that have a drop log.
func (m *Machine) addDropping(c *cursor) {
	c.feed.dropping = append(c.feed.dropping, c)
	m.droppingFeeds.set(c.feed.id, c.feed)
}

func (m *Machine) removeDropping(c *cursor) {
	t := c.feed
	t.dropping = slices.DeleteFunc(t.dropping, func(other *cursor) bool { return other == c })
	if len(t.dropping) == 0 {
		m.droppingFeeds.delete(t.id)
	}
}

// dropWriter changes the drop log of a cursor, in memory and in storage.
type dropWriter struct {
	*DropLog
	ac *applyContext
	c  *cursor
}

func (ac *applyContext) dropsOf(c *cursor) dropWriter {
	ac.m.changes.record(c.feed)
	return dropWriter{ac.m.ensureDropLog(c), ac, c}
}

// logDrop adds messages that c has just dropped to the drop log.
func (ac *applyContext) logDrop(c *cursor, r Range, cause model.Cause) {
	// Log only losses (see Cause.IsLoss). A history (a cursor that only retains messages for replay) loses nothing: its messages
	// have merely reached the end of their retention.
	if !cause.IsLoss() || c.isHistory() || r.After == r.Before {
		return
	}
	ac.dropsOf(c).add(c.newExtent(r, cause, ac.m.time))
	if !ac.isMoved(c.sub, r) {
		c.noteDrop(cause, ac.m.time)
	}
	if cause == model.CauseExpired && r.From <= c.seeks.lastHead {
		ac.dropsOf(c).discountExpired(r.Totals())
	}
}

// logDroppedWhileSuspended logs the messages that a suspended cursor has dropped, up to the position through. A suspended cursor
// drops every new message, but applying a publish does not update the cursor's drop log, so the log lags behind until this call.
// The call does nothing if c is not suspended.
func (ac *applyContext) logDroppedWhileSuspended(c *cursor, through Position) {
	s := &c.suspension
	if s.cause == 0 || s.logged.Totals == through.Totals {
		return
	}
	ac.logDrop(c, between(s.logged, through), s.cause)
	s.logged = through
	ac.touch(c, dirtyLoss)
}

// put stores an extent, unless the extent is empty.
func (w dropWriter) put(extent DropExtent) {
	if extent.After == extent.Before {
		return
	}
	w.insert(extent)
	w.ac.m.trackedBytes.Add(dropExtentBytes)
	w.write(extent)
}

func (w dropWriter) write(extent DropExtent) {
	w.ac.value = extent.append(w.ac.value[:0])
	w.ac.set(w.ac.value, keyDropExtent, w.c.sub, extent.From)
}

func (w dropWriter) delete(extent DropExtent) {
	w.remove(extent)
	w.ac.m.trackedBytes.Add(-dropExtentBytes)
	w.ac.delete(keyDropExtent, w.c.sub, extent.From)
}

// add stores an extent, merged with its neighbors where canMerge allows.
func (w dropWriter) add(extent DropExtent) {
	tier := &w.tiers[extent.tier()]
	if next, ok := tier.atOrAfter(extent.From); ok && w.canMerge(extent, next, extentPeriod) {
		w.delete(next)
		extent = mergeExtents(extent, next)
	}
	previous, ok := tier.atOrBefore(extent.From)
	if !ok || !w.canMerge(previous, extent, extentPeriod) {
		w.put(extent)
		return
	}
	// The new extent continues the previous extent. This is a hot path, because every subscription at its limit gets here with
	// every batch of publishes. The merged extent has the key of the previous extent, so overwrite that record without deleting
	// it first.
	merged := mergeExtents(previous, extent)
	tier.set(merged.From, merged)
	if extent.State == DropRecoverable {
		w.Recoverable = w.Recoverable.Add(extent.Totals())
	}
	w.write(merged)
}

// canMerge reports whether b directly follows a with the same cause and state, and all their drops happened within period.
func (w dropWriter) canMerge(a, b DropExtent, period time.Duration) bool {
	if a.After != b.Before || a.Cause != b.Cause || a.State != b.State {
		return false
	}
	if a.State == DropRecoverable {
		// The messages of an extent stay recoverable until the subscription's keep-dropped period has passed since the extent's
		// last drop. Merging therefore keeps the earlier drops on disk for longer. Limit the extra time to a tenth of
		// keep-dropped.
		period = min(period, w.c.limits.KeepDropped()/10)
	}
	// Also allow a merge that spans no more time than a or b already does. When cut splits an extent, each piece keeps the times
	// of the whole extent, so this rule lets the pieces merge again.
	merged := mergeExtents(a, b)
	return merged.Last-merged.First <= max(period.Milliseconds(), a.Last-a.First, b.Last-b.First)
}

func mergeExtents(a, b DropExtent) DropExtent {
	a.Range = a.cover(b.Range)
	a.First = min(a.First, b.First)
	a.Last = max(a.Last, b.Last)
	return a
}

// cut removes and returns the part of an extent that overlaps r. If r's totals are inconsistent with the extent, cut changes
// nothing and returns false.
func (w dropWriter) cut(extent DropExtent, r Range) (DropExtent, bool) {
	before, inside, after := extent, extent, extent
	inside.Range = extent.intersect(r)
	if !inside.begin().follows(extent.begin()) || !inside.end().follows(inside.begin()) || !extent.end().follows(inside.end()) {
		return extent, false
	}
	before.Range = between(extent.begin(), inside.begin())
	after.Range = between(inside.end(), extent.end())
	w.delete(extent)
	w.put(before)
	w.put(after)
	return inside, true
}

// setState gives the recoverable messages in r a new state. If the new state is DropMoved (moved to a dead-letter queue),
// setState changes all logged messages in r, whether recoverable or not. It returns false if r's totals are inconsistent with the
// log.
func (w dropWriter) setState(r Range, state DropState) bool {
	next := w.NextRecoverable
	if state == DropMoved {
		// An expired message is never recoverable, but can still move to a dead-letter queue.
		next = w.Next
	}
	for extent, ok := next(r.From); ok && extent.From <= r.Through; extent, ok = next(extent.Through + 1) {
		part, consistent := w.cut(extent, r)
		if !consistent {
			return false
		}
		if part.After != part.Before {
			part.State = state
			w.add(part)
		}
		if extent.Through >= r.Through {
			break
		}
	}
	return true
}

// rewind removes from the log the messages that a seek puts back into the backlog, and returns their totals. The seek puts back
// every message after the position to, unless the message is in one of the ranges in except, which must be sorted.
func (w dropWriter) rewind(to Position, except []Range) (removed Totals) {
	for _, r := range except {
		removed = removed.Add(w.forget(between(to, r.begin())))
		to = r.end()
	}
	return removed.Add(w.forget(between(to, w.c.feed.head)))
}

// forget removes the messages in a range from the log's extents, and returns their totals.
func (w dropWriter) forget(returned Range) (removed Totals) {
	if returned.From > returned.Through {
		return Totals{}
	}
	for extent, ok := w.Next(returned.From); ok && extent.From <= returned.Through; extent, ok = w.Next(returned.From) {
		part, consistent := w.cut(extent, returned)
		if !consistent {
			w.delete(extent)
		}
		removed = removed.Add(part.Totals())
		if w.ac.seekKeepsLosses() && part.After != part.Before {
			part.From, part.Through = 0, 0 // see FoldedDrops.IsReplayed
			if part.State != DropMoved && part.Cause != model.CauseExpired {
				part.State = DropRedelivered
			}
			w.fold(part)
		}
	}
	return removed
}

// discountExpired is called when messages from before the last seek expire. An expired message that a seek returns to the backlog
// is never delivered. It stays in a sum of replayed drops until it expires again, and must then leave that sum to be listed once.
func (w dropWriter) discountExpired(again Totals) {
	for i := range w.Folded {
		if f := &w.Folded[i]; f.IsReplayed() && f.Cause == model.CauseExpired && again.Messages > 0 && f.Totals.Messages > f.Moved {
			part := Totals{Messages: min(again.Messages, f.Totals.Messages-f.Moved), Bytes: min(again.Bytes, f.Totals.Bytes)}
			f.Totals = f.Totals.Sub(part)
			again = again.Sub(part)
			w.ac.touch(w.c, dirtyDropSums)
		}
	}
}

// shrink reduces the log by n extents. It first merges extents within compactedExtentPeriod, which loses only the precision of
// the times. If that is not enough, shrink folds the oldest extents, which replaces them with one sum per cause. Folded messages
// cannot be recovered. So shrink starts with the extents that are already unrecoverable, and folds last the recoverable messages
// that were rejected or reached max-deliveries.
func (w dropWriter) shrink(n uint64) {
	target := w.len() - int(min(n, math.MaxInt32))
	for i := range w.tiers {
		var previous DropExtent
		extents := w.tiers[i].snapshot()
		for extent := range extents.from(0) {
			if w.len() > target && w.canMerge(previous, extent, compactedExtentPeriod) {
				w.delete(previous)
				w.delete(extent)
				extent = mergeExtents(previous, extent)
				w.put(extent)
			}
			previous = extent
		}
	}
	for i := range w.tiers {
		for w.len() > target && w.tiers[i].len() > 0 {
			oldest, _ := w.tiers[i].atOrAfter(0)
			w.delete(oldest)
			w.fold(oldest)
		}
	}
}

// fold adds the totals of a deleted extent to the FoldedDrops of its cause.
func (w dropWriter) fold(extent DropExtent) {
	w.ac.touch(w.c, dirtyDropSums)
	sum := FoldedDrops{
		From: extent.From, Through: extent.Through, First: extent.First, Last: extent.Last, Cause: extent.Cause, Totals: extent.Totals(),
	}
	switch extent.State {
	case DropRedelivered:
		sum.Redelivered = sum.Totals.Messages
	case DropMoved:
		sum.Moved = sum.Totals.Messages
	}
	var others []int // the sums of the same kind for other days
	for i := range w.Folded {
		f := &w.Folded[i]
		if f.Cause != sum.Cause || f.IsReplayed() != sum.IsReplayed() {
			continue
		}
		if day := replayedPeriod.Milliseconds(); !f.IsReplayed() || f.Last/day == sum.Last/day {
			f.add(sum)
			return
		}
		others = append(others, i)
	}
	if len(others) >= maxReplayedSums {
		slices.SortStableFunc(others, func(i, j int) int { return cmp.Compare(w.Folded[i].Last, w.Folded[j].Last) })
		w.Folded[others[0]].add(w.Folded[others[1]])
		w.Folded = slices.Delete(w.Folded, others[1], others[1]+1)
	}
	w.Folded = append(w.Folded, sum)
}

func (ac *applyContext) editDrops(item int, x *EditDrops) {
	c := ac.m.cursors[x.Sub]
	if c == nil || c.drops == nil {
		return
	}
	ac.logDroppedWhileSuspended(c, c.feed.head)
	state := DropErased
	if x.Moved {
		state = DropMoved
	}
	for _, r := range x.Ranges {
		if !ac.dropsOf(c).setState(r, state) {
			ac.fault("EditDrops", item, x.Sub, "range totals are inconsistent with the drop log")
		}
	}
	if x.Shrink > 0 {
		ac.dropsOf(c).shrink(x.Shrink)
	}
}

// redeliver appends a copy of a recoverable message to the cursor's feed. The copy of a large message shares the original's tail
// (the bytes after the payload, which are stored separately). The payload cannot be shared, so the command carries it again: a
// message record points to its payload in the Raft log, and storage requires that a later message of a feed never points to an
// earlier place in that log.
func (ac *applyContext) redeliver(item int, x *Redeliver) {
	c := ac.m.cursors[x.Copy.Sub]
	if c == nil {
		return
	}
	isOneMessage := x.Original.From == x.Original.Through && x.Original.Totals().Messages == 1
	isRecoverable := isOneMessage && c.drops != nil && c.drops.IsRecoverable(x.Original.From)
	if !isRecoverable || !ac.dropsOf(c).setState(x.Original, DropRedelivered) {
		ac.fault("Redeliver", item, c.sub, "the original is not a kept message")
		return
	}
	c.drops.Redelivered++
	ac.touch(c, dirtyDropSums)

	record := messageRecord{expiry: x.Expiry, delay: x.Delay, group: x.Group, priority: x.Priority, copy: x.Copy}
	if i, ok := c.feed.tails.find(x.Original.From); ok {
		record.tail = c.feed.tails[i].partsRef
		ac.shareParts(record.tail.id)
	}
	begin := Position{Seq: ac.m.last.seq, Totals: c.feed.head.Totals}
	ac.m.last.seq++
	ac.appendMessage(c.feed, record, x.Address, storage.NewPointer(ac.result.Index, x.PayloadOffset, x.Payload))
	ac.copiesOf(c.feed).add(between(begin, c.feed.head))
	if x.Original.From <= c.feed.earlierEnd.Seq {
		// The original was stored before the subscription's addresses were last edited (a Rebind), so the copy may have an
		// address that the edit removed. Only messages up to feed.earlierEnd may have such an address, so move that position past
		// the copy.
		c.feed.earlierEnd = c.feed.head
		ac.touchFeed(c.feed)
	}
}
