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

// message is a published message, with what only its publisher needs to know about it. It is the delivery.Origin of its delivery
// and the store.Receipt of its publish, so it is unreachable once both have reported.
//
// The connection's reader fills it in. While it waits for admission, Publisher.mu guards it. Then it belongs to its distributor.
type message struct {
	*delivery.Delivery
	publisher *Publisher
	read      uint64      // endpoint.Delivery.Read
	released  atomic.Bool // see release
	route     *route      // nil until the address is known and permitted

	refusedAddress string // of a message that an anonymous link refuses before it has a route; see Refuse

	// How the sender is answered.
	ref          endpoint.DeliveryRef
	posting      *Posting // its transaction, until the sender has the presumptive outcome; may be nil
	tag          []byte   // kept only for a presettled message on an anonymous link
	arrived      int64    // in Manager.ticks
	settleSecond bool     // the link uses receiver settle mode second
	posted       bool     // a transaction has answered the sender

	// What the sender has said.
	user     string // also if it is connected to an edge
	client   selector.ClientHash
	key      *store.DedupKey // may be nil
	origin   *model.Origin   // nil unless another cluster forwards the message
	delay    amqp.Delay
	expects  store.AddressType // admitted replaces it
	resent   bool              // an edge has sent it before, so direct subscribers may already have it
	noCreate bool              // the user may not auto-create a queue

	// What the route has decided.
	wait           store.OutageWait
	plan           copyPlan
	atUplink       bool           // it counts against uplinkWindow
	storedInParts  bool           // see route.storeLarge
	storedByCommit bool           // its transaction gives it to the store
	passedThrough  bool           // the reader has distributed it, and the store does not get it; only the reader uses this
	exclude        *neighbor.Link // see table.Source
	noQuorum       *amqp.Error    // rejects the message if no subscriber gets it
	blockedAt      time.Time      // when it began to wait for admission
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

// endRead ends the reader's use of m. A message that has not waited anywhere is reused, like its delivery.
func (m *message) endRead() {
	d := m.Delivery
	m.publisher.open.Add(d)
	if m.passedThrough {
		m.release()
		d.Unpin()
	}
}

// release is called by the reader and by Settle, if they know of no other user of m. The second call frees m for reuse.
func (m *message) release() {
	if m.released.Swap(true) {
		*m = message{}
		messagePool.Put(m)
	}
}

// isRecent reports whether the message is less than 1.5 seconds old, so that its sender cannot have timed out waiting for the outcome.
func (m *message) isRecent() bool {
	const recentTicks = 3
	return m.publisher.manager.ticks.Load()-m.arrived < recentTicks
}

// toQueue reports whether the publisher expects a queue or, once the message is admitted, whether it goes to one.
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

// skipPacingIfStored keeps non-durable subscribers from pacing a message that is about to be stored: the store takes it. An edge
// passes every message to its store, the uplink, and learns from the result whether the message was taken.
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
