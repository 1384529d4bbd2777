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
//   - The goroutine that has read the message is its first holder. It lets go only if it has made the copies itself, and the store
//     has no part in the message.
//   - Each unsettled copy is a holder until its final outcome.
//   - Whatever else keeps the delivery is a holder that never lets go: a second reference to the content, a balancer, a
//     transaction, or a lookup in openDeliveries.
//
// A holder that does not let go only leaves the delivery to the garbage collector. So no error path has to count.

var unusedDeliveries = sync.Pool{New: func() any { return new(Delivery) }}

// holders counts those who may still use a Delivery. The zero value has one holder, its creator.
type holders struct {
	others atomic.Int32
	// passedThrough is set if the reader has made the copies itself. Only the reader uses it.
	passedThrough bool
}

// hold keeps d from being reused until a matching letGo, if there is one. d must have a holder.
func (d *Delivery) hold() { d.holders.others.Add(1) }

// letGo ends the caller's use of d.
func (d *Delivery) letGo() {
	if d.holders.others.Add(-1) >= 0 {
		return
	}
	// No lock is needed, because the last holder is alone. While a delivery is indexed, its link's reader could still find it.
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
	// Streams and flush markers are registered in places that do not count as holders.
	if d.holders.passedThrough && d.stream == nil && !d.envelope.marker {
		d.letGo()
	}
}
