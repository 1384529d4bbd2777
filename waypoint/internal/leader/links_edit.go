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

// recheckGrants resets the session of each router that has a link to c but whose grant does not cover the new address of c (G13).
// The router then reconnects and reattaches all its links, as it does when its grant changes, and the leader refuses the link to
// c.
func (lm *linkManager) recheckGrants(c *cursor) {
	for _, m := range c.members {
		if l := m.link; l != nil && l.session.CheckAttach(c.sub) != nil {
			l.session.Reset("a subscription's new address is not granted to the router")
		}
	}
}
