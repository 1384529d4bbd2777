package clients

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
	"github.com/posthouse/posthouse/router/internal/forward/table"
)

// This file attaches receivers to queues. The store holds a queue's messages, and the receivers at all nodes compete for them.
// The store therefore serves these receivers like durable subscribers (durableLink). A non-durable receiver of a topic
// (consumer), in contrast, gets its messages directly from the router. When a policy turns a topic into a queue or the reverse,
// the existing receivers are detached, so that the clients attach again as the right kind of receiver.

// attachQueue attaches a receiver to the queue at its address. With the distribution-mode copy, the receiver browses the queue,
// and otherwise it consumes. direct is nil, unless the link is already attached as a topic receiver and is moving to the queue
// (see joinQueue). direct is then the link's old consumer.
func (h *clientConn) attachQueue(l *endpoint.Sender, remote *amqp.Attach, direct *consumer) *amqp.Error {
	// An anycast address (distribution balanced or closest) sends each message to one receiver. An edge router treats such an
	// address like a queue, but the address stores nothing, so refuse browsers and selectors.
	if h.server.uplink != nil && h.server.uplink.IsAnycast(remote.Source.Address) {
		if err := checkCompeting(remote.Source); err != nil {
			return err
		}
	}
	browse := remote.Source.DistributionMode == amqp.DistributionCopy
	if err := checkFilters(remote.Source, false); err != nil && !browse {
		return err
	}
	source, _, err := directSource(remote.Source)
	if err != nil {
		return err
	}
	d := h.newDurable(l, remote)
	if d.request.Browse = browse; browse {
		d.presettle = remote.SndSettleMode != amqp.SenderUnsettled // a browser's outcomes have no effect
	} else {
		source.DistributionMode = amqp.DistributionMove
	}
	d.queue = true
	d.direct = direct
	d.addsRouting = h.isRabbitMQ
	h.claimName(l)
	d.request.Queue = true
	d.request.Source = source
	d.claim = h.management.AddConsumer(source.Address)
	d.request.Claim = d.claim.ID()
	if h.server.uplink != nil && h.server.store.Distribution(source.Address) != store.Queue {
		// The queue was auto-created, which an edge does not track, so leave the link out of queueLinks. The interior router ends
		// the link when the queue is gone.
		d.subscribe()
		return nil
	}
	h.server.queueLinks.Add(d)
	d.subscribe()
	d.detachUnlessQueue() // the policy may have changed during the attach
	return nil
}

// joinBoundQueue subscribes again after the receiver's queue has been bound to an exchange for the first time. That first binding
// replaces the plain queue in the store with a new one, the bound queue. The client's link stays attached.
func (d *durableLink) joinBoundQueue() {
	d.mu.Lock()
	d.sub = nil
	d.hasMoved = d.hasMoved || d.attached
	d.attached = false
	d.mu.Unlock()
	d.subscribe()
}

func (d *durableLink) detachUnlessQueue() {
	if d.server.store.Distribution(d.request.Source.Address) != store.Queue {
		d.link.ForceDetach(amqp.Errorf(amqp.ErrCondDetachForced,
			"the policy of %q has changed: it is no longer a queue; attach again", d.request.Source.Address))
	}
}

// detachStaleLinks detaches the receivers of each address whose kind a new policy has changed. The kinds are topic, queue and
// waypoint address (an address routed through an external broker). isFirst is true if the policy is the first that the router has
// received from the cluster.
func (srv *Server) detachStaleLinks(isFirst bool) {
	for _, d := range srv.queueLinks.List() {
		d.detachUnlessQueue()
	}
	for _, a := range srv.fwd.Table.WithConsumers() {
		srv.detachIfWaypointChanged(a)
		switch {
		case srv.store.Distribution(a.Name) != store.Queue:
		case isFirst:
			// The address may have been a queue all along without this router knowing, so move the receivers to the queue instead
			// of detaching them.
			srv.QueueCreated(a.Name)
		default:
			srv.detachDirectReceivers(a)
		}
	}
}

// detachDirectReceivers detaches the non-durable receivers of an address that has become a queue. Edges are notified, and detach
// their own receivers.
func (srv *Server) detachDirectReceivers(a *table.Address) {
	targets := a.Targets()
	for _, edge := range targets.Edges {
		srv.edges.NotifyQueue(edge.Node, a.Name)
	}
	for _, s := range targets.Subscribers {
		s.Link.ForceDetach(amqp.Errorf(amqp.ErrCondDetachForced, "the policy of %q has changed: it is now a queue; attach again", a.Name))
	}
}

// QueueCreated moves the topic receivers of address to the queue that has been created there. Such receivers attached while the
// queue was being created, or at a router that the queue's creator could not reach.
func (srv *Server) QueueCreated(address string) {
	a := srv.fwd.Table.Find(address)
	if a == nil {
		return
	}
	targets := a.Targets()
	for _, edge := range targets.Edges {
		srv.edges.NotifyQueue(edge.Node, address)
	}
	for _, s := range targets.Subscribers {
		s.Link.Post(func() {
			if c, ok := s.Link.Data().(*consumer); ok {
				c.client.joinQueue(c)
			}
		})
	}
}

// joinQueue turns a topic receiver into a receiver of the queue at the same address. A link that could not have attached to a
// queue is detached with the reason. joinQueue runs on the connection's reader goroutine.
func (h *clientConn) joinQueue(c *consumer) {
	l := c.Link
	c.close()
	req, err := h.parseAttach(l)
	switch {
	case err != nil:
	case req.expects == store.TopicType:
		err = publisher.ErrNotTopic(req.address)
	case l.Pending():
		err = h.attachQueue(l, req.Attach, nil)
	case hasNoLocal(req.Source): // The attach response has promised no-local, which a queue does not honor.
		err = publisher.ErrNotTopic(req.address)
	default:
		err = h.attachQueue(l, req.Attach, c)
	}
	if err != nil {
		l.ForceDetach(err)
	}
}
