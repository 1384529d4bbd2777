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

// message is a Delivery plus the state that only the Publisher needs. A message is the delivery.Origin of the Delivery and the
// store.Receipt of the publish, so it becomes unreachable once both have reported.
//
// The connection's reader goroutine fills in the fields. Publisher.mu guards a message that waits for admission. Afterward the
// distributor owns the message.
type message struct {
	*delivery.Delivery
	publisher *Publisher
	read      uint64      // endpoint.Delivery.Read
	released  atomic.Bool // see release
	route     *route      // nil until the address is known and permitted

	refusedAddress string // set if an anonymous link refuses the message before routing; see Refuse

	// How the sender is answered.
	ref          endpoint.DeliveryRef
	posting      *Posting // the transaction, until the sender has the presumptive outcome; may be nil
	tag          []byte   // kept only for a presettled message on an anonymous link
	arrived      int64    // in Manager.ticks
	settleSecond bool     // the link uses receiver settle mode second
	posted       bool     // a transaction has answered the sender

	// What the sender has stated about the message.
	user     string // the publishing user, even if connected to an edge
	client   selector.ClientHash
	key      *store.DedupKey // may be nil
	origin   *model.Origin   // nil unless another cluster forwards the message
	delay    amqp.Delay
	expects  store.AddressType // overwritten by message.admitted
	resent   bool              // resent by an edge, so direct subscribers may already have a copy
	noCreate bool              // the user may not auto-create a queue

	// What the route has decided.
	wait           store.OutageWait
	plan           copyPlan
	atUplink       bool           // counts against uplinkWindow
	storedInParts  bool           // see route.storeLarge
	storedByCommit bool           // passed to the store by the transaction's commit
	passedThrough  bool           // distributed by the reader, and not stored; only the reader uses this field
	exclude        *neighbor.Link // see table.Source
	noQuorum       *amqp.Error    // the rejection to send if no subscriber gets the message
	blockedAt      time.Time      // when the wait for admission began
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
	// If the message cannot be routed, the link's error must name its delivery tag (reportRoutingError).
	if p.relay != nil && in.Settled {
		m.tag = bytes.Clone(in.Tag)
	}
	return m
}

// endRead ends the reader goroutine's use of m. If m has not waited anywhere, both m and the Delivery can be reused.
func (m *message) endRead() {
	d := m.Delivery
	m.publisher.open.Add(d)
	if m.passedThrough {
		m.release()
		d.Unpin()
	}
}

// release is called once by the reader goroutine and once by Settle, each only if nothing else is known to use m. The second call
// returns m to the pool.
func (m *message) release() {
	if m.released.Swap(true) {
		*m = message{}
		messagePool.Put(m)
	}
}

// isRecent reports whether the message is too young for the sender to have timed out waiting for the outcome. The threshold is 1
// to 1.5 seconds, because age is measured in ticks.
func (m *message) isRecent() bool {
	const recentTicks = 3
	return m.publisher.manager.ticks.Load()-m.arrived < recentTicks
}

// toQueue reports whether the publisher expects a queue or, after admission, whether the message goes to a queue.
func (m *message) toQueue() bool { return m.expects == store.QueueType }

// admitted records whether the store has admitted the message to a queue.
func (m *message) admitted(queue bool) {
	m.ToQueue = queue
	if queue {
		m.expects = store.QueueType
	} else if m.toQueue() { // the address became balanced or closest while the message waited
		m.expects = store.AnyType
	}
}

// rejectMalformed rejects a message that cannot be decoded. The link stays attached.
func (m *message) rejectMalformed(err error, b *endpoint.Batch) {
	m.Refuse(delivery.Rejected, delivery.ErrMalformed(err), b)
}

// skipPacingIfStored keeps non-durable subscribers from pacing a message that is about to be stored, because a stored message
// counts as taken. An edge is the exception: an edge passes every message to its store, the uplink, and learns only from the
// result whether the message was taken.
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
	m.Release()
	m.FinishStore(result)
}
