package shard

import "github.com/posthouse/posthouse/router/common/model"

// cursor is a subscription's position in a feed. The messages up to the floor and the messages in ranges are settled, meaning
// acknowledged or dropped. The other messages up to end() are the backlog. end() is the feed's head or, for a suspended cursor,
// the position of the suspension.
//
// For example, a feed has the messages 1 to 10, and the subscriber has acknowledged 1, 2, 3, 6 and 7. The floor is 3, ranges
// holds 6..7, and the backlog is 4, 5, 8, 9 and 10. Acknowledging 4 and 5 moves the floor to 7.
type cursor struct {
	sub        uint64
	feed       *feed
	owner      string
	payer      string // the owner, or the user who auto-created a queue; not stored
	boundQueue string // see Cursor.BoundQueue; not stored
	name       string
	definition string // see CreateCursor

	bindingVersion uint64 // the version of the last Rebind

	limits  model.Limits
	start   Position
	gen     uint64
	holders []Holder
	shared  bool

	progress
	ranges          spans
	settledTotals   Totals // start + acknowledged + dropped
	suspension      suspension
	limitDropsSince int64 // time of the first limit drop; 0 if none
	failed          failedMessages
	annotationBytes uint64 // the sum over the entries in failed
	gap             gap
	drops           *DropLog   // nil until the first drop or suspension
	limitDropAt     int64      // see LimitDropTime.At; derived from drops, and not stored
	lastLimitDrop   timedCause // see Machine.LastLimitDrop; derived like limitDropAt
	unknownGap      unknownGap
	status          SubscriptionStatus

	interruptions interruptions
	priorities    priorityRecords
	seeks         seeks
	forwarder     forwarder
	truncation    Truncation // only for a history
	inherited     []Coverage // only for a history; nil until the history has inherited

	heapIndex [numHeapOrders]int // 1-based index in each heap; 0 if absent
	heapKey   [numHeapOrders]uint64

	expiry expirySchedule

	dirty  dirty
	queued bool // listed in applyContext.cursors
}

// failedMessage holds the counts of an unsettled message (see FailDelivery) and the version of the annotations that the
// subscriber has added. The annotations themselves may take kilobytes, so they are only on disk.
type failedMessage struct {
	seq               uint64
	retryAt           int64
	count             uint32
	failures          uint32
	annotationVersion uint32
	annotationBytes   uint32
	superseded        bool // see FlagSuperseded
}

// setAnnotationBytes records the size of the annotations of f, which must be an entry of c.failed.
func (c *cursor) setAnnotationBytes(f *failedMessage, size int) {
	c.annotationBytes -= uint64(f.annotationBytes)
	f.annotationBytes = uint32(size)
	c.annotationBytes += uint64(size)
}

// dirty is the set of a cursor's records that the current command has changed.
type dirty uint8

const (
	dirtyCursor dirty = 1 << iota
	dirtyProgress
	dirtyGap
	dirtyLoss
	dirtyStatus
	dirtyDropSums
)

func (c *cursor) isQueue() bool { return c.shared && c.owner == model.QueueOwner }

func (c *cursor) backlog() Totals { return c.end().Totals.Sub(c.settledTotals) }

// settled reports whether the message at seq is acknowledged, dropped, or past the cursor's suspension.
func (c *cursor) settled(seq uint64) bool {
	return seq <= c.floor.Seq || c.ranges.contains(seq) || (c.suspension.cause != 0 && seq > c.suspension.at.Seq)
}

// subtract appends the unsettled parts of r to buf, in order. It returns false if r's totals are inconsistent.
func (c *cursor) subtract(r Range, buf []Range) ([]Range, bool) {
	head := c.feed.head
	if r.After == r.Before {
		return buf, true
	}
	if r.After == head.Totals {
		r.Through = head.Seq // no message follows r, so extend r to the head
	}
	if !head.follows(r.end()) {
		return buf, false
	}
	if !c.clip(&r) {
		// All messages of r follow the suspension, and are counted when the cursor resumes.
		return buf, true
	}
	// Everything up to the floor is settled already. A range that reaches below the floor is stale, not inconsistent.
	if r.Through <= c.floor.Seq {
		return buf, true
	}
	if r.From <= c.floor.Seq {
		r.From = c.floor.Seq + 1
		r.Before = c.floor.Totals
	}
	if !r.begin().follows(c.floor) || !c.end().follows(r.end()) {
		return buf, false
	}
	return c.ranges.subtract(r, buf)
}

// count adds a range that subtract returned to the acknowledged (if cause is zero) or dropped messages. index is the index of the
// Raft entry.
func (c *cursor) count(r Range, cause model.Cause, index uint64) {
	t := r.Totals()
	if cause == 0 {
		c.acknowledged = c.acknowledged.Add(t)
	} else {
		c.dropped[cause] = c.dropped[cause].Add(t)
		// A history has no subscriber that would acknowledge a gap.
		if cause.Reported() && !c.isHistory() {
			c.gap.add(index, c.feed.id, r, cause)
			c.dirty |= dirtyGap
		}
	}
	c.settledTotals = c.settledTotals.Add(t)
	c.dirty |= dirtyProgress
}
