package delivery

import "sync"

// A Delivery is several times larger than a small message, so allocating a Delivery for each message would produce most of a busy
// router's garbage. Deliveries are therefore pooled, but only if the message passed through without waiting anywhere.
//
// Pins are a reference count, and the last Unpin returns the Delivery to the pool if the delivery has finished:
//   - The goroutine that read the message holds the first pin. That goroutine unpins only if it has itself passed the message to
//     the receivers, or in one piece to the store.
//   - The store pins the delivery until its result.
//   - Each unsettled copy (the message as sent to one receiver) pins the delivery until the copy's final outcome.
//   - Any other use pins the delivery permanently: any other Retain, forwarding the message as a stream, assigning it to a Balancer, or
//     Index.Find.
//
// A delivery that stays pinned is left to the garbage collector, so error paths need not call Unpin.

var deliveryPool = sync.Pool{New: func() any { return new(Delivery) }}

// Pin keeps d from being reused until a matching Unpin, which is optional. d must be pinned already.
func (d *Delivery) Pin() { d.pins.Add(1) }

// Unpin ends the caller's use of d.
func (d *Delivery) Unpin() {
	// d.pins starts at 0 and does not count the first pin, so the last Unpin makes the count negative.
	if d.pins.Add(-1) >= 0 {
		return
	}
	// This was the last pin, so no other goroutine uses d, and the fields can be read without d.mu.
	if finished := d.refs.count == 0 && d.outcome.pending == 0 && d.source.origin == nil; finished {
		*d = Delivery{}
		deliveryPool.Put(d)
	}
}
