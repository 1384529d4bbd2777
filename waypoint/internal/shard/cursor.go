package shard

import "github.com/posthouse/posthouse/router/common/model"

// cursor is a subscription's position in a feed, which is the log of messages that subscriptions with the same address and
// selector share. A message is settled once it is acknowledged or dropped. All messages up to a position called the floor are
// settled, and cursor.ranges lists the settled messages above the floor. The unsettled messages up to cursor.end are the backlog.
// cursor.end is the feed's head (newest end) or, for a suspended cursor, the position at which the cursor stopped receiving
// messages.
//
// For example, a feed has the messages 1 to 10, and the subscriber has acknowledged 1, 2, 3, 6 and 7. The floor is 3,
// cursor.ranges holds 6..7, and the backlog is 4, 5, 8, 9 and 10. Acknowledging 4 and 5 moves the floor to 7.
type cursor struct {
	sub   uint64
	feed  *feed
	owner string
	// payer is the user who is charged for the subscription: the owner, or the user who auto-created a queue. It is derived from
	// definition, and not stored.
	payer string
	// boundQueue is the queue's address if the subscription implements a bound queue (a queue that is bound to exchanges). It is
	// derived from definition, and not stored.
	boundQueue string
	name       string
	definition string // The meta group's encoded description of the subscription; see CreateCursor.Definition.

	bindingVersion uint64 // The version of the last Rebind (a change of the subscription's addresses or selector), or 0.

	limits  model.Limits
	start   Position
	gen     uint64
	holders []Holder
	shared  bool

	progress
	ranges          spans
	settledTotals   Totals // The feed's totals at start, plus the totals of all acknowledged and dropped messages.
	suspension      suspension
	limitDropsSince int64 // The time at which a limit first dropped a message, or 0.
	failed          failedMessages
	annotationBytes uint64 // The total size of the annotations of the messages in cursor.failed.
	gap             gap
	drops           *DropLog // nil until the first drop or suspension
	// The latest loss that no operator ordered and no dead-letter queue took, and the latest such loss at a backlog limit. Both are
	// derived from the drop log, and not stored.
	lastLoss, lastLimitDrop timedCause

	unknownGap unknownGap
	status     SubscriptionStatus

	interruptions interruptions
	priorities    priorityRecords
	seeks         seeks
	forwarder     forwarder
	// For a history (a cursor that retains messages for replay), when and why its oldest messages were last dropped.
	truncation Truncation
	// For a history that has taken over the messages of other histories, how far back it is complete for each pattern. Otherwise
	// nil.
	inherited []Coverage

	heapIndex [numHeapOrders]int // The cursor's 1-based index in each cursorHeap, or 0 if the cursor is not in that heap.
	heapKey   [numHeapOrders]uint64

	expiry    expirySchedule
	postponed model.Cause // The limit whose drops the leader postpones, or 0. It is not replicated; see postpone.go.

	dirty dirty
	// queued means that the current command has already added the cursor to applyContext.cursors, the cursors to write.
	queued bool
}

// failedMessage holds the delivery and failure counts of an unsettled message (see FailDelivery), and the version of the
// annotations that the subscriber has added. The annotations themselves may take kilobytes, so they are only on disk.
type failedMessage struct {
	seq               uint64
	retryAt           int64
	count             uint32
	failures          uint32
	annotationVersion uint32
	annotationBytes   uint32
	superseded        bool // A newer message with the same last-value key has replaced this message, which must not be delivered again.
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

// subtract appends the unsettled parts of r to buf, in order. It returns false if r's running totals (r.Before and r.After)
// contradict the positions of the feed or the cursor.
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
		// The cursor is suspended, and all messages of r arrived after the suspension. Skip them here, because they are counted
		// as dropped when the cursor resumes.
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

// count adds r to the cursor's totals: as acknowledged if cause is zero, and otherwise as dropped. r must be a result of
// subtract. index is the index of the Raft entry.
func (c *cursor) count(r Range, cause model.Cause, index uint64) {
	t := r.Totals()
	if cause == 0 {
		c.acknowledged = c.acknowledged.Add(t)
	} else {
		c.dropped[cause] = c.dropped[cause].Add(t)
		// Add the drop to the gap, which lists the drops to report to the subscriber. A history keeps no gap, because it has no
		// subscriber to acknowledge the report.
		if cause.Reported() && !c.isHistory() {
			c.gap.add(index, c.feed.id, r, cause)
			c.dirty |= dirtyGap
		}
	}
	c.settledTotals = c.settledTotals.Add(t)
	c.dirty |= dirtyProgress
}
