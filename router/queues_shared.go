package router

import (
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/store"
)

// An address may be Shared: what is published to it the store keeps, and whoever receives from it, without asking for anything durable, competes for that with all others, at any node.
// So its receivers are the store's, as durable subscribers are, and nobody gets a direct copy but those who were there before the address's policy said so,
// and these are ended.

// attachQueue joins a receiver to the queue at its address. former is the topic receiver that the link has been until
// now, or nil for a new link.
func (h *clientConn) attachQueue(l *endpoint.Sender, remote *amqp.Attach, former *consumer) *amqp.Error {
	if err := checkCompeting(remote.Source); err != nil {
		return err
	}
	source, _, err := directSource(remote.Source)
	if err != nil {
		return err
	}
	source.DistributionMode = amqp.DistributionMove
	d := h.newDurable(l, remote)
	d.queue, d.former = true, former
	h.claimName(l)
	d.request.Queue, d.request.Source, d.request.Unsettled = true, source, nil
	if h.router.uplink != nil && h.router.store.Distribution(source.Address) != store.Queue {
		d.subscribe() // an edge does not track auto-created queues; the interior router ends the link when the queue is gone
		return nil
	}
	h.router.queueLinks.add(d)
	d.subscribe()
	if h.router.store.Distribution(source.Address) != store.Queue { // since it was asked
		h.router.queueLinks.end(d)
	}
	return nil
}

// queueLinkSet are the receivers on shared addresses.
type queueLinkSet struct {
	mu  sync.Mutex
	all map[*durableLink]struct{}
}

func (s *queueLinkSet) add(d *durableLink) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.all == nil {
		s.all = map[*durableLink]struct{}{}
	}
	s.all[d] = struct{}{}
}

func (s *queueLinkSet) remove(d *durableLink) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.all, d)
}

// end ends a receiver whose address is shared no more.
func (s *queueLinkSet) end(d *durableLink) {
	d.link.ForceDetach(amqp.Errorf(amqp.ErrCondDetachForced, "the policy of %q has changed: what is published to it is not kept any more for whoever comes; attach again", d.request.Source.Address))
}

// detachStaleLinks ends the links that receive in another way than the policies say now, so that they come again.
func (r *Router) detachStaleLinks() {
	r.queueLinks.mu.Lock()
	all := make([]*durableLink, 0, len(r.queueLinks.all))
	for d := range r.queueLinks.all {
		all = append(all, d)
	}
	r.queueLinks.mu.Unlock()
	for _, d := range all {
		if r.store.Distribution(d.request.Source.Address) != store.Queue {
			r.queueLinks.end(d)
		}
	}
	for _, a := range r.fwd.Table.WithConsumers() {
		if r.store.Distribution(a.Name) == store.Queue {
			for _, o := range a.Targets().Queues {
				r.endDirect(o, a.Name)
			}
		}
	}
}

// endDirect ends a client's receiver that gets copies of what is shared now.
func (r *Router) endDirect(o *forward.SendQueue, address string) {
	if o.Edge {
		r.edges.NotifyQueue(o.Node, address)
	} else if !o.Remote() {
		o.Link.ForceDetach(amqp.Errorf(amqp.ErrCondDetachForced, "the policy of %q has changed: what is published to it is kept, and goes to one receiver; attach again", address))
	}
}
