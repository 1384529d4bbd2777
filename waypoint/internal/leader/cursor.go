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

// cursor is the leader's record of a subscription. It is created when the first link of the epoch attaches, or when a
// message has to be moved. Its core decides what is sent; the other fields connect the core to links, reads and batches.
type cursor struct {
	payer  string // the user that is charged for it
	sub    uint64
	name   string
	feed   *feed
	shared bool

	boundQueue string // see shard.Cursor
	forwards   bool   // its last link belongs to a forwarding rule

	core    *dispatch.Cursor // use dispatcher.coreOf for an event that depends on the time
	backlog cursorBacklog    // what the core asks

	// Copies of the applied state.
	limits        model.Limits
	status        shard.SubscriptionStatus
	gen           uint64       // the newest link generation
	holder        shard.Holder // the router that has that generation
	end           uint64       // the last seq of the backlog while the subscription is suspended; otherwise noEnd
	highWaterMark uint64       // messages up to this seq may be dispatched
	seeks         uint64       // the generation
	replayEnd     uint64       // the last seq that was stored before the latest seek

	members map[memberKey]*member     // an exclusive cursor has at most one
	links   int                       // the members that have a link
	holders map[peer.RouterID]*holder // nil unless it is shared

	maybeSeen   uint64     // messages up to this seq may have been sent before the core began
	maybeSeenAt int64      // but no delayed message with a later delivery time
	startMarks  startMarks // and none beyond these
	maxSent     uint64     // the highest seq sent in this epoch

	// Dispatch stops while any of these is set.
	interruptThrough uint64 // the next batch interrupts deliveries up to this seq
	fenced           bool   // the command in flight removes a holder, or seeks
	evicting         bool   // the command in flight drops messages that dispatch could send

	pendingDisposals int  // its messages in dispatcher.dead
	dropping         bool // the command in flight drops any of its messages

	waitsFor        dispatch.Reason // why it last stopped; valid unless it is ready
	ready           bool            // in dispatcher.ready
	active          bool            // in dispatcher.active
	atHead          bool            // in feedDispatch.waiters
	expiryChecked   bool            // the oldest message was checked for expiry, and nothing was delivered since
	warnedOversized bool

	gaps     dispatch.GapReports
	wakeAt   int64          // owned by wakeTimers; 0 if no timer is set
	mark     cursorMark     // owned by markWriter
	charge   budget.Charge  // owned by DispatchBudget
	reads    cursorReads    // owned by readAhead
	outcomes cursorOutcomes // owned by outcomeQueue
	report   statusReport   // owned by statusNotifier
}

// noEnd is the end of a backlog that is not suspended.
const noEnd = uint64(math.MaxUint64)

// memberKey identifies a link across sessions. The routers of a shared subscription number their own links, so they need
// no agreement on generations.
type memberKey struct {
	peer.RouterID
	gen uint64
}

// member is a client's link to a subscription. Unlike a link, it outlives the session with the client's router.
type member struct {
	memberKey
	consumer *dispatch.Consumer
	selector *selector.Selector // of a queue's consumer; may be nil
	holder   *holder            // nil if the cursor is exclusive
	link     *link              // nil while its router has no session
	acks     []rpc.DeliveryID
}

// memberOf returns the member of a consumer, or nil if there is no consumer or it has left.
func memberOf(x *dispatch.Consumer) *member {
	if x == nil {
		return nil
	}
	m, _ := x.Data.(*member)
	return m
}

// linkOf returns the link that has a message, or nil.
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

// hasSubscriber reports whether a client has a link to the subscription. c may be nil.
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

// out yields the entries of the messages that are out, in no particular order. c may be nil.
func (c *cursor) out(yield func(*dispatch.Entry) bool) {
	if c != nil {
		c.core.Out(yield)
	}
}

// maxDispatchedSeq returns the highest seq that this leader or an earlier one may have dispatched. It is at least 1, because a
// high-water mark of 0 in a command means "unchanged".
func (c *cursor) maxDispatchedSeq() uint64 { return max(c.maybeSeen, c.maxSent, 1) }

// payloadID returns the rpc.Deliver.PayloadID for payload, which is a part of m. It is 0 if no other subscription can
// share the payload, which spares both nodes the cost of caching it.
func (c *cursor) payloadID(m *message.Message, payload []byte) uint64 {
	mayBeShared := m.Shared || c.feed.dispatch.links > c.links
	if len(payload) == 0 || !mayBeShared {
		return 0
	}
	return m.Seq
}

// feedDispatch is the dispatch state of a topic.
type feedDispatch struct {
	links int // attached to the topic's subscriptions

	// waiters are the cursors that have credit and have scanned everything. A new message wakes only these.
	waiters []*cursor
	minMark uint64 // the lowest high-water mark among waiters

	statusDirty bool // in statusNotifier.dirty
}

// HasLinks reports whether any subscription of the topic has a link, in which case its payloads are worth caching.
func (t *feed) HasLinks() bool { return t.dispatch.links > 0 }
