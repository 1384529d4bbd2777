package leader

import (
	"math"

	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/budget"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/peer"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// cursor is the leader's in-memory state for a subscription. A cursor is created ("opened") on demand, for example when the first
// link attaches to this leader, or when a message has to be dead-lettered. The cursor's core, a dispatch.Cursor, decides which
// consumer gets which message. The other fields connect the core to links, reads and batches.
//
// Below, a seq is a message's sequence number, and the command in flight is the Raft command that is proposed but not yet
// applied.
type cursor struct {
	payer  string // the user that is charged for the subscription
	sub    uint64
	name   string
	feed   *feed
	shared bool

	boundQueue string // for a queue that is bound to an exchange, the queue's own address; otherwise empty
	forwards   bool   // the most recent link belongs to a forwarding rule

	// Before passing the core an event that depends on the time, update the core's clock with dispatcher.coreOf.
	core    *dispatch.Cursor
	backlog cursorBacklog // answers the core's queries about the backlog

	// Copies of the subscription's replicated state (shard.Cursor).
	limits        model.Limits
	status        shard.SubscriptionStatus
	gen           uint64       // the generation of the newest link; on an exclusive cursor, a higher one takes over
	holder        shard.Holder // the router whose link has generation gen
	end           uint64       // the last seq of the backlog while the subscription is suspended; otherwise noEnd
	highWaterMark uint64       // the committed seq up to which messages may be sent
	seeks         uint64       // the number of seeks so far
	replayEnd     uint64       // the last seq that was stored before the latest seek

	members map[memberKey]*member     // the consumers; an exclusive cursor has at most one
	links   int                       // the number of members that have a link
	holders map[peer.RouterID]*holder // the routers that may have unsettled deliveries; nil unless shared

	// The next three fields tell which messages a consumer may already have seen, and so must be flagged as redelivered (see
	// cursorBacklog.History). Such a message was sent before the core started: by an earlier leader, or by this leader before a
	// seek. maybeSeen is the highest seq that may have been sent by then.
	maybeSeen   uint64
	maybeSeenAt int64      // a delayed message that is due after this time had not been sent by then
	startMarks  startMarks // a message above these high-water marks had not been sent by then
	maxSent     uint64     // the highest seq that this leader has sent

	// Dispatch stops while any of these three fields is set. markWriter explains interruptions.
	interruptThrough uint64 // the next batch interrupts (raises the delivery-count of) the messages up to this seq
	awaitsCommit     bool   // The command in flight seeks, or takes deliveries away from a link; see markWriter.stopUntilApplied.
	evicting         bool   // the command in flight drops messages that dispatch could send

	// While either of these two fields is set, sendLimit holds back the newest message, so that a delivery is left to carry the
	// report of the drops.
	pendingDisposals int  // the number of this cursor's messages that wait in dispatcher.disposals for a drop or move
	dropping         bool // the command in flight drops messages from this backlog

	waitsFor        dispatch.Reason // why dispatch last stopped; valid unless ready is set
	ready           bool            // queued to be served, in dispatcher.ready
	active          bool            // included in periodic work, in dispatcher.active
	atHead          bool            // waits for a new message, in feedDispatch.waiters
	expiryChecked   bool            // set by an expiry check; the next delivery clears it and calls ExpiryTracker.FrontMoved
	warnedOversized bool            // the leader has logged that a message exceeds a receiver's max-message-size

	gaps     dispatch.GapReports
	wakeAt   int64          // owned by wakeTimers; 0 if no timer is set
	mark     cursorMark     // owned by markWriter
	charge   budget.Charge  // owned by DispatchBudget
	reads    cursorReads    // owned by readAhead
	outcomes cursorOutcomes // owned by outcomeQueue
	report   statusReport   // owned by statusNotifier
}

// noEnd is the value of cursor.end unless the subscription is suspended, which means that it is full and takes no new messages.
const noEnd = uint64(math.MaxUint64)

// memberKey identifies a client's link, even after the client's router has reconnected to the leader. The key includes the
// router, so that the routers of a shared subscription can number their links independently.
type memberKey struct {
	peer.RouterID
	gen uint64
}

// member represents a client's link to a subscription. If the session (the connection between the leader and the client's router)
// is lost, the member remains, whereas a value of the type link belongs to one session.
type member struct {
	memberKey
	consumer *dispatch.Consumer
	selector *selector.Selector // the selector of a queue's consumer; may be nil
	holder   *holder            // nil if the cursor is exclusive
	link     *link              // nil while the router has no session
	acks     []rpc.DeliveryID   // the deliveries whose outcomes are committed, for the next OutcomeAck to the router
}

// memberOf returns the member of consumer x, or nil if x is nil or has left.
func memberOf(x *dispatch.Consumer) *member {
	if x == nil {
		return nil
	}
	m, _ := x.Data.(*member)
	return m
}

// linkOf returns the link on which e was delivered, or nil.
func linkOf(e *dispatch.Entry) *link {
	if m := memberOf(e.Consumer()); m != nil {
		return m.link
	}
	return nil
}

func deliveryID(e *dispatch.Entry) rpc.DeliveryID {
	return rpc.DeliveryID{Seq: e.Seq, Attempts: e.Attempts}
}

// soleMember returns the member of an exclusive cursor, or nil.
func (c *cursor) soleMember() *member {
	for _, m := range c.members {
		return m
	}
	return nil
}

// exclusiveLink returns the link of a cursor that is not shared, or nil. c may be nil.
func (c *cursor) exclusiveLink() *link {
	if c == nil || c.shared || c.links == 0 {
		return nil
	}
	return c.soleMember().link
}

// hasSubscriber reports whether a client has a link to the subscription. On an exclusive cursor, an implicit link does not count,
// because it only stands in for a link that has ended. c may be nil.
func (c *cursor) hasSubscriber() bool {
	if l := c.exclusiveLink(); l != nil {
		return !l.implicit
	}
	return c != nil && c.links > 0
}

// find returns the entry of a message, or nil. c may be nil.
func (c *cursor) find(seq uint64) *dispatch.Entry {
	if c == nil {
		return nil
	}
	return c.core.Find(seq)
}

// out yields the entries of the messages that are "out", in no particular order. A message is out if it is with a consumer, is
// locked by a transaction, or is withheld because it awaits a drop or a move. c may be nil.
func (c *cursor) out(yield func(*dispatch.Entry) bool) {
	if c != nil {
		c.core.Out(yield)
	}
}

// maxDispatchedSeq returns the highest seq that this leader or an earlier leader may have dispatched. The result is at least 1,
// because callers put it into a command as the new high-water mark, where 0 means "unchanged".
func (c *cursor) maxDispatchedSeq() uint64 { return max(c.maybeSeen, c.maxSent, 1) }

// payloadID returns the rpc.Deliver.PayloadID for the bytes of m that a delivery carries. The ID lets the leader and the router
// cache a payload that several subscriptions receive. That can happen if other feeds store m too, or if another subscription of
// c's feed has a link. Otherwise, or if payload is empty, the ID is 0, for no caching.
func (c *cursor) payloadID(m *message.Message, payload []byte) uint64 {
	mayBeShared := m.Shared || c.feed.dispatch.links > c.links
	if len(payload) == 0 || !mayBeShared {
		return 0
	}
	return m.Seq
}

// feedDispatch is the dispatch state of a feed, which is the log of stored messages that one or more cursors read.
type feedDispatch struct {
	links int // the number of links to the feed's subscriptions

	// waiters are the cursors that have credit and have reached the feed's head (its newest message). A new message wakes only
	// these cursors.
	waiters []*cursor
	minMark uint64 // the lowest high-water mark among waiters

	statusDirty bool // in statusNotifier.dirty
}

// HasLinks reports whether any subscription of the feed has a link, in which case the feed's payloads are worth caching.
func (t *feed) HasLinks() bool { return t.dispatch.links > 0 }
