package leader

import (
	"errors"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// checkLinks handles pb.CheckLinksRequest, with which the meta group asks whether subscriptions are in use, before it removes the
// unused ones.
//
// An attach that is already on its way must not succeed between this check and the removal. Meta gives each attach an increasing
// number, called its generation, and sends a cutoff for these numbers in LinkCheck.Fence. If the subscription is unused, the
// leader stores the fence, and from then on refuses every attach whose generation is at most the fence. The checks run after the
// batch's attaches, so a concurrent attach is either seen or refused.
func (c *control) checkLinks(req *pb.CheckLinksRequest, reply replyFunc) {
	var failure error
	response := new(pb.CheckLinksResponse)
	pending := len(req.Checks) + 1 // +1 for the final call of done, which also answers a request without checks
	done := func() {
		switch pending--; {
		case pending > 0:
		case failure != nil:
			reply(nil, failure)
		default:
			reply(response, nil)
		}
	}
	for _, check := range req.Checks {
		c.operations = append(c.operations, &operation{
			sub: check.Sub,
			collect: func(b *batch.Batch, cur *shard.Cursor) bool {
				if c.links.inUse(b, cur, check.RouterLost) {
					response.InUse = append(response.InUse, check.Sub)
					return false
				}
				if check.Fence <= cur.Status.Fence {
					return false
				}
				status := b.EditStatus(cur)
				status.Fence = max(status.Fence, check.Fence)
				return true
			},
			respond: func(*shard.Cursor) { done() },
			fail: func(err error) {
				// A subscription without a cursor has no link, so "not found" is not a failure.
				if e, ok := errors.AsType[*rpc.Error](err); !ok || e.Condition != string(amqp.ErrCondNotFound) {
					failure = err
				}
				done()
			},
		})
	}
	done()
}

// inUse reports whether a subscription has a link, or has a holder that may be about to reattach a link. A holder is a router
// that may have unsettled deliveries of the subscription. routerLost means that the holder of an exclusive subscription has lost
// its lease, and so will not reattach.
func (lm *linkManager) inUse(b *batch.Batch, cur *shard.Cursor, routerLost bool) bool {
	c := lm.dispatcher.find(cur.Sub)
	if cur.Shared {
		if len(cur.Holders) > 0 {
			// The replicated state lists routers that may hold deliveries, but those routers may be dead. holderTracker notices a
			// dead holder only if the leader has the cursor in memory, so load the cursor.
			c = lm.openCursor(cur.Sub)
		}
		return c != nil && c.sharedInUse()
	}
	switch {
	case slices.ContainsFunc(b.Cmd.Attach, func(a *shard.Attach) bool { return a.Sub == cur.Sub }):
		// A link is attaching in this very batch.
		return true
	case c.exclusiveLink() != nil:
		l := c.exclusiveLink()
		// An implicit link does not count as a use: the client's link has already ended at the router, and the leader keeps a
		// stand-in only to commit the last outcomes or the detach.
		return !l.implicit && l.state != linkDetaching
	}
	// This leader knows of no link, but the holder may have had a link before it lost its connection (session) to the shard's
	// leader. The holder may still reattach that link if it has not connected to this leader yet, or has not finished reattaching
	// (pb.ReattachDone). A holder with a different Incarnation has restarted, and so has no link to reattach.
	return !routerLost && slices.ContainsFunc(cur.Holders, func(h shard.Holder) bool {
		s := lm.holders.sessions.Find(h.Router)
		return s == nil || (s.Incarnation == h.Incarnation && !s.Reattached)
	})
}

// sharedInUse reports whether a shared subscription has a link that is attached or attaching, or has a holder that has not yet
// told this leader which deliveries it holds, and so may still reattach its links.
func (c *cursor) sharedInUse() bool {
	for _, h := range c.holders {
		if !h.reconciled || h.loading > 0 {
			return true
		}
	}
	for _, m := range c.members {
		if m.link != nil && m.link.state != linkDetaching {
			return true
		}
	}
	return false
}
