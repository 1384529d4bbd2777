package leader

import (
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
)

// editsApplied updates the links of the subscriptions that the batch has edited: turned from exclusive into shared, or rebound to
// another address or selector. The links stay attached and keep their deliveries (G16).
func (lm *linkManager) editsApplied(b *batch.Batch) {
	for _, sub := range b.Cmd.Share {
		c := lm.dispatcher.find(sub)
		cur, exists := lm.machine.Cursor(sub)
		if c == nil || c.shared || !exists {
			continue
		}
		c.shared = true
		lm.dispatcher.coreOf(c).Share()
		lm.holders.add(c, cur.Holders)
		lm.notifier.edited(c)
	}
	for _, op := range b.Cmd.Rebind {
		if c := lm.dispatcher.find(op.Sub); c != nil {
			lm.recheckGrants(c)
			lm.notifier.edited(c)
		}
	}
}

// recheckGrants ends the links whose router has no grant for the subscription's new address (G13). It does so by resetting the
// router's session. The router then reattaches all its links, and the leader refuses this one.
func (lm *linkManager) recheckGrants(c *cursor) {
	for _, m := range c.members {
		if l := m.link; l != nil && l.session.CheckAttach(c.sub) != nil {
			l.session.Reset("a subscription's new address is not granted to the router")
		}
	}
}
