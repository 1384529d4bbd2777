package shard

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/waypoint/model"
)

// cursor is a subscription's place in a topic. What is up to the floor, and what is in ranges, is settled: confirmed or
// given up. The rest up to the topic's head is the backlog.
type cursor struct {
	sub   uint64
	topic *topic
	owner string
	name  string

	limits  model.Limits
	start   Position
	gen     uint64
	holders []Holder
	shared  bool

	progress
	ranges        spans
	settledTotals Totals // start + confirmed + all that was given up
	suspension    suspension
	lostSince     int64 // when the first message was lost to a limit; 0: none was
	failed        []failedMessage
	gap           gap
	status        SubscriptionStatus

	interruptions interruptions

	heapIndex [numHeapOrders]int // in the heaps, from 1 on; 0: not in
	heapKey   [numHeapOrders]uint64

	oldestBound   int64  // it has no message from before, as far as is known, if it has a max-age
	parked        bool   // in topic.parked, not in the heap of ages
	overdueTicket uint64 // its number in Machine.overdue; 0: not in

	idleIndex       int   // in topic.idle, from 1 on; 0: not in
	lastExpiryCheck int64 // when expired messages were looked for last

	dirty        dirty
	queued       bool  // among the changed ones of the turn
	rangesBefore spans // as they are stored, while dirty
}

// failedMessage holds the counts of an unsettled message (see Fail) and the version of the annotations that its subscriber
// has added. The annotations may take kilobytes, so they are only on disk.
type failedMessage struct {
	seq               uint64
	count             uint32
	failures          uint32
	annotationVersion uint32
}

// dirty says which records of a cursor a command has changed.
type dirty uint8

const (
	dirtyCursor dirty = 1 << iota
	dirtyProgress
	dirtyGap
	dirtyRanges
	dirtyLoss
	dirtyStatus dirty = 1 << 7
)

// backlog is what is neither confirmed nor given up.
func (c *cursor) backlog() Totals { return c.end().Totals.Sub(c.settledTotals) }

// settled says whether the message at seq is confirmed or given up, or lies where the cursor holds nothing.
func (c *cursor) settled(seq uint64) bool {
	return seq <= c.floor.Seq || c.ranges.contains(seq) || c.suspension.cause != 0 && seq > c.suspension.at.Seq
}

// subtract appends to buf what of r is not settled, in order. False means that r can't be right.
func (c *cursor) subtract(r Range, buf []Range) ([]Range, bool) {
	head := c.topic.head
	if r.After == r.Before {
		return buf, true
	}
	if r.After == head.Totals {
		r.Through = head.Seq // its end may say more or less, but there is nothing behind
	}
	if !head.follows(r.end()) {
		return buf, false
	}
	if !c.clip(&r) {
		return buf, true
	}
	if r.Through <= c.floor.Seq {
		return buf, true
	}
	if r.From <= c.floor.Seq {
		r.From, r.Before = c.floor.Seq+1, c.floor.Totals
	}
	if !r.begin().follows(c.floor) {
		return buf, false
	}
	return c.ranges.subtract(r, buf)
}

// settle takes a range that rest gave out as confirmed (cause zero) or given up.
func (c *cursor) settle(r Range, cause model.Cause, index uint64) {
	t := r.Totals()
	if cause == 0 {
		c.acked = c.acked.Add(t)
	} else {
		c.dropped[cause] = c.dropped[cause].Add(t)
		if cause.Reported() {
			c.gap = c.gap.add(index, c.topic.id, r, cause)
			c.dirty |= dirtyGap
		}
	}
	c.settledTotals = c.settledTotals.Add(t)
	c.dirty |= dirtyProgress
	if r.Before.Messages == c.floor.Totals.Messages {
		c.raiseFloor(Position{Seq: r.Through, Totals: r.After})
		return
	}
	c.touchRanges()
	c.ranges = c.ranges.add(r, cause)
}

// raiseFloor moves the floor to pos, and over the ranges that touch it there. With nothing behind, pos is the topic's
// head: rest ends ranges there.
func (c *cursor) raiseFloor(pos Position) {
	if len(c.ranges) > 0 && c.ranges[0].Before.Messages == pos.Totals.Messages {
		c.touchRanges()
		c.ranges, pos = c.ranges.absorb(pos)
	}
	c.floor = pos
}

// touchRanges remembers the ranges as they are stored, before the first change by a command.
func (c *cursor) touchRanges() {
	if c.dirty&dirtyRanges == 0 {
		c.dirty |= dirtyRanges
		c.rangesBefore = append(c.rangesBefore[:0], c.ranges...)
	}
}

// ensureFailed finds what is counted of a message, or begins it.
func (c *cursor) ensureFailed(seq uint64) *failedMessage {
	i, found := c.findFailed(seq)
	if !found {
		c.failed = slices.Insert(c.failed, i, failedMessage{seq: seq})
	}
	return &c.failed[i]
}

func (c *cursor) findFailed(seq uint64) (int, bool) {
	return slices.BinarySearchFunc(c.failed, seq, func(f failedMessage, seq uint64) int { return cmp.Compare(f.seq, seq) })
}

// pruneFailed drops the counts of what is settled now, calling fn for each.
func (c *cursor) pruneFailed(fn func(failedMessage)) {
	c.failed = slices.DeleteFunc(c.failed, func(f failedMessage) bool {
		if !c.settled(f.seq) {
			return false
		}
		fn(f)
		return true
	})
}
