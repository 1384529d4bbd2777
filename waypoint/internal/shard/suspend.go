package shard

import (
	"math"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// suspension is a position after which a cursor receives no messages. Later messages count as dropped with the suspension's
// cause. A suspended cursor adds no cost to a publish, because these drops are settled as a single range when the cursor resumes.
//
// For example, if a cursor is suspended at seq 100 and resumes when the head is 5,000, resumeCursor drops 101 to 5,000 in one
// step.
type suspension struct {
	at    Position
	cause model.Cause // 0 if the cursor is not suspended
	time  int64

	logged    Position // drops while suspended are in the drop log up to here
	elsewhere Totals   // messages since the suspension that were only for other subscriptions
}

// end returns the last position that the cursor has received.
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

// droppedWhileSuspendedBefore returns the range from the suspension to pos, with totals that count only the messages for c and
// not the messages for other subscriptions. The caller passes in later the totals of the logged drops after pos, which are
// subtracted from droppedWhileSuspended. If some of the drops after pos were folded, later is too low, and the result may also
// count messages for other subscriptions.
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

// needsNothing reports whether the cursor is suspended and has no backlog. The floor of such a cursor does not prevent trimming.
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
	// A range that ends with the last received message is extended to the suspension, because the floor of an empty backlog must
	// be exactly at the suspension.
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
	// Positions with equal totals are equivalent, so normalize the seq.
	switch x.At.Totals {
	case last.Totals:
		x.At.Seq = last.Seq
	case head.Totals:
		x.At.Seq = head.Seq
	}
	inBounds := head.follows(x.At) && x.At.follows(last)
	// The position may lie among the messages of this command. In that case the leader projected the position instead of reading
	// it, so verify the projection; see evict.
	if x.Cause == 0 || !inBounds || !ac.matchesProjection(c.feed, x.At.Seq, x.At.Totals) {
		ac.fault("SuspendCursor", item, x.Sub, "invalid cause or position")
		return
	}
	c.suspension = suspension{at: x.At, cause: x.Cause, time: ac.m.time, logged: x.At}
	ac.m.ensureDropLog(c)
	c.recordFirstLimitDrop(ac.m.time)
	ac.touch(c, dirtyLoss)
	// The messages after the suspension have left the backlog.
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
	// since is a lower bound on the time of the oldest message in the resumed backlog. An empty backlog will contain only future
	// messages.
	since := ac.m.time
	if !c.needsNothing() {
		since = ac.m.Expiries.oldestBound(c)
	}
	s := c.suspension
	c.suspension = suspension{}
	ac.touch(c, dirtyLoss)
	if sinceSuspension := between(s.at, c.feed.head); sinceSuspension.After != sinceSuspension.Before {
		// The range mixes dropped messages with messages for other subscriptions. The counters and the gap need only the size of
		// each part, not where each message lies.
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

// recordFirstLimitDrop records the time of the cursor's first limit drop.
func (c *cursor) recordFirstLimitDrop(time int64) {
	if c.limitDropsSince == 0 {
		// Zero is reserved to mean that there has been no limit drop.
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
