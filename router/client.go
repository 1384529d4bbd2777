package router

import (
	"slices"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/edgeserver"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/forward/temporary"
	"github.com/posthouse/posthouse/router/internal/management"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/txn"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// clientConn is the endpoint.Handler of a client's connection, or of the links that an edge attaches for its clients.
// The data of each link is a *publisher.Publisher, a *consumer, a *durableLink, a *txn.Coordinator, a *management.Pair or a *quorumLink.
type clientConn struct {
	endpoint.BaseHandler
	router       *Router
	named        map[linkName]endpoint.Link // non-durable links
	entry        *connectionEntry           // nil before Opened, and if the connection was refused
	edge         *edgeserver.Conn           // nil for a client's connection
	login        *auth.Login                // nil for an edge's connection
	bridge       *model.Bridge              // nil unless the connection is a bridge's
	account      *account.Account           // nil before Opened
	transactions txn.Conn
	management   management.Conn
	refusal      *amqp.Error     // why the connection was refused
	sole         *soleConnection // nil unless the client has asked for a unique container-id
	temporaries  ownedTemporaries
	orphans      orphanedSenders
	work         connWork
	expiry       *loginExpiry // may be nil; see closeAtExpiry
	waits        bool         // see propOutage; never set for an edge or a bridge

	mu          sync.Mutex                   // guards the fields below, which reauthorize uses from other goroutines
	links       map[endpoint.Link]linkCharge // those that count against Config.MaxLinks
	permissions *auth.Permissions            // of the client, or of the edge as a whole
}

func (r *Router) newClientConn() *clientConn {
	h := &clientConn{router: r, links: map[endpoint.Link]linkCharge{}}
	h.work.transactions = &h.transactions
	h.orphans.limit = min(maxOrphanedSenders, int(r.cfg.HandleMax/4))
	return h
}

// Opened registers the connection, or refuses it if the connection limit is reached or its client ID is in use.
func (h *clientConn) Opened(c *endpoint.Conn, open *amqp.Open) {
	h.refusal = h.admit(c, open)
	if h.refusal != nil {
		c.Close(h.refusal)
		return
	}
	c.ChargeTo(h.memoryUser(c))
	h.work.conn.Store(c)
	h.temporaries.router = h.router
	h.temporaries.payer = h.account
	management.ExtendOpen(c, open)
	if isQpidJMS(open) {
		// When a flow reopens the session window, Qpid JMS may leave the last frame of a message unflushed until its
		// next heartbeat (AmqpProvider.pumpToProtonTransport). Any finite window can close in the middle of a message.
		c.UnlimitWindows()
	}
	if slices.Contains(open.OfferedCapabilities, wire.CapabilityForward) {
		// A forwarding rule has a long round trip, and no other link that a paused reader could delay.
		c.UnlimitWindows()
	}
	h.router.metrics.connections.Inc()
	h.expiry = h.closeAtExpiry(c) // before add, which lets other goroutines read it
	h.entry = h.router.connections.add(c, h)
	h.reauthorize(c) // after add, so that no revocation is missed
}

func isQpidJMS(open *amqp.Open) bool { return open.Properties["product"] == "QpidJMS" }

// memoryUser returns who is charged for the connection's messages. An edge counts as one user.
func (h *clientConn) memoryUser(c *endpoint.Conn) string {
	if h.edge != nil {
		return naming.EdgeUserPrefix + h.edge.Name()
	}
	return c.Identity()
}

// Closed unregisters the connection.
func (h *clientConn) Closed(c *endpoint.Conn, err error) {
	if h.entry == nil {
		return
	}
	if l, ok := c.Data().(detachedSubs); ok {
		l.parentEnded(store.ConnectionClose)
		for key := range l {
			l.remove(key)
		}
	}
	if h.expiry != nil {
		h.expiry.stop()
	}
	h.temporaries.close()
	h.sole.release()
	h.router.metrics.connections.Dec()
	h.router.connections.remove(h.entry)
	if h.edge == nil {
		h.account.Release(account.Connections, 1)
	}
}

// Attached accepts or refuses a link.
func (h *clientConn) Attached(l endpoint.Link) {
	if l.Name() == "cd-sender" {
		// The amqp1 plugin of collectd 5.12 aborts the whole daemon when it gets a close frame, but reconnects after a lost socket.
		l.Conn().OmitClose()
	}
	if h.entry == nil { // pipelined behind the open of a refused connection
		l.Refuse(h.refusal)
		return
	}
	charge, err := h.chargeLink(l)
	if err != nil {
		l.Refuse(err)
		return
	}
	h.mu.Lock()
	h.links[l] = charge
	h.mu.Unlock()
	if err := h.attach(l); err != nil {
		l.Refuse(err)
	}
}

func (h *clientConn) attachPublisher(l *endpoint.Receiver, remote attachRequest) *amqp.Error {
	switch {
	case remote.Coordinator != nil:
		return h.attachCoordinator(l)
	case remote.OtherTarget != nil:
		return amqp.Errorf(amqp.ErrCondNotImplemented, "targets of this type are not supported")
	case remote.Target == nil:
		return amqp.Errorf(amqp.ErrCondInvalidField, "the link has no target; set the address to publish to")
	}
	if err := h.checkProperties(remote.Attach, "a sender", publisher.PropProducer,
		wire.PropForwardSource, wire.PropForwardPattern, wire.PropForwardReturns); err != nil {
		return err
	}
	target := directTarget(remote.Target)
	producer, err := h.router.fwd.Publishers.ProducerID(l, target)
	if err != nil {
		return err
	}
	sender, err := h.router.fwd.Publishers.SenderOf(l, target)
	if err != nil {
		return err
	}
	if target.Dynamic {
		if target.Address, target.DynamicNodeProperties, err = h.temporaries.create(l,
			target.Address, remote.Target.DynamicNodeProperties, remote.Target.Capabilities); err != nil {
			return err
		}
	} else if target.Address != "" {
		if err := naming.CheckPublishable(target.Address); err != nil {
			return err
		}
		if err := h.attachAddress(l, target.Address); err != nil {
			return err
		}
	}
	opts := publisher.Options{
		Address: target.Address, Expects: remote.expects, Producer: producer, Sender: sender,
		Actor: h.actor(l.Conn()), Conn: h.entry.number, Calls: &h.work.calls, WaitsInOutage: h.waits,
		CreditIsRevocable: isQpidJMS(l.Conn().Remote()),
	}
	if h.edge != nil {
		opts.Sender = publisher.EdgeSender(h.edge)
	} else {
		opts.Orphaned = h.orphan
	}
	if h.bridge != nil && !h.bridge.Rule.Forward {
		opts.Sender = publisher.BridgeSender(&h.bridge.Rule)
		opts.Address = bridgeTarget(h.bridge)
	}
	p := h.router.fwd.Publishers.New(l, opts)
	p.SetPermissions(h.permissionsOf(l))
	l.SetData(p)
	l.LimitRate(&h.account.Publishes)
	response := l.AttachResponse()
	if !target.Dynamic {
		target.Address = response.Target.Address // echo the client's spelling
	}
	response.Target, response.Properties = target, p.ProducerProperties()
	response.OfferedCapabilities = intersect(remote.DesiredCapabilities, capabilityDelay)
	if opts.Address == "" {
		response.OfferedCapabilities = intersect(remote.DesiredCapabilities, capabilityRelay, capabilityDelay)
	}
	h.claimName(l)
	p.Start()
	if !l.Accept(response, uint32(h.router.cfg.LinkCredit)) {
		p.Close(endpoint.Detached{Lost: h.edge == nil})
		l.SetData(nil)
	}
	return nil
}

// attachAddress validates the address of a publisher or a direct receiver, and registers the link if the address is temporary.
func (h *clientConn) attachAddress(l endpoint.Link, address string) *amqp.Error {
	if err := naming.CheckAddress(address); err != nil {
		return err
	}
	if model.IsList(address) { // only the store can match a list
		return naming.ErrComma(address)
	}
	if err := h.temporaries.attach(l, address); err != nil {
		return err
	}
	if h.router.fwd.Temporaries.Attach(address, l) {
		return nil
	}
	if _, sends := l.(*endpoint.Receiver); sends && h.edge == nil {
		// A slow responder attaches after its caller has left.
		l.Post(func() { h.orphan(l) })
		return nil
	}
	return naming.ErrTemporaryDeleted(address)
}

// attachSubscriber attaches a link on which the client receives; l is the router's sending end. queue reports that the
// address is known to be a queue.
func (h *clientConn) attachSubscriber(l *endpoint.Sender, req attachRequest, queue bool) *amqp.Error {
	remote := h.withStart(req.Attach)
	switch {
	case remote.OtherSource != nil:
		return amqp.Errorf(amqp.ErrCondNotImplemented, "sources of this type are not supported")
	case remote.Source == nil:
		h.newDurable(l, remote).subscribe() // a null source looks up an existing subscription by link name
		return nil
	case isShared(remote) && (remote.Source.Dynamic || naming.TemporaryOwner(remote.Source.Address) != ""):
		return amqp.Errorf(amqp.ErrCondNotAllowed, "a temporary address cannot have a shared subscription; attach without sharing")
	case isShared(remote) && hasNoLocal(remote.Source):
		return amqp.Errorf(amqp.ErrCondNotAllowed, "a shared subscription cannot have the no-local filter; use a selector")
	case isDurable(remote) && (remote.Source.Dynamic || naming.TemporaryOwner(remote.Source.Address) != ""):
		return amqp.Errorf(amqp.ErrCondNotAllowed, "a temporary address cannot have a durable subscription; attach without durability")
	case isDurable(remote) && remote.Source.Address == "":
		h.newDurable(l, remote).subscribe() // the store finds the subscription by name, and has its address authorized
		return nil
	case isDurable(remote) || isShared(remote):
		if err := naming.CheckAddress(remote.Source.Address); err != nil {
			return err
		}
		if h.router.store.Distribution(remote.Source.Address).Anycast() {
			return amqp.Errorf(amqp.ErrCondNotAllowed,
				"%q cannot have a durable or shared subscription: its policy (distribution) gives each message to one consumer",
				remote.Source.Address)
		}
		h.newDurable(l, remote).subscribe()
		return nil
	case queue:
		return h.attachQueue(l, remote, nil)
	case req.address != "" && naming.TemporaryOwner(req.address) == "" && h.router.store.Distribution(req.address).Anycast():
		if err := checkCompeting(remote.Source); err != nil {
			return err
		}
	}
	if err := h.checkProperties(remote, "a non-durable receiver"); err != nil {
		return err
	}
	source, filter, err := directSource(remote.Source)
	if err != nil {
		return err
	}
	if source.Dynamic {
		if source.Address, source.DynamicNodeProperties, err = h.temporaries.create(l,
			source.Address, remote.Source.DynamicNodeProperties, remote.Source.Capabilities); err != nil {
			return err
		}
	} else if err := h.attachAddress(l, source.Address); err != nil {
		return err
	}
	opts := subscriber.Options{Source: source, Selector: filter, UnsettledBound: h.edge.DirectBound(remote), Calls: &h.work.calls}
	// JMS defines no-local only for topics. Elsewhere it is left out of the response.
	if f, ok := selector.FindNoLocal(remote.Source.Filter); ok && h.router.fwd.Temporaries.Queue(source.Address) == nil &&
		!h.router.store.Distribution(source.Address).Anycast() {
		source.Filter = append(source.Filter, f)
		opts.NoLocal = h.entry.number
	}
	c := &consumer{Subscriber: h.router.fwd.Subscribers.New(l, opts), address: h.consumerAddress(source.Address), client: h}
	if h.transactions.InUse() {
		c.EnableRedelivery()
	}
	l.SetData(c)
	if c.entry, err = h.router.fwd.Table.Subscribe(c.address, h.permissionsOf(l).User, c.Subscriber); err != nil {
		h.router.fwd.Temporaries.Detach(c.address, l)
		l.SetData(nil)
		return err
	}
	h.claimName(l)
	h.router.peers.Sync()
	if c.address != h.consumerAddress(source.Address) { // the policy has changed during the attach
		return errWaypointChanged(source.Address)
	}
	// An edge must ask the interior router whether the address is a queue. Until the response arrives, the consumer
	// buffers messages, so it misses none that its client publishes immediately after the attach.
	// A pattern is never a queue, but the response shows that the interior router knows of the subscriber.
	resolve := req.expects == store.AnyType && !c.entry.IsTemporary() && c.address == source.Address
	if req.pattern {
		resolve = h.router.uplink != nil
	}
	if resolve && h.router.store.ResolveQueue(store.QueueRequest{Address: c.address},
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
	if queue || (!c.entry.IsTemporary() && h.router.store.Distribution(c.address) == store.Queue) {
		h.joinQueue(c)
		return
	}
	response := l.AttachResponse()
	if !source.Dynamic {
		source.Address = response.Source.Address // echo the client's spelling
	}
	response.Source = source
	if c.entry.Balancer() != nil {
		source.DistributionMode = amqp.DistributionMove
	}
	if !l.Accept(response) {
		c.close()
		l.SetData(nil)
		return
	}
	if q := h.router.fwd.Temporaries.Queue(c.address); q != nil {
		c.temporary = q.Attach(c.Subscriber)
	}
	h.Credit(l) // a flow may have arrived before the link was accepted
}

// isDurable reports whether a link asks for a subscription that outlives it. Clients ask in three ways: with the expiry
// policy never, with a durable terminus that has a timeout, or by naming a subscription. Unless the link names a
// subscription, a source with the capability "queue" is a queue consumer, whatever its durability.
func isDurable(a *amqp.Attach) bool {
	if _, named := a.Properties[wire.PropSubscription]; named {
		return true
	}
	s := a.Source
	outlivesLink := s.ExpiryPolicy == amqp.ExpireNever || (s.Durable != amqp.DurabilityNone && s.Timeout > 0)
	return outlivesLink && !slices.Contains(s.Capabilities, capabilityQueue)
}

// directSource returns the source in force for a non-durable receiver (2.6.3), and its selector, which may be nil. It
// leaves out what the router does not honor: durability, other filters and unknown outcomes.
func directSource(requested *amqp.Source) (source *amqp.Source, filter *selector.Selector, err *amqp.Error) {
	s := *requested
	text, _, err := selector.FromFilters(s.Filter)
	if err == nil && text != "" {
		var parseErr error
		if filter, parseErr = selector.Parse(text); parseErr != nil {
			err = amqp.Errorf(amqp.ErrCondInvalidField, "invalid selector %.200q: %v", text, parseErr)
		}
	}
	if err != nil {
		return nil, nil, err
	}
	s.Filter = selector.ResponseFilters(s.Filter, text)
	s.Durable = amqp.DurabilityNone
	s.Timeout = 0
	s.DynamicNodeProperties = nil
	if !wire.IsOutcome(s.DefaultOutcome) {
		s.DefaultOutcome = nil // no other state can be passed on to a publisher
	}
	s.DistributionMode, s.ExpiryPolicy = amqp.DistributionCopy, linkExpiry(s.ExpiryPolicy)
	s.Outcomes = slices.DeleteFunc(slices.Clone(requested.Outcomes), func(o amqp.Symbol) bool { return !slices.Contains(outcomes, o) })
	return &s, filter, nil
}

// outcomes are the outcomes that a subscriber may use (3.5.3).
var outcomes = []amqp.Symbol{amqp.OutcomeAccepted, amqp.OutcomeRejected, amqp.OutcomeReleased, amqp.OutcomeModified}

// directTarget returns the target in force for a publisher. It is never durable.
func directTarget(requested *amqp.Target) *amqp.Target {
	t := *requested
	t.Durable = amqp.DurabilityNone
	t.Timeout = 0
	t.DynamicNodeProperties = nil
	t.ExpiryPolicy = linkExpiry(t.ExpiryPolicy)
	return &t
}

// Delivered routes a published message, or handles a request to a transaction coordinator or to /management.
func (h *clientConn) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	switch l := r.Data().(type) {
	case *publisher.Publisher:
		if !h.work.takes(d) {
			return
		}
		h.router.metrics.published.Inc()
		if state, ok := d.State.(amqp.TransactionalState); ok {
			h.transactions.Post(state.TxnID, r, l, d)
		} else {
			l.Delivered(d, nil, r.Conn().Batch())
		}
	case *txn.Coordinator:
		l.Delivered(d)
	case *management.Pair:
		l.Delivered(d)
	}
}

// SenderState handles a delivery that its publisher has settled.
func (h *clientConn) SenderState(r *endpoint.Receiver, ref endpoint.DeliveryRef, state amqp.DeliveryState, settled bool) {
	if p, ok := r.Data().(*publisher.Publisher); ok && settled {
		p.Settled(ref, state, r.Conn().Batch())
	}
}

// Outcome handles a subscriber's disposition.
func (h *clientConn) Outcome(s *endpoint.Sender, o *endpoint.Outcome) {
	if l, ok := s.Data().(*durableLink); ok {
		l.noteProgress(o)
	}
	if h.transactions.Concerns(o) && h.retire(s, o) {
		return
	}
	switch l := s.Data().(type) {
	case *consumer:
		o.State = amqp.WithoutReserved(o.State) // an edge's store.Abandoned is not for the publisher
		l.Outcome(o, s.Conn().Batch())
	case *durableLink:
		if _, stored := o.Cookie.(store.Handle); !stored {
			l.direct.Outcome(o, s.Conn().Batch()) // sent before the address became a queue
		} else {
			l.outcome(o)
		}
	}
}

// Credit sends the messages that were waiting for credit, and completes a drain.
func (h *clientConn) Credit(s *endpoint.Sender) {
	b := s.Conn().Batch()
	switch l := s.Data().(type) {
	case *consumer:
		l.credit(b)
	case *durableLink:
		if l.lookup != nil {
			l.lookup.consumeIfAsked() // a lookup must not answer a drain, for it has no messages
		} else {
			l.flow()
		}
	case *management.Pair:
		l.Credit()
	case *quorumLink:
		if s.Draining() {
			s.Drained(b)
		}
	}
}

// Detached releases the state of a link.
func (h *clientConn) Detached(l endpoint.Link, d endpoint.Detached) {
	h.mu.Lock()
	charge, counted := h.links[l]
	delete(h.links, l)
	h.mu.Unlock()
	if counted {
		charge.release()
	}
	h.releaseName(l)
	if s, ok := l.(*endpoint.Sender); ok {
		h.transactions.SourceDetached(s, d)
	}
	switch x := l.Data().(type) {
	case *quorumLink:
		x.detached()
	case *txn.Coordinator:
		x.Detached(d)
	case *management.Pair:
		x.Detached(l)
	case *publisher.Publisher:
		x.Close(d)
		h.orphans.remove(l)
	case *consumer:
		x.close()
	case *durableLink:
		x.detached(d)
		if x.queue {
			h.router.queueLinks.Remove(x)
		}
	}
	h.temporaries.detached(l, d)
}

// Ended starts the expiry of the subscriptions whose links were detached in the session.
func (h *clientConn) Ended(s *endpoint.Session, err *amqp.Error) {
	l, ok := s.Data().(detachedSubs)
	if !ok {
		return
	}
	l.parentEnded(store.SessionEnd)
	if all, ok := s.Conn().Data().(detachedSubs); ok {
		for key, sub := range l {
			l.remove(key)
			all.add(key, sub)
		}
	} else {
		s.Conn().SetData(l)
	}
}

// consumer is a client's non-durable receiver.
type consumer struct {
	*subscriber.Subscriber
	address   string
	entry     *table.Address
	client    *clientConn
	temporary *temporary.Consumer // set for a temporary queue of this router; owned by the reader goroutine
}

// credit sends what the client's credit allows, and completes a drain.
func (c *consumer) credit(b *endpoint.Batch) {
	c.Flush(b)
	if c.temporary != nil {
		c.temporary.Credit(b)
		return
	}
	drained := c.Link.Draining() && !c.Link.Pending()
	if x := anycast.At(c.entry); x != nil {
		x.Credit(c.Subscriber, b)
		drained = drained && x.Drain(c.Subscriber)
	}
	if drained {
		c.Link.Drained(b)
	}
}

// close removes the consumer from its address.
func (c *consumer) close() {
	fwd := c.client.router.fwd
	fwd.Table.Unsubscribe(c.entry, c.Subscriber)
	if c.temporary != nil {
		c.temporary.Detach()
	}
	fwd.Temporaries.Detach(c.address, c.Link)
	c.Close(c.Link.Conn().Batch())
}

// capabilityRelay offers links without a target address, on which each message names its own (OASIS, "Using the AMQP
// Anonymous Terminus for Message Routing 1.0").
const capabilityRelay amqp.Symbol = "ANONYMOUS-RELAY"

// capabilityDelay offers to honor a message's delivery delay (AMQP JMS mapping).
const capabilityDelay amqp.Symbol = "DELAYED_DELIVERY"

// StreamEnded handles the end of a large published message.
func (h *clientConn) StreamEnded(r *endpoint.Receiver, st *endpoint.Stream, complete bool) {
	if p, ok := r.Data().(*publisher.Publisher); ok {
		p.StreamEnded(st, complete, r.Conn().Batch())
	}
}
