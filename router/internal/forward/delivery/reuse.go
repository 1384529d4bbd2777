package delivery

import "sync"

// A Delivery is several times larger than a small message, so allocating one for each would be most of a busy router's garbage.
// It is therefore reused, but only if its message has passed through without waiting anywhere:
//
//   - A new delivery is pinned by the goroutine that has read the message. That goroutine unpins it only if it has made the
//     copies itself, and the message is not stored.
//   - Each unsettled copy pins the delivery until its final outcome.
//   - Any other use pins it permanently: a second reference to the content, a stream, a balancer, or a lookup in an Index.
//
// A delivery that stays pinned is left to the garbage collector, so error paths need not unpin it.

var deliveryPool = sync.Pool{New: func() any { return new(Delivery) }}

// Pin keeps d from being reused until a matching Unpin, if there is one. d must be pinned already.
func (d *Delivery) Pin() { d.pins.Add(1) }

// Unpin ends the caller's use of d.
func (d *Delivery) Unpin() {
	// The creator's pin is not counted.
	if d.pins.Add(-1) >= 0 {
		return
	}
	// No lock is needed after the last pin.
	if finished := d.refs.count == 0 && d.outcome.pending == 0 && d.source.origin == nil; finished {
		*d = Delivery{}
		deliveryPool.Put(d)
	}
}
