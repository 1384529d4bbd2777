package forward

import "github.com/posthouse/posthouse/router/account"

// Messages that outlive their publisher (G15).
//
// A Delivery refers to its publisher, and so keeps a link, a session and a connection in memory. Those can be thousands of
// times larger than the message, and a receiver decides how long the Delivery exists. So:
//
//   - A delivery drops these references as soon as it has nothing more to report.
//   - Until all its deliveries have done so, a departed publisher stays charged to its user.
//
// Tick polls the departed publishers. Counting each publisher's deliveries instead would slow down every message.

// departedOverhead estimates the bytes of a Publisher with its route.
const departedOverhead = 3 << 10

// dropSourceLocked drops the references to d's link that are no longer needed. See also source.dropRef.
func (d *Delivery) dropSourceLocked() {
	// The stream refers to the link. It is needed only while it arrives or a copy may still read it.
	if s := d.stream; s != nil && d.refs.count == 0 && !s.arriving {
		s.in = nil
	}
	finished := d.outcome.reported && d.outcome.routed && !d.outcome.storing && !d.pacing.on.Load()
	// This applies to the message of a client or an edge. A copy that came through an Inbound keeps its origin.
	if finished && d.source.publisher() != nil {
		d.source.origin = noOrigin{}
		d.pacing.pacer = nil
	}
}

// depart ends the charges for a link that is gone, or leaves that to sweepDeparted.
func (p *Publisher) depart() {
	if !p.isReferenced() {
		p.link.Unpin()
		return
	}
	p.link.Conn().Account().Charge(account.ConnectionMemory, departedOverhead)
	p.fwd.departed.Add(p)
}

func (f *Forwarder) sweepDeparted() {
	for _, p := range f.departed.List() {
		if !p.isReferenced() {
			f.departed.Remove(p)
			p.link.Conn().Account().Release(account.ConnectionMemory, departedOverhead)
			p.link.Unpin()
		}
	}
}

// isReferenced reports whether a delivery that may last for long refers to a departed publisher.
func (p *Publisher) isReferenced() bool {
	p.mu.Lock()
	// After this, an anonymous link has only the routes with outstanding messages.
	p.forgetRoutesLocked()
	blocked := len(p.relay) > 0 || (p.route != nil && !p.route.idleLocked())
	p.mu.Unlock()
	return blocked || p.kept.Load() > 0 || p.pacer.paced() > 0 || !p.open.isEmpty()
}
