package shard

import (
	"math"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// suspension is the state of a suspended cursor. A cursor is a subscription's state in a feed, a log of messages that several
// subscriptions may share. The leader can suspend the cursor when the subscription reaches a limit, for example with the overflow
// mode suspend. The cursor then keeps its backlog, and all later messages count as dropped with the suspension's cause. A
// suspended cursor adds no cost to a publish, because these drops are recorded as a single range when the cursor resumes.
//
// For example, if a cursor is suspended at seq 100 and resumes when the feed's head (its newest message) is 5,000, resumeCursor
// drops 101 to 5,000 in one step.
type suspension struct {
	at    Position
	cause model.Cause // 0 if the cursor is not suspended
	time  int64

	// logged is the position up to which the drops of this suspension have been entered in the cursor's drop log. A publish does
	// not log these drops, so logged can lag behind the feed's head; logDroppedWhileSuspended catches up.
	logged Position
	// elsewhere counts the feed's messages since the suspension that were meant only for other subscriptions, such as their
	// redelivered copies. These messages are not drops of this cursor.
	elsewhere Totals
}

// end returns the position at which the cursor's backlog ends: the feed's head or, for a suspended cursor, the suspension.
func (c *cursor) end() Position {
	if c.suspension.cause != 0 {
		return c.suspension.at
	}
	return c.feed.head
}

// droppedWhileSuspended returns the totals of the messages that were published for c after the suspension.
func (c *cursor) droppedWhileSuspended() Totals {
	return c.feed.head.Totals.Sub(c.end().Totals).Sub(c.suspension.elsewhere)
}

// droppedWhileSuspendedBefore is for a seek of a suspended cursor to pos. The seek returns the drops after pos to the backlog,
// whereas the drops between the suspension and pos stay dropped. The result is the range that stays dropped. Its totals leave out
// the messages for other subscriptions (suspension.elsewhere).
//
// later is the total of the drops after pos, according to the drop log. For example, if c has dropped 100 messages while
// suspended, and later counts 30, the result counts 70. later may be too low, because the log merges old entries into sums
// (FoldedDrops), which cannot be split at pos. The result may then include messages for other subscriptions.
func (c *cursor) droppedWhileSuspendedBefore(pos Position, later Totals) Range {
	at := c.suspension.at
	if pos.Totals.Messages <= at.Totals.Messages {
		return Range{}
	}
	all := between(at, pos)
	own := all
	own.Before = own.After.Add(later).Sub(c.droppedWhileSuspended())
	if !own.Before.Covers(all.Before) || !own.end().follows(own.begin()) {
		return all
	}
	return own
}

// needsNothing reports whether the cursor is suspended and has no backlog. Such a cursor needs none of the feed's messages, so it
// does not keep the feed from deleting them.
func (c *cursor) needsNothing() bool { return c.suspension.cause != 0 && c.backlog() == (Totals{}) }

// clip removes the part of r that follows the suspension, and reports whether anything remains.
func (c *cursor) clip(r *Range) bool {
	end := c.suspension.at
	switch {
	case c.suspension.cause == 0:
		return true
	case r.From > end.Seq:
		return false
	}
	// Cut r off at the suspension. r may also end at a lower seq than the suspension with no message in between (equal totals),
	// because a feed's seqs are not consecutive. Extend such a range to the suspension: the caller is about to settle
	// (acknowledge or drop) r, and if that empties the backlog, the floor (the end of the settled messages) must be exactly at
	// the suspension.
	if r.Through > end.Seq || r.After == end.Totals {
		r.Through = end.Seq
		r.After = end.Totals
	}
	return r.After != r.Before
}

// afterSuspension returns the part of r that follows the suspension, which may be empty.
func (c *cursor) afterSuspension(r Range) Range {
	if c.suspension.cause == 0 || r.Through <= c.suspension.at.Seq {
		return Range{}
	}
	if r.From <= c.suspension.at.Seq {
		r.From = c.suspension.at.Seq + 1
		r.Before = c.suspension.at.Totals
	}
	return r
}

func (ac *applyContext) suspendCursor(item int, x *SuspendCursor) {
	c := ac.m.cursors[x.Sub]
	if c == nil || c.suspension.cause != 0 {
		return
	}
	head := c.feed.head
	last := c.floor // the end of the last settled message, which the suspension must not precede
	if r, ok := c.ranges.last(); ok {
		last = r.end()
	}
	// x.At must lie between the last settled message and the head. A feed's seqs are not consecutive, so x.At can have the same
	// totals as one of these bounds, but another seq. No message separates the two positions then, so give x.At the bound's seq.
	switch x.At.Totals {
	case last.Totals:
		x.At.Seq = last.Seq
	case head.Totals:
		x.At.Seq = head.Seq
	}
	inBounds := head.follows(x.At) && x.At.follows(last)
	// x.At may lie among the messages that this same command stores. The leader then had to predict the position's totals before
	// the messages were stored, so matchesProjection verifies that prediction, as it does in applyContext.evict.
	if x.Cause == 0 || !inBounds || !ac.matchesProjection(c.feed, x.At.Seq, x.At.Totals) {
		ac.fault("SuspendCursor", item, x.Sub, "invalid cause or position")
		return
	}
	c.suspension = suspension{at: x.At, cause: x.Cause, time: ac.m.time, logged: x.At}
	ac.m.ensureDropLog(c)
	c.recordFirstLimitDrop(ac.m.time)
	ac.touch(c, dirtyLoss)
	// The messages after the suspension have left the backlog, so delete their records of failed deliveries.
	ac.pruneFailed(c, x.At.Seq+1, math.MaxUint64)
	c.feed.updateHeaps(c)
	ac.m.Expiries.frontMoved(c)
}

// excludeFromDroppedWhileSuspended records that the messages in r were only for other subscriptions, and so do not count as drops
// of the suspended cursor.
func (ac *applyContext) excludeFromDroppedWhileSuspended(c *cursor, r Range) {
	s := &c.suspension
	r = c.afterSuspension(r)
	isUnlogged := r.begin().follows(s.logged) && r.end().follows(r.begin()) && c.feed.head.follows(r.end())
	if r.After == r.Before || !isUnlogged {
		return
	}
	ac.logDroppedWhileSuspended(c, r.begin())
	s.logged = r.end()
	s.elsewhere = s.elsewhere.Add(r.Totals())
	ac.touch(c, dirtyLoss)
}

// resumeCursor ends a suspension, and drops the messages that arrived during the suspension, with the suspension's cause.
func (ac *applyContext) resumeCursor(sub uint64) {
	c := ac.m.cursors[sub]
	if c == nil || c.suspension.cause == 0 {
		return
	}
	ac.logDroppedWhileSuspended(c, c.feed.head)
	// The ExpiryTracker needs a lower bound on the time of the oldest message in the resumed backlog. If the backlog is empty,
	// the bound is the current time, because only future messages will enter the backlog.
	since := ac.m.time
	if !c.needsNothing() {
		since = ac.m.Expiries.oldestBound(c)
	}
	s := c.suspension
	c.suspension = suspension{}
	ac.touch(c, dirtyLoss)
	if sinceSuspension := between(s.at, c.feed.head); sinceSuspension.After != sinceSuspension.Before {
		// The range mixes dropped messages with messages for other subscriptions. The counters and the gap (the drops to report
		// to the subscriber) need only the amount of each kind, not where each message lies, so treat the messages for other
		// subscriptions as if they all came first.
		dropped := sinceSuspension
		dropped.Before = dropped.Before.Add(s.elsewhere)
		if dropped.After != dropped.Before {
			c.count(dropped, s.cause, ac.result.Index)
		}
		c.count(Range{After: s.elsewhere}, model.CauseElsewhere, ac.result.Index)
		ac.markSettled(c, sinceSuspension)
	}
	c.feed.updateHeaps(c)
	ac.m.Expiries.frontMoved(c)
	ac.m.Expiries.setOldestBound(c, since)
}

// recordFirstLimitDrop records the time at which a limit first made the cursor drop a message. Later calls have no effect.
func (c *cursor) recordFirstLimitDrop(time int64) {
	if c.limitDropsSince == 0 {
		// Store at least 1, because 0 means that no limit has caused a drop.
		c.limitDropsSince = max(time, 1)
		c.dirty |= dirtyLoss
	}
}

func (ac *applyContext) writeLoss(c *cursor) {
	s := &c.suspension
	ac.setProto(&pb.ShardLossRecord{MinVersion: pb.BaseVersion, Since: c.limitDropsSince, SuspendCause: uint32(s.cause),
		SuspendPosition: s.at.proto(), SuspendTime: s.time, Logged: s.logged.proto(),
		ElsewhereMessages: s.elsewhere.Messages, ElsewhereBytes: s.elsewhere.Bytes}, keyLoss, c.sub)
}

// Suspended returns the sorted IDs of the suspended subscriptions. It scans all cursors.
func (m *Machine) Suspended() (subs []uint64) {
	return m.subsWhere(func(c *cursor) bool { return c.suspension.cause != 0 })
}
