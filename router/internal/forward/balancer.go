package forward

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// Balancer gives each message of an anycast address to one consumer. Package anycast implements it. Its methods may take
// the locks of send queues and deliveries, so callers hold neither.
type Balancer interface {
	// Distribution returns Closest or Balanced.
	Distribution() store.Distribution

	// Offer takes a message from a local publisher.
	Offer(d *Delivery, b *endpoint.Batch)
	// OfferRemote takes a message from another router, for a local consumer only.
	OfferRemote(node string, d *Delivery, b *endpoint.Batch)
	// Discard removes d if it still waits for a consumer.
	Discard(d *Delivery, b *endpoint.Batch)

	// IsLent reports whether d is at another router that may send it back.
	IsLent(d *Delivery) bool
	// Placed reports that a consumer at q's router has d.
	Placed(q *SendQueue, d *Delivery, b *endpoint.Batch)
	// TakeBack requeues d, which no consumer at q's router took. If it returns true, the caller must call Wake.
	TakeBack(q *SendQueue, d *Delivery) bool
	// Finished reports that q's copy of d has its outcome.
	Finished(q *SendQueue, d *Delivery, b *endpoint.Batch)
	// Wake dispatches the waiting messages.
	Wake()

	// ConsumerLeft precedes ConsumersChanged when a local consumer has left.
	ConsumerLeft(q *SendQueue)
	// ConsumersChanged reports that a consumer has come or left.
	ConsumersChanged()
	// Watch adds or removes a publisher whose credit depends on whether the address has consumers.
	Watch(p *Publisher, on bool)
	// Close releases the waiting messages because the distribution has changed.
	Close()
}

// Balancer returns the balancer of an anycast address, or nil.
func (a *Address) Balancer() Balancer {
	if x := a.balancerPtr.Load(); x != nil {
		return *x
	}
	return nil
}

func (a *Address) setBalancer(x Balancer) { a.balancerPtr.Store(&x) }

// HasConsumers reports whether a client, an edge or a reachable router consumes from an anycast address.
func (a *Address) HasConsumers() bool { return len(a.Targets().Queues) > 0 }

// Assign makes x responsible for the single copy of d.
func (d *Delivery) Assign(x Balancer) {
	d.routing.balancer = x
	d.AddPending()
}

// Undeliverable ends an assigned delivery that no consumer took. Its outcome is released.
func (d *Delivery) Undeliverable(b *endpoint.Batch) {
	d.done(released, nil, b)
	d.Distributed(b)
}

// ReportPlaced tells the router that sent d that a consumer has it. The received state is not an outcome (3.4.1), and a
// fast consumer's outcome may replace it.
func (d *Delivery) ReportPlaced(b *endpoint.Batch) {
	d.source.origin.(*Inbound).link.Settle(d.source.ref, amqp.Received{}, b)
}

// SendBack returns an assigned delivery to the router that sent it, because no local consumer takes it now.
func (d *Delivery) SendBack(b *endpoint.Batch) {
	d.done(noReceiver, nil, b)
	d.abort(noReceiver, nil, b)
}

// TrySend sends a copy of d if the link can take it now, and never buffers it. The caller must have added a pending
// part for the copy. unsettled reports that an outcome will follow.
func (q *SendQueue) TrySend(d *Delivery, b *endpoint.Batch) (sent, unsettled bool) {
	if q = q.queueFor(d); q == nil || !q.memory().MayHold(d.content.Buffer()) {
		return false, false
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed || q.Calls.Refuses(d.envelope.callPart) || (d.stream != nil && q.streamsStalledLocked()) {
		return false, false
	}
	before := q.unsettled
	sent = q.sendLocked(d, noPath, b)
	return sent, q.unsettled > before
}

// Capacity returns how many more copies a client can take now, up to limit.
func (q *SendQueue) Capacity(limit int) int {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed || q.Calls.RefusesAll() || q.tooManyUnsettledLocked() || (q.streams.stalled && q.streamsStalledLocked()) {
		return 0
	}
	return int(min(q.Link.Credit(), uint32(limit)))
}
