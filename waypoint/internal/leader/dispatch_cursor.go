package leader

import (
	"math"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
	"github.com/posthouse/posthouse/waypoint/model"
)

// cursor is the dispatch state of a subscription. It is created when the first link of the epoch attaches, or when a
// message has to be moved. Only the dispatch*.go files use its fields, except for the constant sub, name and topic.
//
// Invariant: every message of the backlog at or below next is in deliveries or in delays. A message above next is in
// deliveries only if an earlier leader dispatched it or it is being moved.
type cursor struct {
	payer string // the user that is charged for it
	sub   uint64
	name  string
	topic *topic

	// Copies of the applied state.
	limits        model.Limits
	status        shard.SubscriptionStatus
	gen           uint64       // the newest link generation
	holder        shard.Holder // the router that has that generation
	end           uint64       // the last seq of the backlog while the subscription is suspended; otherwise noEnd
	highWaterMark uint64       // messages up to this seq may be dispatched
	seeks         uint64       // the generation
	replayEnd     uint64       // the last seq that was stored before the latest seek

	link  *link          // the link of an exclusive subscription; may be nil
	group *consumerGroup // the links of a shared subscription; nil if it is exclusive

	deliveries  deliveryTable
	reconciled  bool   // deliveries includes everything that routers held when the epoch began
	next        uint64 // dispatch continues after this seq
	maybeSeen   uint64 // an earlier link or leader may have dispatched messages up to this seq
	maybeSeenAt int64  // but no delayed message with a later deadline
	maxSent     uint64 // the highest seq dispatched in this epoch
	maySettle   uint64 // messages up to this seq may be settled already, so dispatch must check before it sends them
	gaps        gapReports
	oversized   map[uint64]oversized

	wantedMark  uint64 // the high-water mark to propose; 0 if none
	markReserve uint64 // how far ahead the next high-water mark is set

	// Dispatch stops while any of these is set.
	pendingRedeliveries int    // uncommitted outcomes that cause a redelivery; they do not stop competing links
	interruptThrough    uint64 // the next batch interrupts deliveries up to this seq
	fenced              bool   // the command in flight removes a holder
	dropping            bool   // the command in flight drops messages of the backlog
	atDeadMessage       bool   // the cursor is in dispatcher.deadMessages

	expiryChecked bool // the oldest message was checked for expiry, and nothing was delivered since
	ready         bool // in dispatcher.ready
	atHead        bool // in topicDispatch.waiters
	needsMark     bool // in dispatcher.needMarks

	backoff  backoff
	wakeAt   int64          // owned by wakeTimers; 0 if no timer is set
	delays   cursorDelays   // owned by delayScheduler
	reads    cursorReads    // owned by readAhead
	outcomes cursorOutcomes // owned by outcomeQueue
}

// noEnd is the end of a backlog that is not suspended.
const noEnd = uint64(math.MaxUint64)

// topicDispatch is the dispatch state of a topic.
type topicDispatch struct {
	links int // attached to the topic's subscriptions

	// waiters are the cursors that have credit and have dispatched everything. A new message wakes only these.
	waiters []*cursor
	minMark uint64 // the lowest high-water mark among waiters

	statusDirty bool // in statusNotifier.dirty
}

// hasLinks reports whether any subscription of the topic has a link, in which case its payloads are worth caching.
func (t *topic) hasLinks() bool { return t.dispatch.links > 0 }

// payloadID returns the rpc.Deliver.PayloadID for payload, which is a part of m. It is 0 if no other subscription can
// share the payload, which spares both nodes the cost of caching it.
func (c *cursor) payloadID(m *message, payload []byte) uint64 {
	own := 1
	if c.group != nil {
		own = c.group.links
	}
	if len(payload) == 0 || !m.shared && c.topic.dispatch.links <= own {
		return 0
	}
	return m.seq
}

// maxInFlight returns how many unsettled deliveries the subscription may have.
func (c *cursor) maxInFlight() int { return maxInFlight(c.limits) }

