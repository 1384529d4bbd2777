package forward

import (
	"sync"
	"sync/atomic"
)

// Reuse of deliveries.
//
// A Delivery is several times larger than a small message, so allocating one for each would be most of a busy router's garbage.
// It is therefore reused, but only if its message has passed through without waiting anywhere:
//
//   - A new delivery is pinned by the goroutine that has read the message. That goroutine unpins it only if it has made the
//     copies itself, and the message is not stored.
//   - Each unsettled copy pins the delivery until its final outcome.
//   - Any other use pins it permanently: a second reference to the content, a balancer, a transaction, or a lookup in
//     openDeliveries.
//
// A delivery that stays pinned is left to the garbage collector, so error paths need not unpin it.

var unusedDeliveries = sync.Pool{New: func() any { return new(Delivery) }}

// pins counts the users of a Delivery. The zero value has one pin, which belongs to the creator.
type pins struct {
	others atomic.Int32 // the number of pins minus 1
	// passedThrough is set if the reader has made the copies itself. Only the reader uses it.
	passedThrough bool
}

// pin keeps d from being reused until a matching unpin, if there is one. d must be pinned already.
func (d *Delivery) pin() { d.pins.others.Add(1) }

// unpin ends the caller's use of d.
func (d *Delivery) unpin() {
	if d.pins.others.Add(-1) >= 0 {
		return
	}
	// No lock is needed after the last pin. While a delivery is indexed, its link's reader could still find it.
	finished := d.refs.count == 0 && d.outcome.pending == 0 && d.outcome.reported
	indexed := !d.source.settled && !d.unindexed
	if finished && !indexed {
		*d = Delivery{}
		unusedDeliveries.Put(d)
	}
}

// endRead ends the reader's use of d, and indexes d for as long as its sender may settle it.
func (d *Delivery) endRead(open *openDeliveries) {
	open.add(d)
	// Streams and flush markers are registered in places that do not pin them.
	registered := d.stream != nil || d.envelope.marker
	if d.pins.passedThrough && !registered {
		d.unpin()
	}
}
