package publisher

import "github.com/posthouse/posthouse/router/common/account"

// Messages that outlive their publisher (G15).
//
// A Delivery refers to its publisher, and so keeps a link, a session and a connection in memory. That state can be thousands of
// times larger than the message, and a receiver decides how long the Delivery exists. So:
//   - A delivery drops these references after reporting the final result.
//   - A publisher whose link is gone "lingers" while any delivery still refers to the publisher, and stays charged to the user.
//
// Manager.Tick polls the lingering publishers, because counting each publisher's deliveries would slow down every message.

// lingeringOverhead estimates the bytes of a Publisher with its route.
const lingeringOverhead = 3 << 10

// releaseOrLinger releases the memory charges of p's link, which is gone. If deliveries still refer to p, p lingers instead, and
// Manager.sweepLingering releases the charges later.
func (p *Publisher) releaseOrLinger() {
	if !p.isReferenced() {
		p.link.Unpin()
		return
	}
	p.link.Conn().Account().Charge(account.ConnectionMemory, lingeringOverhead)
	p.manager.lingering.Add(p)
}

func (mgr *Manager) sweepLingering() {
	for _, p := range mgr.lingering.List() {
		if !p.isReferenced() {
			mgr.lingering.Remove(p)
			p.link.Conn().Account().Release(account.ConnectionMemory, lingeringOverhead)
			p.link.Unpin()
		}
	}
}

// isReferenced reports whether a potentially long-lived delivery still refers to p, whose link is gone.
func (p *Publisher) isReferenced() bool {
	p.mu.Lock()
	// An anonymous link keeps a route in p.relay for each address that it has used. Drop the idle routes first, so that any route
	// that remains has outstanding messages.
	p.forgetRoutesLocked()
	blocked := len(p.relay) > 0 || (p.route != nil && !p.route.idleLocked())
	p.mu.Unlock()
	return blocked || p.retained.Load() > 0 || p.pacer.Paced() > 0 || p.open.Len() > 0
}