// maxTracked bounds the deliveries plus the settled ranges above the floor. Each oversized or unselected message may add one of
// either, so that it does not block the messages behind it.
func (c *cursor) maxTracked() int {
	passed := min(len(c.oversized), maxOversized)
	if c.group != nil {
		passed += min(len(c.group.unselected), maxUnselected)
	}
	return 2 * (c.maxInFlight() + passed)
}

// hasReceiver reports whether some link may be able to take a message.
func (c *cursor) hasReceiver() bool {
	if c.group != nil {
		return len(c.group.ready)+len(c.group.skipped) > 0
	}
	return c.link != nil && c.link.state == linkAttached
}

// nextLink returns the link that gets the next message, or nil.
func (c *cursor) nextLink() *link {
	if c.group != nil {
		return c.group.first()
	}
	return c.link
}

// capacity returns how many more messages can be dispatched now.
func (c *cursor) capacity() uint64 {
	if c.group != nil {
		return uint64(max(c.maxInFlight()-c.deliveries.count(stageSent), 0))
	}
	return c.link.creditLimit - min(c.link.sent, c.link.creditLimit)
}

// linkOf returns the link that a delivery was sent on, or nil if that link has ended.
func (c *cursor) linkOf(dl *delivery) *link {
	if c.group == nil {
		return c.link
	}
	if m := c.group.members[dl.member]; m != nil {
		return m.link
	}
	return nil
}

// handedOut returns the highest seq that this leader or an earlier one may have dispatched. It is at least 1, because a
// high-water mark of 0 in a command means "unchanged".
func (c *cursor) handedOut() uint64 { return max(c.maybeSeen, c.maxSent, 1) }

// The remaining methods are the interface for the other components. Those that accept a nil cursor treat it as a
// subscription that has had no link in this epoch.

// eachDelivery calls fn for each delivery in order. fn must not modify the delivery. c may be nil.
func (c *cursor) eachDelivery(fn func(*delivery)) {
	if c != nil {
		c.deliveries.each(fn)
	}
}

// findDelivery returns the delivery of seq, or nil. The caller must not modify it. c may be nil.
func (c *cursor) findDelivery(seq uint64) *delivery {
	if c == nil {
		return nil
	}
	return c.deliveries.find(seq)
}

// moving returns the number of messages that are being moved. c may be nil.
func (c *cursor) moving() int {
	if c == nil {
		return 0
	}
	return c.deliveries.count(stageMoving)
}

// hasExclusiveLink reports whether the cursor has a link and is not shared. c may be nil.
func (c *cursor) hasExclusiveLink() bool { return c != nil && c.link != nil }

// awaitsHolders reports whether the cursor is shared and some router has not yet reported what it holds.
func (c *cursor) awaitsHolders() bool { return c.group != nil && !c.reconciled }

// settledAhead records that messages up to seq may be settled before dispatch reaches them. c may be nil.
func (c *cursor) settledAhead(seq uint64) {
	if c != nil {
		c.maySettle = max(c.maySettle, seq)
	}
}

// markExpiryChecked makes the next delivery schedule a new expiry check, since the oldest message then changes. c may
// be nil.
func (c *cursor) markExpiryChecked() {
	if c != nil {
		c.expiryChecked = true
	}
}

// beginMove withholds the message x from dispatch while it is moved for the given reason.
func (c *cursor) beginMove(x shard.Range, reason outcome) {
	c.settledAhead(x.From)
	switch dl := c.deliveries.find(x.From); {
	case dl == nil:
		c.deliveries.add(delivery{seq: x.From, before: x.Before, after: x.After, stage: stageMoving, outcome: reason})
	case dl.stage != stageMoving:
		dl.outcome = reason
		if reason != outcomeRequeued {
			c.release(dl)
		}
		c.deliveries.setStage(dl, stageMoving)
	}
}

// markMoved records that a message in stageMoving is stored at its destination.
func (c *cursor) markMoved(dl *delivery) { dl.moved = true }

// generation returns the number of seeks that dispatch has followed. The state machine may be one ahead.
func (c *cursor) generation() uint64 { return c.seeks }
