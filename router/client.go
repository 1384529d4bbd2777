package router

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/edgeserver"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// clientConn handles a connection of a client. What a link is for is told by its data: a *publisher, a *consumer or
// a *durable.
type clientConn struct {
	endpoint.BaseHandler
	router       *Router
	links        map[endpoint.Link]struct{} // that have a place; a handler serves one connection
	named        map[linkName]endpoint.Link // non-durable links
	container    wire.Digest
	contactEpoch uint64           // nodes.silences before the client was told where else it may go
	entry        *connectionEntry // for operators; nil before Opened, and if there was no place
	edge         *edgeserver.Conn // whose clients these are; nil: this node's own
}

// Opened notes the connection, which is a client's now, if there is a place for it.
func (h *clientConn) Opened(c *endpoint.Conn, open *amqp.Open) {
	if h.edge == nil && !h.router.admitClient(c.NetConn()) { // an edge stands for many, whom nobody's flood is to cut off
		h.router.metrics.refused.WithLabelValues(refusedConnections).Inc()
		c.Close(h.router.errTooManyConnections())
		return
	}
	if open.Properties["product"] == "QpidJMS" {
		// When a flow reopens the session window, Qpid JMS may leave the last frame of a message unflushed until its
		// next heartbeat (AmqpProvider.pumpToProtonTransport). Any finite window can close in the middle of a message.
		c.UnlimitWindows()
	}
	h.router.metrics.connections.Inc()
	if h.edge == nil {
		h.container = forward.ContainerOf(c)
		h.router.peers.ClientConnected(h.container)
	}
	h.entry = h.router.connections.add(c)
}

// Closed forgets it.
func (h *clientConn) Closed(c *endpoint.Conn, err error) {
	if h.entry == nil {
		return
	}
	if l, ok := c.Data().(*detachedSubs); ok {
		l.parentEnded(store.ConnectionClose)
	}
	h.router.metrics.connections.Dec()
	h.router.connections.remove(h.entry)
	if h.edge == nil {
		h.router.peers.ClientDisconnected(h.container)
		h.router.limits.connections.release()
	}
}

// Attached decides what a link is for.
func (h *clientConn) Attached(l endpoint.Link) {
	if h.entry == nil { // it came right behind the open of a connection that has no place
		l.Refuse(h.router.errTooManyConnections())
		return
	}
	if !h.router.limits.links.tryAcquire() {
		h.router.metrics.refused.WithLabelValues(refusedLinks).Inc()
		l.Refuse(amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "node %s has %d links of clients, and takes no more (amqp.max-node-links)", h.router.cfg.Node, h.router.cfg.MaxLinks))
		return
	}
	h.links[l] = struct{}{}
	if err := h.attach(l); err != nil {
		l.Refuse(err)
	}
}

func (h *clientConn) attachPublisher(l *endpoint.Receiver, remote attachRequest) *amqp.Error {
	switch {
	case remote.Coordinator != nil:
		return amqp.Errorf(amqp.ErrCondNotImplemented, "transactions are not supported")
	case remote.OtherTarget != nil:
		return amqp.Errorf(amqp.ErrCondNotImplemented, "targets of this type are not supported")
	case remote.Target == nil:
		return amqp.Errorf(amqp.ErrCondInvalidField, "the link has no target: name the address to publish to")
	}
	target := directTarget(remote.Target)
	producer, err := h.router.fwd.ProducerID(l, target)
	if err != nil {
		return err
	}
	if target.Dynamic {
		var err *amqp.Error
		if target.Address, target.DynamicNodeProperties, err = h.router.fwd.Temporaries.Create(l, target.Address, remote.Target.DynamicNodeProperties, remote.Target.Capabilities); err != nil {
			return err
		}
	} else if target.Address != "" {
		if err := forward.CheckPublishable(target.Address); err != nil {
			return err
		}
		if err := h.attachAddress(l, target.Address); err != nil {
			return err
		}
	}
	opts := forward.PublisherOptions{
		Address: target.Address, Expects: remote.expects, Producer: producer, Container: h.container, ContactEpoch: h.contactEpoch,
	}
	if h.edge != nil {
		opts.Edge = h.edge
	}
	p := h.router.fwd.NewPublisher(l, opts)
	l.SetData(p)
	answer := l.AttachResponse()
	if !target.Dynamic {
		target.Address = answer.Target.Address // echo the client's spelling
	}
	answer.Target, answer.Properties = target, p.ProducerProperties()
	if opts.Address == "" {
		answer.OfferedCapabilities = intersect(remote.DesiredCapabilities, capabilityRelay)
	}
	h.claimName(l)
	answer.Unsettled = p.Start()
	if !l.Accept(answer, uint32(h.router.cfg.LinkCredit)) {
		p.Close(endpoint.Detached{Lost: h.edge == nil})
		l.SetData(nil)
	}
	return nil
}

// attachAddress looks for the node that a link's terminus names.
func (h *clientConn) attachAddress(l endpoint.Link, address string) *amqp.Error {
	if err := forward.CheckAddress(address); err != nil {
		return err
	}
	if !h.router.fwd.Temporaries.Attach(address, l) {
		return forward.ErrTemporaryDeleted(address)
	}
	return nil
}

