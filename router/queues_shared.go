package router

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/table"
)

// Receivers of a queue. The store holds a queue's messages, and its receivers at all nodes compete for them. They are
// therefore served by the store like durable subscribers, and get no direct copies. When a policy turns a topic into a
// queue or the reverse, the existing receivers are detached, so that their clients attach again as the right kind.

// attachQueue joins a receiver to the queue at its address, or lets it browse the queue if its distribution-mode is copy.
// direct is the topic receiver that the link has been until now, or nil for a new link.
func (h *clientConn) attachQueue(l *endpoint.Sender, remote *amqp.Attach, direct *consumer) *amqp.Error {
	// An edge treats an anycast address like a queue, but it stores nothing that could be browsed or selected.
	if h.router.uplink != nil && h.router.uplink.IsAnycast(remote.Source.Address) {
		if err := checkCompeting(remote.Source); err != nil {
			return err
		}
	}
	browse := remote.Source.DistributionMode == amqp.DistributionCopy
	for _, f := range remote.Source.Filter {
		// Without its filter, a consumer would take messages that are meant for others.
		if !browse && !f.Is(amqp.FilterSelectorCode, amqp.FilterSelectorName) && !f.Is(amqp.FilterNoLocalCode, amqp.FilterNoLocalName) {
			return amqp.Errorf(amqp.ErrCondNotImplemented, "queue %q does not support the filter %q; use a selector", remote.Source.Address, f.Name)
		}
	}
	source, _, err := directSource(remote.Source)
	if err != nil {
		return err
	}
	d := h.newDurable(l, remote)
	if d.request.Browse = browse; browse {
		d.presettle = remote.SndSettleMode != amqp.SenderUnsettled // outcomes have no effect
	} else {
		source.DistributionMode = amqp.DistributionMove
	}
	d.queue = true
	d.direct = direct
	h.claimName(l)
	d.request.Queue = true
	d.request.Source = source
	if h.router.uplink != nil && h.router.store.Distribution(source.Address) != store.Queue {
		d.subscribe() // an edge does not track auto-created queues; the interior router ends the link when the queue is gone
		return nil
	}
	h.router.queueLinks.Add(d)
	d.subscribe()
	d.detachUnlessQueue() // the policy may have changed during the attach
	return nil
}

// detachUnlessQueue detaches a receiver whose address is no longer a queue.
func (d *durableLink) detachUnlessQueue() {
	if d.router.store.Distribution(d.request.Source.Address) != store.Queue {
		d.link.ForceDetach(amqp.Errorf(amqp.ErrCondDetachForced,
			"the policy of %q has changed: it is no longer a queue; attach again", d.request.Source.Address))
	}
}

// detachStaleLinks detaches the receivers whose address has changed between topic, queue and waypoint. isFirst says
// that the policy is the first from the cluster.
func (r *Router) detachStaleLinks(isFirst bool) {
	for _, d := range r.queueLinks.List() {
		d.detachUnlessQueue()
	}
	for _, a := range r.fwd.Table.WithConsumers() {
		r.detachIfWaypointChanged(a)
		switch {
		case r.store.Distribution(a.Name) != store.Queue:
		case isFirst:
			// The address may have been a queue all along, and only this router did not know.
			r.queueCreated(a.Name)
		default:
			r.endDirect(a)
		}
	}
}

// endDirect detaches the non-durable receivers of an address that has become a queue. An edge detaches its own.
func (r *Router) endDirect(a *table.Address) {
	targets := a.Targets()
	for _, edge := range targets.Edges {
		r.edges.NotifyQueue(edge.Node, a.Name)
	}
	for _, s := range targets.Subscribers {
		s.Link.ForceDetach(amqp.Errorf(amqp.ErrCondDetachForced, "the policy of %q has changed: it is now a queue; attach again", a.Name))
	}
}
