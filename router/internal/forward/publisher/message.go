package publisher

import (
	"bytes"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
)

// message is a published message: a Delivery plus the state that only the Publisher needs. The Delivery reports the outcome by
// calling message.Settle. If the message was passed to Store.Publish, the store reports its result by calling message.Done. The
// Delivery can outlive the message, because copies may still be in flight after the sender has been answered.
//
// The connection's reader goroutine fills in the fields. The message may then have to wait for admission, the store's decision
// whether to store, only deliver, or reject the message. During that wait, Publisher.mu guards the fields. After admission, they
// belong to the goroutine that makes the copies for the receivers. doc.go defines the other terms, such as route and anonymous
// link.
type message struct {
	*delivery.Delivery
	publisher *Publisher
	// read numbers the socket read that brought the message. Messages from the same read can share one admission; see
	// route.isAdmitted.
	read     uint64
	released atomic.Bool // set by the first of the two calls of message.release
	route    *route      // nil until the address is known and permitted

	// refusedAddress is the address to log if an anonymous link's message is refused before it has a route.
	refusedAddress string

	// How the sender is answered.
	ref endpoint.DeliveryRef
	// posting is the message's transaction, or nil. Once the transaction has taken the message, Posting.add clears posting and
	// sets posted. The sender has then been sent a presumptive outcome: an "accepted" that applies only if the commit succeeds.
	posting      *Posting
	tag          []byte // the delivery tag of a presettled message on an anonymous link; see Publisher.newMessage
	arrived      int64  // the value of Manager.ticks on arrival
	settleSecond bool   // the link uses receiver settle mode second
	posted       bool   // a transaction holds the message; see posting

	// What the sender has stated about the message.
	user     string // the publishing user, even if connected to an edge
	client   selector.ClientHash
	key      *store.DedupKey // may be nil
	origin   *model.Origin   // nil unless another cluster forwards the message
	delay    amqp.Delay
	expects  store.AddressType // the type of address that the sender expects; message.admitted may change it
	resent   bool              // resent by an edge, so direct subscribers may already have a copy
	noCreate bool              // the user may not auto-create a queue

	// What the route has decided.
	wait store.OutageWait
	plan copyPlan
	// atUplink is set at an edge while the message counts toward its user's bytes in flight to the interior router
	// (uplinkWindow).
	atUplink       bool
	storedInParts  bool // large, and so stored as a head and a tail (route.storeLarge)
	storedByCommit bool // passed to the store by the transaction's commit
	// reusable means that the reader goroutine has itself distributed the message, or passed it to the store in one piece, without
	// a wait for admission. message.endRead may then recycle the message. Only the reader goroutine uses the field.
	reusable bool
	// exclude is the edge that sent the message, if that edge serves its own subscribers and so needs no copy. Otherwise exclude
	// is nil.
	exclude *neighbor.Link
	// noQuorum is set if the message was let through to live subscribers while the store had no quorum. If no subscriber gets a
	// copy after all, the message is rejected with this error.
	noQuorum  *amqp.Error
	blockedAt time.Time // when the wait for admission began
}

var messagePool = sync.Pool{New: func() any { return new(message) }}

func (p *Publisher) newMessage(in *endpoint.Delivery) *message {
	m := messagePool.Get().(*message)
	m.Delivery = delivery.New(m, in)
	m.publisher = p
	m.read = in.Read
	m.ref = in.Ref
	m.settleSecond = in.SettleSecond
	m.arrived = p.manager.ticks.Load()
	m.Conn = p.conn
	m.User = p.access.userID
	m.user = p.access.permissions.User
	m.client = p.client
	m.expects = p.expects
	m.noCreate = p.access.noCreate
	// A presettled message has no outcome that could carry an error. If its address is invalid, the anonymous link is detached
	// with an error that names the delivery tag, so keep the tag (reportRoutingError).
	if p.relay != nil && in.Settled {
		m.tag = bytes.Clone(in.Tag)
	}
	return m
}

// endRead is called when the reader goroutine has finished with m. It records the delivery in Publisher.open, so that the
// delivery can be found if the sender settles before getting an outcome.
//
// Unless m is reusable, other goroutines may use m and the Delivery even after the outcome, so neither returns to its pool.
func (m *message) endRead() {
	d := m.Delivery
	m.publisher.open.Add(d)
	if m.reusable {
		m.release()
		d.Unpin()
	}
}

// release returns m to the pool on the second call. The two callers, in either order, are message.endRead and message.Settle.
// Each skips its call if other code may still use m, and m is then left to the garbage collector.
func (m *message) release() {
	if m.released.Swap(true) {
		*m = message{}
		messagePool.Put(m)
	}
}

// isRecent reports whether the message is too young for the sender to have timed out waiting for the outcome. The threshold is 1
// to 1.5 seconds, because age is measured in half-second ticks.
func (m *message) isRecent() bool {
	const recentTicks = 3
	return m.publisher.manager.ticks.Load()-m.arrived < recentTicks
}

// toQueue reports whether the publisher expects a queue or, after admission, whether the message goes to a queue.
func (m *message) toQueue() bool { return m.expects == store.QueueType }

// admitted records the address type that admission has found, which replaces the sender's expectation in message.toQueue. queue
// is true if the message goes to a queue.
func (m *message) admitted(queue bool) {
	m.ToQueue = queue
	if queue {
		m.expects = store.QueueType
	} else if m.toQueue() { // The sender expected a queue, but the address became balanced or closest while the message waited.
		m.expects = store.AnyType
	}
}

// rejectMalformed rejects a message that cannot be decoded. The link stays attached.
func (m *message) rejectMalformed(err error, b *endpoint.Batch) {
	m.Refuse(delivery.Rejected, delivery.ErrMalformed(err), b)
}

// skipPacingIfStored is called just before m goes to the store, and turns off pacing for m. Pacing withholds the publisher's
// credit until a subscriber has taken the message, but the publisher of a stored message should not wait for non-durable
// subscribers.
//
// An edge router keeps pacing, because its "store" is only the uplink to an interior router, which may not store the message. A
// stream (a message that is still arriving) is never paced anyway.
func (m *message) skipPacingIfStored() {
	if m.publisher.manager.uplink == nil && !m.IsStream() {
		m.SkipPacing()
	}
}

// Done implements store.Receipt.
func (m *message) Done(result store.Result) {
	switch result.Kind {
	case store.Rejected:
		m.publisher.outage.noteLackOfQuorum(result.Err)
	case store.Unknown:
		m.publisher.manager.metrics.unknown.Inc()
	}
	if m.copiesAwaitStore() {
		m.route.distributeAfter(m, result)
	}
	if m.storedInParts {
		m.FinishStore(result)
		m.route.largeDone(m)
		return
	}
	m.leaveUplinkWindow()
	d := m.Delivery // FinishStore may return m to its pool
	d.Release()
	d.FinishStore(result)
	d.Unpin() // ends the pin that route.send took with Retain
}
