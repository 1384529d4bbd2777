package ingest

import (
	"cmp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
)

// This file keeps a forwarded message from being queued for the cluster that it came from.
//
// Suppose that clusters A and B forward the same pattern to each other. A message that B receives from A also matches B's
// subscription that forwards to A. That subscription is called the reverse backlog, and the message is an echo there. The echo
// would take room from other messages, and would be delivered to the bridge (the component that runs forwarding rules) only to be
// skipped. The command that stores the message therefore also drops it from the reverse backlog (limiter.TargetedMessage).

type subscriptionName struct{ owner, name string }

// offerEcho checks whether p is an echo in any subscription of the feed t. If so, it sets t.hasTargeted, which says that some
// publish is not meant for all of the feed's subscriptions. offerEcho also builds t.byName, which echoesIn needs.
func (in *Ingest) offerEcho(p *publish, t *batchFeed) {
	if !p.isForwarded() || len(p.item.Origin.ReverseBacklogs) == 0 {
		return
	}
	if t.byName == nil {
		t.byName = make(map[subscriptionName]uint64, t.cursors)
		for _, sub := range in.cfg.Machine.Subscribers(t.ID) {
			if cur, ok := in.cfg.Machine.Cursor(sub); ok && !cur.Status.Removed {
				t.byName[subscriptionName{cur.Owner, cur.Name}] = sub
			}
		}
		in.work += work.Times(t.cursors, work.Record)
	}
	if len(p.echoesIn(t)) > 0 {
		t.hasTargeted = true
	}
}

// echoesIn returns the subscriptions of t in which p is an echo. The publisher supplies the names of the reverse backlogs, so
// only the publisher's own subscriptions count. Otherwise a publisher could hide messages from any subscriber (G13).
func (p *publish) echoesIn(t *batchFeed) (subs []uint64) {
	if !p.isForwarded() {
		return nil
	}
	// A bridge that publishes into its own cluster names no user. Its subscriptions belong to model.BridgeUser.
	owner := cmp.Or(p.item.User, model.BridgeUser)
	for _, name := range p.item.Origin.ReverseBacklogs {
		if sub, ok := t.byName[subscriptionName{owner, name}]; ok {
			subs = append(subs, sub)
		}
	}
	return subs
}
