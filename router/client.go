package router

import (
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// clients handles a connection of a client. What a link is for is told by its data: a *publisher, a *consumer or
// a *durable.
type clients struct {
	endpoint.BaseHandler
	router    *Router
	links     map[endpoint.Link]struct{} // that have a place; a handler serves one connection
	named     map[linkName]endpoint.Link // non-durable links
	container key
	silences  uint64      // nodes.silences before the client was told where else it may go
	listed    *connection // for operators; nil before Opened, and if there was no place
	edge      *below      // whose clients these are; nil: this node's own
}

// Opened notes the connection, which is a client's now, if there is a place for it.
func (h *clients) Opened(c *endpoint.Conn, open *amqp.Open) {
	if h.edge == nil && !h.router.admitClient(c.NetConn()) { // an edge stands for many, whom nobody's flood is to cut off
		h.router.metrics.refused.WithLabelValues(refusedConnections).Inc()
		c.Close(h.router.tooMany())
		return
	}
	if open.Properties["product"] == "QpidJMS" {
		// When a flow reopens the session window, Qpid JMS may leave the last frame of a message unflushed until its
		// next heartbeat (AmqpProvider.pumpToProtonTransport). Any finite window can close in the middle of a message.
		c.UnlimitWindows()
	}
	h.router.metrics.connections.Inc()
	if h.edge == nil {
		h.container = containerOf(c)
		h.router.containers.enter(h.container)
	}
	h.listed = h.router.connections.add(c)
}

// Closed forgets it.
func (h *clients) Closed(c *endpoint.Conn, err error) {
	if h.listed == nil {
		return
	}
	if l, ok := c.Data().(*left); ok {
		l.later(store.ConnectionClose)
	}
	h.router.metrics.connections.Dec()
	h.router.connections.remove(h.listed)
	if h.edge == nil {
		h.router.containers.leave(h.container)
		h.router.caps.connections.leave()
	}
}

// Attached decides what a link is for.
func (h *clients) Attached(l endpoint.Link) {
	if h.listed == nil { // it came right behind the open of a connection that has no place
		l.Refuse(h.router.tooMany())
		return
	}
	if !h.router.caps.links.take() {
		h.router.metrics.refused.WithLabelValues(refusedLinks).Inc()
		l.Refuse(amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "node %s has %d links of clients, and takes no more (amqp.max-node-links)", h.router.cfg.Node, h.router.cfg.MaxLinks))
		return
	}
	h.links[l] = struct{}{}
	if err := h.attach(l); err != nil {
		l.Refuse(err)
	}
}

func (h *clients) attachPublisher(l *endpoint.Receiver, remote attachRequest) *amqp.Error {
	switch {
	case remote.Coordinator != nil:
		return amqp.Errorf(amqp.ErrCondNotImplemented, "transactions are not supported")
	case remote.OtherTarget != nil:
		return amqp.Errorf(amqp.ErrCondNotImplemented, "targets of this type are not supported")
	case remote.Target == nil:
		return amqp.Errorf(amqp.ErrCondInvalidField, "the link has no target: name the address to publish to")
	}
	target := directTarget(remote.Target)
	producer, err := h.producer(l, target)
	if err != nil {
		return err
	}
	if target.Dynamic {
		var err *amqp.Error
		if target.Address, target.DynamicNodeProperties, err = h.router.temporaries.create(l, target.Address, remote.Target.DynamicNodeProperties, remote.Target.Capabilities); err != nil {
			return err
		}
	} else if target.Address != "" {
		if err := checkPublished(target.Address); err != nil {
			return err
		}
		if err := h.find(l, target.Address); err != nil {
			return err
		}
	}
	p := &publisher{router: h.router, link: l, producer: producer, expects: remote.expects, edge: h.edge.numbers(l)}
	p.past.silences = h.silences
	p.pacer = pacer{link: l, limit: min(h.router.cfg.SubscriberWindow.bytes, h.router.cfg.Memory/32), throttle: h.edge == nil}
	if target.Address == "" {
		p.relay = &relay{routes: map[string]*route{}}
		h.router.relays.add(p)
	} else {
		p.only = &route{p: p, address: h.router.table.acquire(target.Address)}
		if p.edge != nil {
			p.only.expect(store.AnyType)
		}
	}
	if remote.RcvSettleMode == amqp.ReceiverSecond {
		p.answered, p.early = map[endpoint.DeliveryRef]bool{}, map[endpoint.DeliveryRef]struct{}{}
	}
	l.SetData(p)
	answer := l.AttachResponse()
	if !target.Dynamic {
		target.Address = answer.Target.Address // echo the client's spelling
	}
	answer.Target, answer.Properties = target, p.producerProperties()
	if p.relay != nil {
		answer.OfferedCapabilities = intersect(remote.DesiredCapabilities, CapabilityRelay)
	}
	h.claimName(l)
	if h.edge == nil {
		answer.Unsettled = h.comes(p)
	}
	h.router.publishers.add(p)
	p.watch(true)
	p.resize() // before it has any credit
	if !l.Accept(answer, uint32(h.router.cfg.LinkCredit)) {
		if h.edge == nil {
			h.leaves(p, endpoint.Detached{Lost: true})
		}
		h.left(p, l, endpoint.Detached{})
		l.SetData(nil)
	}
	return nil
}