// attachSubscriber attaches a receiver. queue reports that the address is known to be Shared.
func (h *clientConn) attachSubscriber(l *endpoint.Sender, req attachRequest, queue bool) *amqp.Error {
	remote := req.Attach
	switch {
	case remote.OtherSource != nil:
		return amqp.Errorf(amqp.ErrCondNotImplemented, "sources of this type are not supported")
	case remote.Source == nil:
		h.newDurable(l, remote).subscribe() // look a subscription up, by the name of the link
		return nil
	case isDurable(remote) && (remote.Source.Dynamic || forward.TemporaryOwner(remote.Source.Address) != ""):
		return amqp.Errorf(amqp.ErrCondNotAllowed, "nothing is kept of a temporary address: subscribe to it without durability")
	case isDurable(remote):
		if err := forward.CheckAddress(remote.Source.Address); err != nil {
			return err
		}
		if h.router.store.Distribution(remote.Source.Address).Anycast() {
			return amqp.Errorf(amqp.ErrCondNotAllowed, "each message to %q goes to one consumer, by the address's policy (distribution): nothing of it is kept", remote.Source.Address)
		}
		h.newDurable(l, remote).subscribe()
		return nil
	case queue:
		return h.attachQueue(l, remote, nil)
	case req.address != "" && forward.TemporaryOwner(req.address) == "" && h.router.store.Distribution(req.address).Anycast():
		if err := checkCompeting(remote.Source); err != nil {
			return err
		}
	}
	source, selects, err := directSource(remote.Source)
	if err != nil {
		return err
	}
	if source.Dynamic {
		if source.Address, source.DynamicNodeProperties, err = h.router.fwd.Temporaries.Create(l, source.Address, remote.Source.DynamicNodeProperties, remote.Source.Capabilities); err != nil {
			return err
		}
	} else if err := h.attachAddress(l, source.Address); err != nil {
		return err
	}
	c := &consumer{SendQueue: h.router.fwd.NewClientQueue(l, source, selects), address: source.Address, client: h}
	l.SetData(c)
	h.claimName(l)
	c.entry = h.router.fwd.Table.AddConsumer(c.address, c.SendQueue)
	h.router.peers.Sync()
	// An edge must ask whether the address is a queue. The consumer is registered meanwhile and buffers its copies, so
	// that it misses nothing that its client publishes right behind the attach.
	if req.expects == store.AnyType && !c.entry.IsTemporary() && h.router.store.ResolveQueue(c.address, false,
		func(queue bool, _ *amqp.Error) { l.Post(func() { h.acceptConsumer(c, source, queue) }) }) {
		return nil
	}
	h.acceptConsumer(c, source, false)
	return nil
}

// acceptConsumer answers the attach of a receiver that is registered for direct messages.
func (h *clientConn) acceptConsumer(c *consumer, source *amqp.Source, queue bool) {
	l := c.Link
	if l.Data() != c {
		return // it has joined a queue meanwhile
	}
	if queue || !c.entry.IsTemporary() && h.router.store.Distribution(c.address) == store.Queue {
		h.joinQueue(c)
		return
	}
	answer := l.AttachResponse()
	if !source.Dynamic {
		source.Address = answer.Source.Address // echo the client's spelling
	}
	answer.Source = source
	if c.entry.Balancer() != nil {
		source.DistributionMode = amqp.DistributionMove
	}
	if !l.Accept(answer) {
		h.router.fwd.Table.RemoveConsumer(c.address, c.SendQueue)
		h.router.fwd.Temporaries.Detach(c.address, l)
		c.Close(l.Conn().Batch())
		l.SetData(nil)
		return
	}
	c.Attached(l.Conn().Batch())
	h.Credit(l) // a flow that came behind the attach was too early for us
}

// isDurable tells whether the link asks for a subscription that outlives it. Clients say it in two ways, of which
// either counts: an expiry policy of never, or a durable terminus with a timeout; and by the name of one.
// A source with the capability "queue" asks to compete for the queue's messages, however durable it says it is.
func isDurable(a *amqp.Attach) bool {
	if _, named := a.Properties[wire.PropSubscription]; named {
		return true
	}
	s := a.Source
	outlivesLink := s.ExpiryPolicy == amqp.ExpireNever || s.Durable != amqp.DurabilityNone && s.Timeout > 0
	return outlivesLink && !slices.Contains(s.Capabilities, capabilityQueue)
}

