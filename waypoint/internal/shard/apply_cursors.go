package shard

import (
	"slices"
	"sort"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// This file applies the operations of a Raft command that change a cursor, which is the shard's state for one subscription or
// queue. A cursor reads a feed: the log of messages for one view (an address or pattern, with an optional selector). A message is
// settled once the cursor has acknowledged or dropped it, and every message up to the cursor's floor is settled. doc.go defines
// the other terms.
//
// An operation changes the cursor in memory and calls touch. At the end of the command, writeCursor stores the changed records.

// createCursor creates a cursor. The operation is idempotent: it also succeeds if the cursor exists with the same view.
func (ac *applyContext) createCursor(i int, x *CreateCursor) {
	m := ac.m
	if c := m.cursors[x.Sub]; c != nil {
		ac.result.Created = append(ac.result.Created, CreateResult{Sub: x.Sub, Refused: c.feed.view != x.view()})
		return
	}
	if x.Sub == 0 || x.Address == "" {
		ac.fault("CreateCursor", i, x.Sub, "missing subscription ID or address")
		ac.result.Created = append(ac.result.Created, CreateResult{Sub: x.Sub, Refused: true})
		return
	}
	feed := ac.ensureFeed(x.view())
	c := &cursor{sub: x.Sub, feed: feed, owner: x.Owner, name: x.Name, limits: x.Limits, start: feed.head,
		floor: feed.head, settledTotals: feed.head.Totals, definition: x.Definition}
	c.readDefinition()
	m.cursors[x.Sub] = c
	feed.addCursor(c)
	if c.isHistory() {
		m.historyCursors = append(m.historyCursors, c)
		c.truncation.Time = m.time
	}
	// Schedule the expiry checks. The backlog starts empty, so its oldest message will have been stored no earlier than now,
	// which gives the first max-age deadline. The TTL check is parked (has no deadline) until the feed stores a message with a
	// TTL.
	m.Expiries.setOldestBound(c, m.time)
	m.Expiries.park(c, ruleTTL)
	ac.touch(c, dirtyCursor|dirtyProgress)
	ac.result.Created = append(ac.result.Created, CreateResult{Sub: x.Sub})
}

// ensureFeed returns the view's feed. A missing feed is created at the shard's last seq.
func (ac *applyContext) ensureFeed(view View) *feed {
	m := ac.m
	if feed := m.feeds[view]; feed != nil {
		return feed
	}
	m.last.feed++
	// Leave room for replay. A subscription may seek to a message that is older than this feed. The leader then adds the retained
	// messages to the feed's front with a Prepend operation, which counts the running totals backward. So that the totals cannot
	// go below zero, start them at the size of everything retained; see history.go.
	feed := newFeed(m.last.feed, view, Position{Seq: m.last.seq, Totals: m.retained()})
	m.addFeed(feed)
	ac.touchFeed(feed)
	return feed
}

// deleteCursor deletes a cursor. Deleting a feed's last cursor also deletes the feed and its messages.
func (ac *applyContext) deleteCursor(sub uint64) {
	m := ac.m
	c := m.cursors[sub]
	if c == nil {
		return
	}
	delete(m.cursors, sub)
	ac.discardForkOf(c)
	m.historyCursors = slices.DeleteFunc(m.historyCursors, func(other *cursor) bool { return other == c })
	c.feed.removeCursor(c)
	m.Expiries.remove(c)
	ac.delete(keyCursor, sub)
	ac.delete(keyProgress, sub)
	// Most cursors have none of the following records. Delete only the records that exist, because each deletion writes a
	// tombstone to storage.
	if c.gap.version > 0 {
		ac.delete(keyGap, sub)
	}
	ac.rangesOf(c).clear()
	ac.deleteDropLog(c)
	if c.status != (SubscriptionStatus{}) {
		ac.delete(keyStatus, sub)
	}
	if c.limitDropsSince != 0 {
		ac.delete(keyLoss, sub)
	}
	if c.failed.len() > 0 {
		m.trackedBytes.Add(-int64(c.failed.len()) * failedBytes)
		ac.deleteAll(keyDeliveries, sub)
		ac.deleteAll(keyAnnotations, sub)
	}
	if len(c.feed.cursors) == 0 {
		ac.removeFeed(c.feed)
	}
}

func (ac *applyContext) removeFeed(feed *feed) {
	ac.m.removeFeed(feed)
	ac.delete(keyFeed, feed.id)
	ac.holesOf(feed).clear()
	ac.copiesOf(feed).clear()
	if feed.head.Seq > feed.trimmed.Seq {
		ac.deleteReferences(keyMessage, feed.id, 0, ^uint64(0))
	}
	ac.deleteTails(feed, 0, ^uint64(0))
	ac.releaseKeys(feed)
}

func (ac *applyContext) setLimits(x SetLimits) {
	c := ac.m.cursors[x.Sub]
	if c == nil || c.limits == x.Limits {
		return
	}
	// A suspended cursor drops every new message, but adds those drops to its drop log only later. Add them now, because the old
	// limits must decide whether these messages are recoverable.
	ac.logDroppedWhileSuspended(c, c.feed.head)
	// The max-age deadline must be recomputed from the time at which the backlog's oldest message was stored. Get the bound on
	// that time before replacing c.limits, because oldestBound must know whether the old limits had a max-age.
	since := ac.m.Expiries.oldestBound(c)
	c.limits = x.Limits
	c.feed.updateHeaps(c)
	ac.m.Expiries.setOldestBound(c, since)
	ac.touch(c, dirtyCursor)
}

// attach makes a link the only holder of an exclusive subscription, replacing any earlier link. A holder is a link that may have
// deliveries in flight.
func (ac *applyContext) attach(x *Attach) {
	c := ac.m.cursors[x.Sub]
	// Each attach gets a higher generation, which is a fencing token: a stale attach must not displace the current holder.
	attached := c != nil && x.Gen > c.gen && !c.shared
	ac.result.Attached = append(ac.result.Attached, attached)
	if !attached {
		return
	}
	c.gen = x.Gen
	c.forwarder.attach(x)
	c.holders = append(c.holders[:0], Holder{Router: x.Router, Incarnation: x.Incarnation, Gen: x.Gen})
	ac.touch(c, dirtyCursor)
	ac.raiseHighWaterMark(x.Sub, x.HighWaterMark)
}

func (ac *applyContext) detach(x *Detach) {
	if c := ac.m.cursors[x.Sub]; c != nil && !c.shared {
		ac.removeHolder(c, func(h Holder) bool { return h.Gen == x.Gen }, x.HighWaterMark)
	}
}

// removeHolder removes the first matching holder. When the last holder leaves, removeHolder also lowers the high-water mark (the
// seq up to which messages may have been delivered) to mark, so that messages that were never sent are not flagged as
// redelivered.
//
// The caller guarantees that no message above mark was ever delivered, to this holder or an earlier holder. If mark is 0, the
// high-water mark is unchanged.
func (ac *applyContext) removeHolder(c *cursor, match func(Holder) bool, mark uint64) {
	i := slices.IndexFunc(c.holders, match)
	if i < 0 {
		return
	}
	c.holders = slices.Delete(c.holders, i, i+1)
	ac.touch(c, dirtyCursor)
	// Only the last holder to leave may lower the high-water mark, because a remaining holder may have deliveries above mark.
	mayLower := mark != 0 && len(c.holders) == 0
	if mayLower {
		c.priorities.lowerMarks(mark)
	}
	if low := max(mark, c.floor.Seq); mayLower && low < c.highWaterMark {
		c.highWaterMark = low
		ac.touch(c, dirtyProgress)
	}
}

func (ac *applyContext) share(sub uint64) {
	if c := ac.m.cursors[sub]; c != nil && !c.shared {
		c.shared = true
		// Keep the exclusive link's holder, because its router may still have deliveries in flight. Clear the generation, because
		// the holders of a shared cursor are identified by router and incarnation alone.
		for i := range c.holders {
			c.holders[i].Gen = 0
		}
		ac.touch(c, dirtyCursor)
	}
}

func (ac *applyContext) joinShared(x *JoinShared) {
	c := ac.m.cursors[x.Sub]
	if c == nil || !c.shared {
		return
	}
	if h := (Holder{Router: x.Router, Incarnation: x.Incarnation}); !slices.Contains(c.holders, h) {
		c.holders = append(c.holders, h)
		ac.touch(c, dirtyCursor)
	}
	ac.raiseHighWaterMark(x.Sub, x.HighWaterMark)
}

func (ac *applyContext) leaveShared(x *LeaveShared) {
	if c := ac.m.cursors[x.Sub]; c != nil && c.shared {
		ac.removeHolder(c, func(h Holder) bool { return h == Holder{Router: x.Router, Incarnation: x.Incarnation} }, x.HighWaterMark)
	}
}

func (ac *applyContext) raiseHighWaterMark(sub, mark uint64) {
	if c := ac.m.cursors[sub]; c != nil && mark > c.highWaterMark {
		c.highWaterMark = mark
		ac.touch(c, dirtyProgress)
	}
}

func (ac *applyContext) drop(op string, item int, x *Drop) {
	if x.Cause == 0 {
		ac.fault(op, item, x.Sub, "missing cause")
		return
	}
	ac.settle(op, item, x.Sub, x.Ranges, x.Cause)
}

// storedMessage is a message that the current command has stored.
type storedMessage struct {
	feed *feed
	at   Position
}

// evict applies the drops that this command's new messages cause, for example by exceeding a limit. The ranges may include the
// new messages themselves, whose seqs and totals the leader had to predict. evict checks that prediction first, because a wrong
// total would corrupt the cursor permanently.
func (ac *applyContext) evict(item int, x *Drop) {
	if c := ac.m.cursors[x.Sub]; c != nil && len(ac.stored) > 0 {
		for _, r := range x.Ranges {
			if !ac.matchesProjection(c.feed, max(r.From, 1)-1, r.Before) || !ac.matchesProjection(c.feed, r.Through, r.After) {
				ac.fault("Evict", item, x.Sub, "range does not match the messages stored by this command")
				return
			}
		}
	}
	ac.drop("Evict", item, x)
}

// matchesProjection reports whether the leader correctly predicted the feed's totals at seq. If this command has stored nothing
// in the feed up to seq, there was nothing to predict, and the result is true.
func (ac *applyContext) matchesProjection(feed *feed, seq uint64, at Totals) bool {
	// ac.stored mixes the messages of all feeds. Search backward from seq for the last message of this feed.
	for i := sort.Search(len(ac.stored), func(i int) bool { return ac.stored[i].at.Seq > seq }) - 1; i >= 0; i-- {
		if ac.stored[i].feed == feed {
			return ac.stored[i].at.Totals == at
		}
	}
	return true
}

// settle removes ranges from a backlog. A zero cause acknowledges the messages, and any other cause drops them.
func (ac *applyContext) settle(op string, item int, sub uint64, ranges []Range, cause model.Cause) {
	c := ac.m.cursors[sub]
	if c == nil {
		return
	}
	// With no dirty flags, touch only queues the cursor for writeCursor. The calls below mark the records that they change.
	ac.touch(c, 0)
	floor := c.floor
	for _, r := range ranges {
		var ok bool
		if ac.pieces, ok = c.subtract(r, ac.pieces[:0]); !ok {
			ac.fault(op, item, sub, "range totals are inconsistent with the cursor")
			continue
		}
		// ac.pieces holds the parts of r that are not settled yet. So if a message is both acknowledged and dropped, only the
		// operation that is applied first counts.
		for _, piece := range ac.pieces {
			c.count(piece, cause, ac.result.Index)
			ac.markSettled(c, piece)
			if cause != 0 {
				ac.logDrop(c, piece, cause)
			} else {
				c.ackedAt = ac.m.time
			}
		}
		if cause == model.CauseElsewhere {
			ac.excludeFromDroppedWhileSuspended(c, r)
		}
		if len(ac.pieces) > 0 && cause.IsLimit() {
			c.recordFirstLimitDrop(ac.m.time)
		}
	}
	if c.floor != floor && c.isHistory() && cause != model.CauseElsewhere {
		// This cursor retains messages for replay, and has no subscriber to report drops to. Record the cause, so that a replay
		// can tell why older messages are missing.
		c.recordTruncation(cause, ac.m.time)
	}
	c.feed.updateHeaps(c)
	ac.m.Expiries.frontMoved(c)
}

// markSettled removes r from the backlog. r must be a range that cursor.subtract returned.
func (ac *applyContext) markSettled(c *cursor, r Range) {
	if r.Before.Messages != c.floor.Totals.Messages {
		// An unsettled message lies between the floor and r, so the floor cannot move.
		merged := ac.rangesOf(c).add(r)
		ac.pruneFailed(c, merged.From, merged.Through)
		return
	}
	// r is the oldest part of the backlog, so the floor moves past r.
	c.floor = r.end()
	if c.ranges.len() > 0 {
		// If the floor now touches the first settled range, move the floor past that range too. The floor cannot reach a second
		// range, because adjacent ranges are merged.
		c.floor = ac.rangesOf(c).absorb(c.floor)
	}
	ac.pruneFailed(c, 0, c.floor.Seq)
}

// pruneFailed deletes the delivery counts and annotations of the messages in an inclusive range of seqs.
func (ac *applyContext) pruneFailed(c *cursor, from, through uint64) {
	for c.failed.len() > 0 {
		f, ok := c.failed.atOrAfter(from)
		if !ok || f.seq > through {
			return
		}
		hasDeliveriesRecord := f.count > 0 || f.failures > 0 || f.retryAt != 0 || f.superseded
		if hasDeliveriesRecord {
			ac.delete(keyDeliveries, c.sub, f.seq)
		}
		if f.annotationVersion > 0 {
			ac.delete(keyAnnotations, c.sub, f.seq)
			c.setAnnotationBytes(f, 0)
		}
		c.failed.remove(f)
		ac.m.trackedBytes.Add(-failedBytes)
	}
}

// ensureFailed returns a message's entry in c.failed, and creates the entry if necessary.
func (m *Machine) ensureFailed(c *cursor, seq uint64) *failedMessage {
	f := c.failed.get(seq)
	if f == nil {
		f = &failedMessage{seq: seq}
		c.failed.set(seq, f)
		m.trackedBytes.Add(failedBytes)
		m.changes.record(c.feed) // for Cursor.Absent
	}
	return f
}

func (ac *applyContext) failDelivery(x *FailDelivery) {
	c := ac.m.cursors[x.Sub]
	recordsNothing := x.Count == 0 && x.Failures == 0 && x.RetryAt == 0
	if c == nil || x.Seq > c.feed.head.Seq || c.settled(x.Seq) || recordsNothing {
		// The message is outside the backlog, or there is nothing to record. Only settling a message removes its entry from
		// c.failed, so an entry created here could leak.
		return
	}
	f := ac.m.ensureFailed(c, x.Seq)
	f.count = max(f.count, x.Count)
	c.failed.setFailures(f, max(f.failures, x.Failures))
	f.retryAt = x.RetryAt
	ac.writeDeliveries(c, f)
}

func (ac *applyContext) writeDeliveries(c *cursor, f *failedMessage) {
	r := &ac.deliveriesRecord
	r.RetryAt = f.retryAt
	r.MinVersion = pb.BaseVersion
	r.Count = f.count
	r.Failures = f.failures
	r.Superseded = f.superseded
	ac.setProto(r, keyDeliveries, c.sub, f.seq)
}

func (ac *applyContext) annotate(x *Annotate) {
	c := ac.m.cursors[x.Sub]
	if c == nil || x.Seq > c.feed.head.Seq || c.settled(x.Seq) {
		return
	}
	f := ac.m.ensureFailed(c, x.Seq)
	c.failed.setAnnotationVersion(f, f.annotationVersion+1)
	c.setAnnotationBytes(f, len(x.Annotations))
	ac.m.changes.record(c.feed)
	r := &pb.ShardAnnotationsRecord{MinVersion: pb.BaseVersion, Version: f.annotationVersion, Annotations: x.Annotations}
	ac.setProto(r, keyAnnotations, x.Sub, x.Seq)
}

func (ac *applyContext) ackGap(x *AckGap) {
	c := ac.m.cursors[x.Sub]
	if c == nil {
		return
	}
	if c.gap.ack(x.Version) {
		ac.touch(c, dirtyGap)
	}
	// The subscriber may also have acknowledged a loss of unknown size. That loss is stored in the cursor record, not the gap
	// record.
	if c.unknownGap.cause != 0 && c.unknownGap.version <= x.Version {
		ac.touch(c, dirtyCursor)
		c.unknownGap = unknownGap{}
	}
}

func (ac *applyContext) setStatus(x SetStatus) {
	if c := ac.m.cursors[x.Sub]; c != nil && c.status != x.Status {
		c.status = x.Status
		c.feed.updateHeaps(c)
		ac.touch(c, dirtyStatus)
	}
}

func (ac *applyContext) reportReplaced(x *ReportReplaced) {
	c := ac.m.cursors[x.Sub]
	if c == nil {
		return
	}
	if reported := c.gap.totals[model.CauseReplaced]; x.Messages > reported {
		ac.addToGap(c, x.Messages-reported, model.CauseReplaced)
	}
}

func (ac *applyContext) rename(x *Rename) {
	c := ac.m.cursors[x.Sub]
	if c == nil {
		return
	}
	if c.name != string(x.Name) {
		c.name = string(x.Name)
		ac.touch(c, dirtyCursor)
	}
	if len(x.Owner) > 0 {
		c.owner = string(x.Owner)
		c.readDefinition() // sets the payer
		ac.touch(c, dirtyCursor)
	}
}

// touch marks some of c's records as dirty, so that they are written at the end of the command.
func (ac *applyContext) touch(c *cursor, d dirty) {
	c.dirty |= d
	if !c.queued {
		c.queued = true
		ac.cursors = append(ac.cursors, c)
	}
}

func (ac *applyContext) writeCursor(c *cursor) {
	d := c.dirty
	c.dirty = 0
	c.queued = false
	if ac.m.cursors[c.sub] != c {
		return // deleted by this command
	}
	ac.m.changes.record(c.feed)
	if d&dirtyCursor != 0 {
		ac.setProto(c.record(), keyCursor, c.sub)
	}
	if d&dirtyProgress != 0 {
		ac.value = c.progress.append(ac.value[:0])
		ac.set(ac.value, keyProgress, c.sub)
	}
	if d&dirtyGap != 0 {
		ac.writeGap(c)
	}
	if d&dirtyStatus != 0 {
		ac.writeStatus(c)
	}
	if d&dirtyLoss != 0 {
		ac.writeLoss(c)
	}
	if d&dirtyDropSums != 0 {
		ac.value = c.drops.appendSums(ac.value[:0])
		ac.set(ac.value, keyDropSums, c.sub)
	}
}

func (ac *applyContext) writeStatus(c *cursor) {
	if c.status == (SubscriptionStatus{}) {
		ac.delete(keyStatus, c.sub)
		return
	}
	r := c.status.proto()
	r.MinVersion = pb.BaseVersion
	ac.setProto(r, keyStatus, c.sub)
}

func (ac *applyContext) writeGap(c *cursor) {
	if c.gap.version == 0 {
		ac.delete(keyGap, c.sub)
		return
	}
	ac.value = c.gap.append(ac.value[:0])
	ac.set(ac.value, keyGap, c.sub)
}
