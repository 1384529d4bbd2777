package ingest

import (
	"cmp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
)

// If two clusters forward a pattern to each other, an arriving message also matches the reverse backlog: the subscription that
// forwards to the cluster that the message came from. In that backlog, the message is an echo. The echo would take room from
// other messages, and would cross the uplink only to be skipped by the bridge (the component that runs forwarding rules). The
// command that stores the message therefore also drops it from the reverse backlog (limiter.TargetedMessage).

type subscriptionName struct{ owner, name string }

// offerEcho builds t.byName, which echoesIn needs, and sets t.hasTargeted if p is an echo in some subscription of t.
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