// directSource is the source that a link really has that outlives nothing (2.6.3: the sending end says what is in
// force): each receiver gets a copy of what it selects, unless its address is one of anycast.go; there is no durability, and there are no other filters.
func directSource(wished *amqp.Source) (source *amqp.Source, selects *selector.Selector, err *amqp.Error) {
	s := *wished
	text, _, err := selector.FromFilters(s.Filter)
	if err == nil && text != "" {
		var wrong error
		if selects, wrong = selector.Parse(text); wrong != nil {
			err = amqp.Errorf(amqp.ErrCondInvalidField, "the selector %q can't be read: %v", text, wrong)
		}
	}
	if err != nil {
		return nil, nil, err
	}
	s.Filter = selector.ResponseFilters(s.Filter, text)
	s.Durable, s.Timeout, s.DynamicNodeProperties = amqp.DurabilityNone, 0, nil
	switch s.DefaultOutcome.(type) {
	case amqp.Accepted, amqp.Rejected, amqp.Released, amqp.Modified:
	default:
		s.DefaultOutcome = nil // no other can be told to a publisher
	}
	s.DistributionMode, s.ExpiryPolicy = amqp.DistributionCopy, linkExpiry(s.ExpiryPolicy)
	s.Outcomes = slices.DeleteFunc(slices.Clone(wished.Outcomes), func(o amqp.Symbol) bool { return !slices.Contains(outcomes, o) })
	return &s, selects, nil
}

// outcomes are those that a subscriber may choose (3.5.3).
var outcomes = []amqp.Symbol{"amqp:accepted:list", "amqp:rejected:list", "amqp:released:list", "amqp:modified:list"}

// directTarget is the target that a link really has: nothing of it outlives the link.
func directTarget(wished *amqp.Target) *amqp.Target {
	t := *wished
	t.Durable, t.Timeout, t.DynamicNodeProperties = amqp.DurabilityNone, 0, nil
	t.ExpiryPolicy = linkExpiry(t.ExpiryPolicy)
	return &t
}

// Delivered routes a message.
func (h *clientConn) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	if p, ok := r.Data().(*forward.Publisher); ok {
		h.router.metrics.published.Inc()
		p.Delivered(d, r.Conn().Batch())
	}
}

// SenderState handles a delivery that its publisher has settled.
func (h *clientConn) SenderState(r *endpoint.Receiver, ref endpoint.DeliveryRef, state amqp.DeliveryState, settled bool) {
	if p, ok := r.Data().(*forward.Publisher); ok && settled {
		p.Settled(ref, state, r.Conn().Batch())
	}
}

// Outcome hands on what a subscriber made of a delivery.
func (h *clientConn) Outcome(s *endpoint.Sender, o *endpoint.Outcome) {
	switch l := s.Data().(type) {
	case *consumer:
		l.Outcome(o, s.Conn().Batch())
	case *durableLink:
		if _, direct := o.Cookie.(*forward.Delivery); direct {
			l.former.Outcome(o, s.Conn().Batch())
		} else {
			l.outcome(o)
		}
	}
}

// Credit sends what has waited for it.
func (h *clientConn) Credit(s *endpoint.Sender) {
	b := s.Conn().Batch()
	switch l := s.Data().(type) {
	case *consumer:
		l.Flush(b)
		drained := true
		if x := anycast.At(l.entry); x != nil {
			x.Credit(l.SendQueue, b)
			drained = !s.Draining() || x.Drain(l.SendQueue)
		}
		if drained && s.Draining() && !s.Pending() {
			s.Drained(b)
		}
	case *durableLink:
		l.credit()
	}
}

// Detached cleans up after a link.
func (h *clientConn) Detached(l endpoint.Link, d endpoint.Detached) {
	if _, took := h.links[l]; took {
		delete(h.links, l)
		h.router.limits.links.release()
	}
	h.releaseName(l)
	b := l.Conn().Batch()
	switch x := l.Data().(type) {
	case *forward.Publisher:
		x.Close(d)
	case *consumer:
		h.router.fwd.Table.RemoveConsumer(x.address, x.SendQueue)
		h.router.fwd.Temporaries.Detach(x.address, l)
		x.Close(b)
	case *durableLink:
		x.detached(d)
		if x.queue {
			h.router.queueLinks.remove(x)
		}
	}
}

// Ended starts the time-outs of subscriptions that were left in the session.
func (h *clientConn) Ended(s *endpoint.Session, err *amqp.Error) {
	l, ok := s.Data().(*detachedSubs)
	if !ok {
		return
	}
	l.parentEnded(store.SessionEnd)
	if all, ok := s.Conn().Data().(*detachedSubs); ok {
		for key, sub := range l.subs {
			all.add(key, sub)
		}
	} else {
		s.Conn().SetData(l)
	}
}

// consumer is a client's link that receives direct messages.
type consumer struct {
	*forward.SendQueue
	address string
	entry   *forward.Address
	client  *clientConn
}

// capabilityRelay says that a link without a target address is taken: each of its messages goes where its properties say (OASIS,
// Using the AMQP Anonymous Terminus for Message Routing 1.0).
const capabilityRelay amqp.Symbol = "ANONYMOUS-RELAY"

// StreamEnded tells a publisher's message of its end.
func (h *clientConn) StreamEnded(r *endpoint.Receiver, st *endpoint.Stream, whole bool) {
	if p, ok := r.Data().(*forward.Publisher); ok {
		p.StreamEnded(st, whole, r.Conn().Batch())
	}
}

// Resumed handles a delivery that a publisher resumes from an earlier link.
func (h *clientConn) Resumed(r *endpoint.Receiver, d *endpoint.Delivery) {
	if p, ok := r.Data().(*forward.Publisher); ok {
		p.Resumed(d)
	}
}
