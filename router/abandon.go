package router

import (
	"slices"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// Deliveries that their sender settles before it has an outcome (2.6.12).
//
// The router settles the copies that consumers hold, which notifies them, and returns the sender's credit. Senders do
// this for two reasons. One that timed out has given up, so its message is also discarded wherever it still waits. One
// that settles right after sending wants no outcome, so its message continues like a presettled one. A sender has given
// up if it states an outcome other than accepted, or if the message is more than a second old.

// abandonment says whether and why the sender has settled a delivery.
type abandonment = uint32

const (
	notAbandoned abandonment = iota
	settledEarly
	givenUp
)

// sentCopy is an unsettled copy on an outlet's link.
type sentCopy struct {
	outlet *outlet
	ref    endpoint.SendRef
}

// openDeliveries indexes the deliveries of an incoming link that its sender may still settle.
type openDeliveries struct {
	mu  sync.Mutex
	all map[endpoint.DeliveryRef]*delivery
}

// add indexes d, unless it was removed already. Both happen in either order, since any goroutine may answer d.
func (o *openDeliveries) add(d *delivery) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if d.settled || d.unindexed {
		return
	}
	if o.all == nil {
		o.all = map[endpoint.DeliveryRef]*delivery{}
	}
	o.all[d.ref] = d
}

func (o *openDeliveries) remove(d *delivery) {
	o.mu.Lock()
	defer o.mu.Unlock()
	d.unindexed = true
	delete(o.all, d.ref)
}

func (o *openDeliveries) find(ref endpoint.DeliveryRef) *delivery {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.all[ref]
}

// abandonmentOf classifies the state with which a sender has settled a delivery.
func abandonmentOf(state amqp.DeliveryState) abandonment {
	switch state.(type) {
	case amqp.Released, amqp.Modified, amqp.Rejected:
		return givenUp
	}
	return settledEarly
}

// abandon handles a delivery that the publisher has settled. It runs on the connection's reader goroutine.
func (p *publisher) abandon(ref endpoint.DeliveryRef, state amqp.DeliveryState, b *endpoint.Batch) {
	d := p.open.find(ref)
	if d == nil {
		return
	}
	how := abandonmentOf(state)
	// A streamed message may be settled by its last transfer, long after it began. An edge has classified it already.
	if d.stream == nil && p.edge == nil && p.router.ticks.Load()-d.arrived >= activeTicks {
		how = givenUp
	}
	d.abandon(how, b)
	r, routed := d.from.(*route)
	if !routed {
		return
	}
	if up := p.router.uplink; up != nil {
		up.abandon(r.address.name, d, how)
	}
	if how != givenUp {
		return
	}
	if x := r.address.any.Load(); x != nil {
		x.discard(d, b)
	}
	p.mu.Lock()
	i := slices.Index(r.held, d)
	if i >= 0 {
		r.held = slices.Delete(r.held, i, i+1)
	}
	p.mu.Unlock()
	if i >= 0 {
		d.refuse(released, nil, b)
	}
}

// senderSettled handles a copy that the sending node has settled.
func (in *directIn) senderSettled(ref endpoint.DeliveryRef, state amqp.DeliveryState, b *endpoint.Batch) {
	switch d := in.open.find(ref); {
	case d == nil:
	case d.onEnqueue:
		d.take(b)
	default:
		d.abandon(abandonmentOf(state), b)
	}
}

// abandon answers d, which returns its sender's credit, and settles its copies. Copies of a message that is accepted on
// enqueue are independent of the sender and stay.
func (d *delivery) abandon(how abandonment, b *endpoint.Batch) {
	d.mu.Lock()
	d.abandoned.Store(how)
	if how == givenUp {
		d.noteLocked(released, nil)
	}
	onEnqueue := d.onEnqueue
	d.advance(b)
	if !onEnqueue {
		d.revoke(b)
	}
}

// revoke settles the copies of an abandoned delivery. An anycast copy that another node may still send back is left
// alone until it is placed, unless the sender has given up.
func (d *delivery) revoke(b *endpoint.Batch) {
	var state amqp.DeliveryState
	if d.abandoned.Load() == givenUp {
		state = amqp.Released{}
	}
	d.mu.Lock()
	copies := slices.Clone(d.copies)
	d.mu.Unlock()
	for _, c := range copies {
		o := c.outlet
		if state == nil && d.any != nil && d.any.isLent(d) {
			continue
		}
		if !o.forget(c.ref, state, b) {
			continue
		}
		d.done(released, nil, b)
		o.credit(b) // the copy may have counted against maxUnsettled
		if d.any != nil {
			d.any.finished(o.main(), d, b)
		}
	}
}

// track records a copy that may have to be settled later. It returns false if the copy must be settled now.
func (d *delivery) track(c sentCopy) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	switch how := d.abandoned.Load(); {
	case d.onEnqueue && d.pacing.taken.Load():
		return false
	case !d.onEnqueue && how != notAbandoned && (d.any == nil || !c.outlet.remote()):
		return false
	}
	if d.copies == nil {
		d.copies = d.firstCopy[:0]
	}
	d.copies = append(d.copies, c)
	return true
}

// forget settles a copy without waiting for its outcome. It returns false if the outcome has already arrived.
func (o *outlet) forget(ref endpoint.SendRef, state amqp.DeliveryState, b *endpoint.Batch) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	if !o.sender.Forget(ref, state, b) {
		return false
	}
	if i := slices.IndexFunc(o.streams.all, func(c streamCopy) bool { return c.ref == ref }); i >= 0 {
		o.streams.all[i].waits = false
	}
	o.unsettled--
	return true
}

// isLent reports whether d's copy is at another node that may send it back.
func (x *anycast) isLent(d *delivery) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return d.lent
}

// discard removes d from the messages that wait for a consumer.
func (x *anycast) discard(d *delivery, b *endpoint.Batch) {
	x.mu.Lock()
	q := &x.waiting
	i := slices.IndexFunc(q.list[q.head:], func(w waitingCopy) bool { return w.d == d })
	if i >= 0 {
		copy(q.list[q.head+1:], q.list[q.head:q.head+i])
		q.pop()
	}
	x.mu.Unlock()
	if i >= 0 {
		d.done(released, nil, b)
		d.distributed(b)
	}
}

// abandon passes on to the interior router that the publisher of d has settled it.
func (u *uplink) abandon(address string, d *delivery, how abandonment) {
	u.mu.Lock()
	w := u.addresses[address]
	u.mu.Unlock()
	if w == nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	for i := w.head; i < len(w.all); i++ {
		if p := w.all[i]; p.Receipt == store.Receipt(d) && !p.answered {
			p.abandoned = how
			if sent := w.link != nil && i < w.next; sent || how == givenUp {
				if !sent || w.forgetLocked(p) {
					w.answerLocked([]*upPublish{p}, store.Result{Kind: store.Unmatched})
				}
			}
			return
		}
	}
}

// forgetLocked settles an abandoned message on the link to the interior router.
func (w *upward) forgetLocked(p *upPublish) bool {
	var state amqp.DeliveryState
	if p.abandoned == givenUp {
		state = amqp.Released{}
	}
	return w.link.Forget(p.ref, state, nil)
}
