package shard

import (
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
)

// suspension is a place behind which a cursor holds nothing of its topic: what comes there counts as given up for the cause, and pins nothing. It costs no
// publish anything, however many cursors are cut off. When the cursor goes on all of it is one range.
type suspension struct {
	at    Position
	cause model.Cause // 0: the cursor holds all
	time  int64
}

// end is up to where the cursor holds what its topic has.
func (c *cursor) end() Position {
	if c.suspension.cause != 0 {
		return c.suspension.at
	}
	return c.topic.head
}

// missed is what has come behind the cut.
func (c *cursor) missed() Totals { return c.topic.head.Totals.Sub(c.end().Totals) }

// needsNothing says that no message is kept for the cursor's sake, wherever its floor is.
func (c *cursor) needsNothing() bool { return c.suspension.cause != 0 && c.backlog() == (Totals{}) }

// clip takes from r what lies behind the cut; false if nothing is left.
func (c *cursor) clip(r *Range) bool {
	end := c.suspension.at
	switch {
	case c.suspension.cause == 0:
		return true
	case r.From > end.Seq:
		return false
	}
	if r.Through > end.Seq || r.After == end.Totals {
		r.Through, r.After = end.Seq, end.Totals
	}
	return r.After != r.Before
}

// afterSuspension is the part of r that lies there, with no message in it if there is none.
func (c *cursor) afterSuspension(r Range) Range {
	if c.suspension.cause == 0 || r.Through <= c.suspension.at.Seq {
		return Range{}
	}
	if r.From <= c.suspension.at.Seq {
		r.From, r.Before = c.suspension.at.Seq+1, c.suspension.at.Totals
	}
	return r
}

// suspendCursor has a cursor hold nothing behind a place at or behind all that it has settled.
func (ac *applyContext) suspendCursor(item int, x *SuspendCursor) {
	c := ac.m.cursors[x.Sub]
	if c == nil || c.suspension.cause != 0 {
		return
	}
	head, last := c.topic.head, c.floor
	if n := len(c.ranges); n > 0 {
		last = c.ranges[n-1].end()
	}
	// Where no message lies between, places are the same one.
	switch x.At.Totals {
	case last.Totals:
		x.At.Seq = last.Seq
	case head.Totals:
		x.At.Seq = head.Seq
	}
	if x.Cause == 0 || !head.follows(x.At) || !x.At.follows(last) || !ac.matchesProjection(c.topic, x.At.Seq, x.At.Totals) {
		ac.fault("Cut", item, x.Sub, "a cursor can't be cut off there")
		return
	}
	c.suspension = suspension{at: x.At, cause: x.Cause, time: ac.m.time}
	c.recordLoss(ac.m.time)
	ac.touch(c, dirtyLoss)
	ac.pruneFailed(c)
	c.topic.updateHeaps(c)
	ac.m.Expiries.frontMoved(c)
}

// resumeCursor has a cursor hold what comes from here on.
func (ac *applyContext) resumeCursor(item int, sub uint64) {
	c := ac.m.cursors[sub]
	if c == nil || c.suspension.cause == 0 {
		return
	}
	x := c.afterSuspension(Range{From: c.suspension.at.Seq + 1, Through: c.topic.head.Seq, Before: c.suspension.at.Totals, After: c.topic.head.Totals})
	cause, since := c.suspension.cause, ac.m.time
	if !c.needsNothing() {
		since = ac.m.Ages.bound(c)
	}
	c.suspension = suspension{}
	ac.touch(c, dirtyLoss)
	ac.settle("Resume", item, sub, []Range{x}, cause)
	ac.m.Ages.track(c, since)
}

// recordLoss notes when a limit first cost the cursor something.
func (c *cursor) recordLoss(time int64) {
	if c.lostSince == 0 {
		c.lostSince = max(time, 1)
		c.dirty |= dirtyLoss
	}
}

func (ac *applyContext) writeLoss(c *cursor) {
	s := &c.suspension
	ac.setProto(&pb.ShardLossRecord{MinVersion: pb.BaseVersion, Since: c.lostSince, SuspendCause: uint32(s.cause),
		SuspendPosition: s.at.proto(), SuspendTime: s.time}, keyLoss, c.sub)
}

// Suspended lists the subscriptions that hold nothing of what comes, by id. It looks at all cursors.
func (m *Machine) Suspended() (subs []uint64) {
	for _, c := range m.Cursors() {
		if c.SuspendCause != 0 {
			subs = append(subs, c.Sub)
		}
	}
	return subs
}
