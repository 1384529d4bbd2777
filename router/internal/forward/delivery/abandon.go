package delivery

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

// The values of Abandonment.
const (
	NotAbandoned Abandonment = iota
	SettledEarly
	Canceled
)

// AbandonmentOf classifies the state with which a sender has settled a delivery.
func AbandonmentOf(state amqp.DeliveryState) Abandonment {
	switch state.(type) {
	case amqp.Released, amqp.Modified, amqp.Rejected:
		return Canceled
	}
	return SettledEarly
}

// sentCopy is an unsettled copy on a receiver's link.
type sentCopy struct {
	to   Receiver
	link *endpoint.Sender
	ref  endpoint.SendRef
}

// sentCopies lists the copies that this router settles if the message is taken elsewhere, or if the sender settles it.
type sentCopies struct {
	list  []sentCopy
	first [1]sentCopy // backs list, so that a single copy needs no allocation
}

// Track records an unsettled copy that this router may have to settle before its receiver does. If that is due already, Track
// settles the copy and returns false. mayReturn is set for an anycast copy at another router.
func (d *Delivery) Track(to Receiver, link *endpoint.Sender, ref endpoint.SendRef, mayReturn bool, b *endpoint.Batch) (unsettled bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	takenElsewhere := d.OnEnqueue && d.Taken()
	abandoned := !d.OnEnqueue && d.outcome.abandoned.Load() != NotAbandoned
	switch {
	case takenElsewhere, abandoned && !mayReturn:
		return !link.Forget(ref, nil, b)
	case !d.OnEnqueue && d.source.settled:
		return true // neither can happen
	case d.copies.list == nil:
		d.copies.list = d.copies.first[:0]
	}
	d.copies.list = append(d.copies.list, sentCopy{to, link, ref})
	return true
}

// Abandon records that the sender has settled d, which returns its credit, and settles the copies. The caller holds no lock.
func (d *Delivery) Abandon(how Abandonment, b *endpoint.Batch) {
	d.mu.Lock()
	d.outcome.abandoned.Store(how)
	if how == Canceled {
		d.outcome.merge(Released, nil)
	}
	d.advanceAndUnlock(b)
	d.RevokeIfAbandoned(b)
}

// RevokeIfAbandoned settles the copies of an abandoned delivery. The caller holds no lock.
func (d *Delivery) RevokeIfAbandoned(b *endpoint.Batch) {
	how := d.outcome.abandoned.Load()
	if how == NotAbandoned {
		return
	}
	d.mu.Lock()
	copies := slices.Clone(d.copies.list)
	onEnqueue := d.OnEnqueue
	balancer := d.balancer
	d.mu.Unlock()

	var state amqp.DeliveryState
	switch {
	case onEnqueue:
		return // the copies are independent of the sender
	case how == Canceled:
		state = amqp.Released{}
	case balancer != nil && balancer.IsTentative(d):
		return // the other router may still send the copy back, so it stays unsettled until it is placed
	}
	for _, c := range copies {
		// If the receiver's outcome came first, that finishes the copy.
		if c.link.Forget(c.ref, state, b) {
			c.to.Revoked(b)
			d.FinishCopy(c.to, amqp.Released{}, b)
		}
	}
}

// Index holds the deliveries of an incoming link that its sender may still settle. A delivery leaves it with its last result.
// The zero value is empty. Its lock is taken after Delivery.mu.
type Index struct {
	mu  sync.Mutex
	all map[endpoint.DeliveryRef]*Delivery
}

// Add adds d, unless it is settled or has had its last result.
func (x *Index) Add(d *Delivery) {
	if d.source.settled {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.source.origin == nil {
		return
	}
	d.source.index = x
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.all == nil {
		x.all = map[endpoint.DeliveryRef]*Delivery{}
	}
	x.all[d.source.ref] = d
}

// remove does nothing if x is nil.
func (x *Index) remove(ref endpoint.DeliveryRef) {
	if x != nil {
		x.mu.Lock()
		delete(x.all, ref)
		x.mu.Unlock()
	}
}

// Find returns a delivery, or nil.
func (x *Index) Find(ref endpoint.DeliveryRef) *Delivery {
	x.mu.Lock()
	defer x.mu.Unlock()
	d := x.all[ref]
	if d != nil {
		d.Pin() // another goroutine may finish it while the caller uses it
	}
	return d
}

// Len returns the number of deliveries.
func (x *Index) Len() int {
	x.mu.Lock()
	defer x.mu.Unlock()
	return len(x.all)
}