// left forgets a publisher whose link is gone.
func (h *clients) left(p *publisher, l endpoint.Link, how endpoint.Detached) {
	h.router.publishers.remove(p)
	h.router.budget.Release(p.past.size.Swap(0))
	if p.relay != nil {
		h.router.relays.remove(p)
	} else {
		p.watch(false)
		if h.edge != nil && how.Lost {
			h.router.temporaries.misses(p.only.address.name, l)
		} else {
			h.router.temporaries.detach(p.only.address.name, l)
		}
	}
	if h.edge != nil && p.only != nil {
		h.edge.forget(p.only.address.name)
	}
	p.detached(how.Orderly, l.Conn().Batch())
}

// find looks for the node that a link's terminus names.
func (h *clients) find(l endpoint.Link, address string) *amqp.Error {
	if err := checkAddress(address); err != nil {
		return err
	}
	if !h.router.temporaries.attach(address, l) {
		return noTemporary(address)
	}
	return nil
}

// attachSubscriber attaches a receiver. queue reports that the address is known to be Shared.
func (h *clients) attachSubscriber(l *endpoint.Sender, req attachRequest, queue bool) *amqp.Error {
	remote := req.Attach
	switch {
	case remote.OtherSource != nil:
		return amqp.Errorf(amqp.ErrCondNotImplemented, "sources of this type are not supported")
	case remote.Source == nil:
		h.newDurable(l, remote).begin() // look a subscription up, by the name of the link
		return nil
	case isDurable(remote) && (remote.Source.Dynamic || temporaryNode(remote.Source.Address) != ""):
		return amqp.Errorf(amqp.ErrCondNotAllowed, "nothing is kept of a temporary address: subscribe to it without durability")
	case isDurable(remote):
		if err := checkAddress(remote.Source.Address); err != nil {
			return err
		}
		if h.router.store.Distribution(remote.Source.Address).Anycast() {
			return amqp.Errorf(amqp.ErrCondNotAllowed, "each message to %q goes to one consumer, by the address's policy (distribution): nothing of it is kept", remote.Source.Address)
		}
		h.newDurable(l, remote).begin()
		return nil
	case queue:
		return h.attachShared(l, remote, nil)
	case req.address != "" && temporaryNode(req.address) == "" && h.router.store.Distribution(req.address).Anycast():
		if err := checkCompeting(remote.Source); err != nil {
			return err
		}
	}
	source, selects, err := directSource(remote.Source)
	if err != nil {
		return err
	}
	if source.Dynamic {
		if source.Address, source.DynamicNodeProperties, err = h.router.temporaries.create(l, source.Address, remote.Source.DynamicNodeProperties, remote.Source.Capabilities); err != nil {
			return err
		}
	} else if err := h.find(l, source.Address); err != nil {
		return err
	}
	c := &consumer{outlet: outlet{router: h.router, sender: l, window: h.router.cfg.SubscriberWindow}, address: source.Address, client: h}
	c.mode, c.fallback, c.selects = remote.SndSettleMode, source.DefaultOutcome, selects
	if c.queue = h.router.temporaries.queueOf(c.address); c.queue != nil {
		c.window = c.queue.window
	}
	l.SetData(c)
	h.claimName(l)
	c.at = h.router.table.add(c.address, &c.outlet)
	h.router.nodes.ways.settle()
	// An edge must ask whether the address is a queue. The consumer is registered meanwhile and buffers its copies, so
	// that it misses nothing that its client publishes right behind the attach.
	if req.expects == store.AnyType && c.at.temporary == "" && h.router.store.ResolveQueue(c.address, false,
		func(queue bool, _ *amqp.Error) { l.Post(func() { h.acceptConsumer(c, source, queue) }) }) {
		return nil
	}
	h.acceptConsumer(c, source, false)
	return nil
}

