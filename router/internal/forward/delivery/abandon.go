package delivery

import (
	"slices"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// A sender abandons a delivery by settling it before the delivery has an outcome (AMQP 2.6.12).
//
// The router then returns the sender's credit, and notifies consumers by settling their copies (the outgoing deliveries of the
// message). There are two cases:
//   - Canceled: the sender timed out, so the message is also discarded if it still waits for a consumer, or for admission (the
//     store's permission to proceed). A message that is already stored is not affected. Nor is a topic message that was accepted
//     on enqueue, that is, as soon as a copy was queued for a subscriber.
//   - SettledEarly: the sender settled right after sending because it wants no outcome, so the message continues as if it were
//     presettled.
//
// A message counts as canceled if the sender states an outcome other than accepted, or if the message is older than 1 to 1.5
// seconds (the caller measures the age in half-second ticks). For example, settling without an outcome after 10 ms lets the
// message continue, but doing so after 5 s cancels the message.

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

// sentCopies lists the copies that this router may have to settle before their receivers do. That happens if the sender abandons
// the delivery, or if the message is accepted on enqueue and some other subscriber takes (receives) it first; see pacing.go.
type sentCopies struct {
	list  []sentCopy
	first [1]sentCopy // backs list, so that a single copy needs no allocation
}

// Track records an unsettled copy that this router may have to settle before the receiver does. If a subscriber elsewhere has
// already taken the message, or the sender has abandoned it, Track settles the copy at once and returns false.
//
// mayReturn marks the copy of an anycast message (one for a balanced or closest address) that goes to another router. That router
// may send the copy back for lack of a consumer, so Track leaves the copy unsettled even if d is abandoned.
func (d *Delivery) Track(to Receiver, link *endpoint.Sender, ref endpoint.SendRef, mayReturn bool, b *endpoint.Batch) (unsettled bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	takenElsewhere := d.OnEnqueue && d.Taken()
	abandoned := !d.OnEnqueue && d.outcome.abandoned.Load() != NotAbandoned
	switch {
	case takenElsewhere, abandoned && !mayReturn:
		return !link.Forget(ref, nil, b)
	case !d.OnEnqueue && d.source.settled:
		// The copy need not be recorded. A presettled message cannot be abandoned, and only a message that is accepted on enqueue
		// can be taken elsewhere.
		return true
	case d.copies.list == nil:
		d.copies.list = d.copies.first[:0]
	}
	d.copies.list = append(d.copies.list, sentCopy{to, link, ref})
	return true
}

// Abandon records that the sender has settled d, returns the sender's credit, and settles the copies. The caller holds no lock.
func (d *Delivery) Abandon(how Abandonment, b *endpoint.Batch) {
	d.mu.Lock()
	d.outcome.abandoned.Store(how)
	if how == Canceled {
		d.outcome.merge(Released, nil)
	}
	d.advanceAndUnlock(b)
	d.RevokeIfAbandoned(b)
}

// IsAbandoned reports whether the sender has settled the message without waiting for the outcome.
func (d *Delivery) IsAbandoned() bool { return d.outcome.abandoned.Load() != NotAbandoned }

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
		return // The message is accepted on enqueue, so its copies are delivered whatever the sender does.
	case how == Canceled:
		state = amqp.Released{}
	case balancer != nil && balancer.IsTentative(d):
		// The copy is at another router, which may still send it back. Leave the copy unsettled for now: RevokeIfAbandoned is
		// called again when that router reports that a consumer has the copy.
		return
	}
	for _, c := range copies {
		// Forget settles the copy, and returns false if the receiver has settled it first. In that case the handler of the
		// receiver's outcome calls FinishCopy.
		if c.link.Forget(c.ref, state, b) {
			c.to.Revoked(b)
			d.FinishCopy(c.to, amqp.Released{}, b)
		}
	}
}

// Index holds the deliveries of an incoming link that the sender may still settle, so that a settlement can be matched to its
// Delivery. A delivery is removed when its Origin (the sender) gets the final result. The zero value is empty. Lock Delivery.mu
// before Index.mu.
type Index struct {
	mu  sync.Mutex
	all map[endpoint.DeliveryRef]*Delivery
}

// Add adds d, unless d is settled or has already reported its final result.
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

// Find returns the delivery with the given ref, or nil. The result is pinned permanently, so the struct is never reused for
// another message (reuse.go).
func (x *Index) Find(ref endpoint.DeliveryRef) *Delivery {
	x.mu.Lock()
	defer x.mu.Unlock()
	d := x.all[ref]
	if d != nil {
		d.Pin() // another goroutine may finish d while the caller uses d
	}
	return d
}

// Len returns the number of deliveries.
func (x *Index) Len() int {
	x.mu.Lock()
	defer x.mu.Unlock()
	return len(x.all)
}
