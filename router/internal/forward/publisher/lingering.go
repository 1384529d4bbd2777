package publisher

import "github.com/posthouse/posthouse/router/common/account"

// Messages that outlive their publisher (G15).
//
// A Delivery refers to its publisher, and so keeps a link, a session and a connection in memory. Those can be thousands of
// times larger than the message, and a receiver decides how long the Delivery exists. So:
//
//   - A delivery drops these references as soon as it has nothing more to report.
//   - Until all its deliveries have done so, a departed publisher stays charged to its user.
//
// Tick polls the departed publishers. Counting each publisher's deliveries instead would slow down every message.

// lingeringOverhead estimates the bytes of a Publisher with its route.
const lingeringOverhead = 3 << 10

// releaseOrLinger ends the charges for a link that is gone, or leaves that to sweepLingering.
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

// isReferenced reports whether a delivery that may last for long refers to a departed publisher.
func (p *Publisher) isReferenced() bool {
	p.mu.Lock()
	// After this, an anonymous link has only the routes with outstanding messages.
	p.forgetRoutesLocked()
	blocked := len(p.relay) > 0 || (p.route != nil && !p.route.idleLocked())
	p.mu.Unlock()
	return blocked || p.retained.Load() > 0 || p.pacer.Paced() > 0 || p.open.Len() > 0
}