// acceptConsumer answers the attach of a receiver that is registered for direct messages.
func (h *clients) acceptConsumer(c *consumer, source *amqp.Source, queue bool) {
	l := c.sender
	if l.Data() != c {
		return // it has joined a queue meanwhile
	}
	if queue || c.at.temporary == "" && h.router.store.Distribution(c.address) == store.Queue {
		h.joinQueue(c)
		return
	}
	answer := l.AttachResponse()
	if !source.Dynamic {
		source.Address = answer.Source.Address // echo the client's spelling
	}
	answer.Source = source
	if c.at.any.Load() != nil {
		source.DistributionMode = amqp.DistributionMove
	}
	if !l.Accept(answer) {
		h.router.table.remove(c.address, &c.outlet)
		h.router.temporaries.detach(c.address, l)
		c.close(l.Conn().Batch())
		l.SetData(nil)
		return
	}
	if c.queue != nil {
		c.queue.flush(l.Conn().Batch())
	}
	h.Credit(l) // a flow that came behind the attach was too early for us
}

// isDurable tells whether the link asks for a subscription that outlives it. Clients say it in two ways, of which
// either counts: an expiry policy of never, or a durable terminus with a timeout; and by the name of one.
// A source with the capability "queue" asks to compete for the queue's messages, however durable it says it is.
func isDurable(a *amqp.Attach) bool {
	if _, named := a.Properties[PropSubscription]; named {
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

// checkAddress refuses names that can't be addresses.
func checkAddress(a string) *amqp.Error {
	switch {
	case a == "":
		return amqp.Errorf(amqp.ErrCondInvalidField, "the terminus has no address")
	case strings.HasPrefix(a, "$") && !strings.HasPrefix(a, EventsPrefix):
		return amqp.Errorf(amqp.ErrCondNotFound, "%q: there is no such address for clients", a)
	case len(a) > maxAddress:
		return amqp.Errorf(amqp.ErrCondInvalidField, "the address has %d bytes; at most %d are taken", len(a), maxAddress)
	}
	return nil
}

// checkTarget refuses what can't be published to or received from now.
func (r *Router) checkTarget(a string) *amqp.Error {
	if err := checkAddress(a); err != nil {
		return err
	}
	if err := checkPublished(a); err != nil {
		return err
	}
	if !r.temporaries.has(a) {
		return noTemporary(a)
	}
	return nil
}

func noTemporary(a string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotFound, "%q was a temporary address, and is gone", a)
}

const maxAddress = 1024

// Delivered routes a message.
func (h *clients) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	if p, ok := r.Data().(*publisher); ok {
		h.router.metrics.published.Inc()
		p.delivered(d, r.Conn().Batch())
	}
}

// SenderState handles a delivery that its publisher has settled.
func (h *clients) SenderState(r *endpoint.Receiver, ref endpoint.DeliveryRef, state amqp.DeliveryState, settled bool) {
	if p, ok := r.Data().(*publisher); ok && settled {
		p.settles(ref, r.Conn().Batch())
		p.abandon(ref, state, r.Conn().Batch())
	}
}

// Outcome hands on what a subscriber made of a delivery.
func (h *clients) Outcome(s *endpoint.Sender, o *endpoint.Outcome) {
	switch l := s.Data().(type) {
	case *consumer:
		l.outcome(o, s.Conn().Batch())
	case *durable:
		if _, direct := o.Cookie.(*delivery); direct {
			l.former.outcome(o, s.Conn().Batch())
		} else {
			l.outcome(o)
		}
	}
}

// Credit sends what has waited for it.
func (h *clients) Credit(s *endpoint.Sender) {
	b := s.Conn().Batch()
	switch l := s.Data().(type) {
	case *consumer:
		l.credit(b)
		drained := true
		if x := l.at.any.Load(); x != nil {
			x.credit(&l.outlet, b)
			drained = !s.Draining() || x.drain(&l.outlet)
		}
		if drained && s.Draining() && !s.Pending() {
			s.Drained(b)
		}
	case *durable:
		l.credit()
	}
}

// Detached cleans up after a link.
func (h *clients) Detached(l endpoint.Link, d endpoint.Detached) {
	if _, took := h.links[l]; took {
		delete(h.links, l)
		h.router.caps.links.leave()
	}
	h.releaseName(l)
	b := l.Conn().Batch()
	switch x := l.Data().(type) {
	case *publisher:
		if h.edge == nil {
			h.leaves(x, d)
		}
		h.left(x, l, d)
	case *consumer:
		h.router.table.remove(x.address, &x.outlet)
		h.router.temporaries.detach(x.address, l)
		x.close(b)
	case *durable:
		x.detached(d)
		if x.shared {
			h.router.sharers.remove(x)
		}
	}
}

// Ended starts the time-outs of subscriptions that were left in the session.
func (h *clients) Ended(s *endpoint.Session, err *amqp.Error) {
	l, ok := s.Data().(*left)
	if !ok {
		return
	}
	l.later(store.SessionEnd)
	if all, ok := s.Conn().Data().(*left); ok {
		for key, sub := range l.subs {
			all.add(key, sub)
		}
	} else {
		s.Conn().SetData(l)
	}
}

// consumer is a client's link that receives direct messages.
type consumer struct {
	outlet
	address string
	at      *address
	client  *clients
}
