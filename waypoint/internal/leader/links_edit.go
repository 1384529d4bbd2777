package leader

import (
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
)

// editsApplied is called after the Raft command b has been applied. It updates the consumers' links of each subscription that b
// has turned from exclusive into shared, or rebound to another address or selector. The links stay attached and keep their
// deliveries (G16).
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

// recheckGrants ends the links whose router may not receive from the subscription's new address (G13). A router that is not a
// cluster member may serve only the addresses that its grant lists. To end a link, recheckGrants resets the router's session with
// this leader. The router then reattaches all its links, and the leader refuses the link that is no longer permitted.
func (lm *linkManager) recheckGrants(c *cursor) {
	for _, m := range c.members {
		if l := m.link; l != nil && l.session.CheckAttach(c.sub) != nil {
			l.session.Reset("a subscription's new address is not granted to the router")
		}
	}
}
