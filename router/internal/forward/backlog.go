package forward

import (
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/usermem"
)

// Messages that wait for the consumers of an anycast address (G15).
//
// They are never dropped, and credit does not bound their bytes. Once memory is crowded, each further one therefore holds
// back its link until a consumer takes it. A stalled address then leaves memory for the other traffic of its publishers'
// users. A message from an edge is charged to its own user while it waits, so that the edge's other users do not pay.

// Waiting is what a message holds while it is in the backlog of a Balancer.
type Waiting struct {
	d         *Delivery
	publisher *Publisher // nil if the message no longer refers to one
	payer     *usermem.User
	holdsBack bool
}

func (d *Delivery) waiting() Waiting {
	d.mu.Lock()
	defer d.mu.Unlock()
	w := Waiting{d: d, publisher: d.source.publisher()}
	switch p := w.publisher; {
	case p == nil:
	case p.edge != nil:
		w.payer = p.fwd.memory.Of(p.fwd.Budget.For(d.envelope.user))
	default:
		w.payer = p.memory
	}
	return w
}

// MayWait reports whether there is memory for d in a backlog. If not, the caller must call RejectForMemory.
func (d *Delivery) MayWait() bool {
	w := d.waiting()
	// Each link of an edge has messages on their way when it is held back. Stopping those would stop all its users.
	sharesConnection := w.publisher != nil && w.publisher.edge != nil && w.payer.User() != ""
	return !sharesConnection || !(w.payer.IsFull() || w.publisher.memory.IsFull())
}

// RejectForMemory ends an assigned delivery that may not wait.
func (d *Delivery) RejectForMemory(b *endpoint.Batch) {
	d.done(rejected, errNoMemory, b)
	d.Distributed(b)
}

// Wait charges a message that enters a backlog. The caller must keep a reference to the bytes until it has called End.
func (d *Delivery) Wait() Waiting {
	w := d.waiting()
	if w.publisher == nil {
		return w
	}
	w.publisher.kept.Add(1)
	w.payer.Charge(bufferedOverhead)
	w.payer.Hold(d.content.Buffer())
	w.holdsBack = w.payer.Crowded()
	if w.holdsBack {
		w.publisher.link.HoldBack(true)
	}
	return w
}

// End undoes Delivery.Wait.
func (w Waiting) End() {
	if w.publisher == nil {
		return
	}
	if w.holdsBack {
		w.publisher.link.HoldBack(false)
	}
	w.payer.Unhold(w.d.content.Buffer())
	w.payer.Release(bufferedOverhead)
	w.publisher.kept.Add(-1)
}
