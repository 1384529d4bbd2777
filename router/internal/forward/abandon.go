package forward

import (
	"slices"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Deliveries that their sender settles before they have an outcome (2.6.12).
//
// The router settles the copies that consumers hold, which notifies them, and returns the sender's credit. Senders do
// this for two reasons. A sender that timed out has canceled the message, so it is also discarded wherever it still
// waits. A sender that settles right after sending wants no outcome, so its message continues like a presettled one. A
// message counts as canceled if the sender states an outcome other than accepted, or if it is more than a second old.

// Abandonment says whether and why the sender has settled a delivery.
type Abandonment = uint32

const (
	NotAbandoned Abandonment = iota
	SettledEarly
	Canceled
)

// sentCopy is an unsettled copy on the link of a send queue.
type sentCopy struct {
	queue *SendQueue
	ref   endpoint.SendRef
}

// sentCopies lists the copies of a delivery that must be settled if pacing ends or the sender settles.
// Delivery.mu guards it.
type sentCopies struct {
	list  []sentCopy
	first [1]sentCopy // backs list, so that a single copy needs no allocation
}

func (s *sentCopies) add(c sentCopy) {
	if s.list == nil {
		s.list = s.first[:0]
	}
	s.list = append(s.list, c)
}

// openDeliveries indexes the deliveries of an incoming link that its sender may still settle.
type openDeliveries struct {
	mu  sync.Mutex
	all map[endpoint.DeliveryRef]*Delivery
}

// add indexes d, unless it was removed already. The two can happen in either order, since any goroutine may settle d.
func (o *openDeliveries) add(d *Delivery) {
	if d.source.settled {
		return
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if d.unindexed {
		return
	}
	if o.all == nil {
		o.all = map[endpoint.DeliveryRef]*Delivery{}
	}
	o.all[d.source.ref] = d
}

func (o *openDeliveries) remove(d *Delivery) {
	o.mu.Lock()
	defer o.mu.Unlock()
	d.unindexed = true
	delete(o.all, d.source.ref)
}

func (o *openDeliveries) find(ref endpoint.DeliveryRef) *Delivery {
	o.mu.Lock()
	defer o.mu.Unlock()
	d := o.all[ref]
	if d != nil {
		d.pin() // another goroutine may finish it while the caller uses it
	}
	return d
}

func (o *openDeliveries) isEmpty() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return len(o.all) == 0
}

// abandonmentOf classifies the state with which a sender has settled a delivery.
func abandonmentOf(state amqp.DeliveryState) Abandonment {
	switch state.(type) {
	case amqp.Released, amqp.Modified, amqp.Rejected:
		return Canceled
	}
	return SettledEarly
}

// abandon handles a delivery that the publisher has settled. It runs on the connection's reader goroutine.
func (p *Publisher) abandon(ref endpoint.DeliveryRef, state amqp.DeliveryState, b *endpoint.Batch) {
	d := p.open.find(ref)
	if d == nil {
		// The delivery already has its outcome, or it was aborted.
		return
	}
	how := abandonmentOf(state)
	// A client that settles an older message has timed out, which cancels it. There are two exceptions.
	// A streamed message may be settled by its last transfer, long after it began. An edge has classified it already.
	if d.stream == nil && p.edge == nil && !d.envelope.isRecent(p.fwd.ticks.Load()) {
		how = Canceled
	}
	d.mu.Lock()
	r, routed := d.source.origin.(*route)
	d.mu.Unlock()
	d.abandon(how, b)
	if !routed {
		return
	}
	if up := p.fwd.uplink; up != nil {
		// The interior router has the message too, and must settle the copies there.
		up.Abandon(r.address.Name, d.envelope.user, d, how)
	}
	if how != Canceled {
		return
	}
	// A canceled message is discarded wherever it still waits: for an anycast consumer, or for admission.
	if x := r.address.Balancer(); x != nil {
		x.Discard(d, b)
	}
	p.mu.Lock()
	i := slices.Index(r.blocked, d)
	if i >= 0 {
		r.blocked = slices.Delete(r.blocked, i, i+1)
	}
	p.mu.Unlock()
	if i >= 0 {
		d.abort(released, nil, b)
	}
}

// abandon settles d, which returns its sender's credit, and settles its copies. Copies of a message that is accepted on
// enqueue are independent of the sender and stay.
func (d *Delivery) abandon(how Abandonment, b *endpoint.Batch) {
	d.mu.Lock()
	d.outcome.abandon(how)
	onEnqueue := d.routing.onEnqueue
	d.advance(b)
	if !onEnqueue {
		d.revoke(b)
	}
}

// revoke settles the copies of an abandoned delivery. An anycast copy that another router may still send back is left
// alone until it is placed, unless the sender has canceled it.
func (d *Delivery) revoke(b *endpoint.Batch) {
	var state amqp.DeliveryState
	if d.outcome.abandoned.Load() == Canceled {
		state = amqp.Released{}
	}
	d.mu.Lock()
	copies := slices.Clone(d.copies.list)
	d.mu.Unlock()
	for _, c := range copies {
		o := c.queue
		if state == nil && d.routing.balancer != nil && d.routing.balancer.IsLent(d) {
			continue
		}
		if !o.forget(c.ref, state, b) {
			// The receiver's outcome came first, and SendQueue.Outcome finishes the copy.
			continue
		}
		d.done(released, nil, b)
		o.Flush(b) // the copy may have counted against maxUnsettled
		if d.routing.balancer != nil {
			d.routing.balancer.Finished(o.main(), d, b)
		}
	}
}

// track records a copy that may have to be settled later. It returns false if the copy must be settled now.
func (d *Delivery) track(c sentCopy) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	switch how := d.outcome.abandoned.Load(); {
	case d.routing.onEnqueue && d.pacing.taken.Load():
		// A subscriber has taken the message, so the answer to this copy no longer matters.
		return false
	case !d.routing.onEnqueue && how != NotAbandoned && (d.routing.balancer == nil || !c.queue.Remote()):
		// The sender has settled. Only an anycast copy at another router stays unsettled, because it may come back.
		return false
	}
	d.copies.add(c)
	return true
}

// forget settles a copy without waiting for its outcome. It returns false if the outcome has already arrived.
func (q *SendQueue) forget(ref endpoint.SendRef, state amqp.DeliveryState, b *endpoint.Batch) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if !q.Link.Forget(ref, state, b) {
		return false
	}
	if i := slices.IndexFunc(q.streams.all, func(c streamCopy) bool { return c.ref == ref }); i >= 0 {
		q.streams.all[i].unsettled = false
	}
	q.addUnsettledLocked(-1)
	return true
}
