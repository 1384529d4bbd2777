package forward

import (
	"bytes"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/calls"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/usermem"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/router/store"
)

// MaxInline is the size in bytes of the largest message that the store gets in one piece.
const MaxInline = 1 << 20

// Publisher is a link on which a client or an edge publishes: to one address, or, on an anonymous link, to the address
// in each message. It has a window of Config.LinkCredit messages, and regains a credit with each outcome.
type Publisher struct {
	fwd        *Forwarder
	link       *endpoint.Receiver
	route      *route            // nil for an anonymous link
	relay      map[string]*route // set for an anonymous link; its entries are guarded by mu
	paidRoutes int               // idle routes that relay may keep besides the first; guarded by mu
	edge       *edgePublisher    // nil for a client's link
	rule       *RuleLink         // nil unless the link is a forwarding rule's

	memory  *usermem.User
	expects store.AddressType // from the target's capabilities
	bridge  bool              // see PublisherOptions.Bridge

	// withdrawn is closed when the link is gone, if its messages that wait in the store must not be stored any more. It is nil
	// unless the link is a bridge's or names a producer. See withdrawsWaitingMessages.
	withdrawn    chan struct{}
	lackedQuorum atomic.Bool // one of the link's messages was rejected for lack of a quorum

	waitsInOutage     bool      // see PublisherOptions.WaitsInOutage
	creditIsRevocable bool      // see PublisherOptions.CreditIsRevocable
	closeOnce         sync.Once // see closeConnection

	discardsUnmatched bool // see PublisherOptions.DiscardUnmatched
	access            publisherAccess
	calls             *calls.Counter      // of the link's connection; may be nil
	orphaned          func(endpoint.Link) // see PublisherOptions.Orphaned
	conn              uint64              // see PublisherOptions.Conn
	client            selector.ClientHash // an edge sends its own with each message
	containerID       string              // of the link's connection, which would have to be locked to read it

	producer  *[16]byte // from the link property (producer.go); may be nil
	container *[16]byte // from the container-id, computed on first use; owned by the reader goroutine

	mu            sync.Mutex
	unknown       int // messages whose outcome is unknown
	ended         bool
	closed        bool   // the link is gone; each route releases its address once it is idle
	withheld      uint32 // credit withheld because of pressure
	pressure      store.Pressure
	pressureSince time.Time
	rejectedOnce  bool // under full pressure, the client has been told why and gets no credit

	// Both maps are nil unless the link uses receiver settle mode second. awaiting holds the deliveries that have an
	// outcome but are not settled, and whether settling returns a credit. settledEarly holds those that the client
	// settled before they had an outcome.
	awaiting     map[endpoint.DeliveryRef]bool
	settledEarly map[endpoint.DeliveryRef]struct{}

	open  openDeliveries
	pacer pacer
	kept  atomic.Int32 // messages in open transactions and anycast backlogs, and streamed ones whose bytes are needed
}

// PublisherOptions describes the link of a new publisher.
type PublisherOptions struct {
	// Address is the canonical target address. It is empty for an anonymous link.
	Address string
	// Expects is the address type that the target's capabilities ask for.
	Expects store.AddressType
	// Producer is the result of Forwarder.ProducerID.
	Producer *[16]byte
	// Edge is the connection of the edge router that the link belongs to; nil for a client's link.
	Edge EdgeConn
	// RuleLink is the result of Forwarder.RuleLinkOf.
	RuleLink *RuleLink
	// Bridge marks the link of a bridge from an external broker. Whatever the policy says, its messages are accepted only
	// by the store or a subscriber, and a subscriber's rejection has wire.InfoBySubscriber.
	Bridge bool
	// DiscardUnmatched is the model.BrokerRule.DiscardUnmatched of a bridge.
	DiscardUnmatched bool
	// WaitsInOutage makes the link's messages wait during an outage, unless the policy says otherwise (outage.go).
	WaitsInOutage bool
	// CreditIsRevocable is set for a client that is known to tolerate the withdrawal of credit.
	CreditIsRevocable bool
	// Actor identifies the client or the edge in the audit log. The caller must also call SetPermissions.
	Actor auth.Actor
	// Conn is the number of the link's connection at this router, for SendQueue.Exclude.
	Conn uint64
	// Calls counts the requests and replies of the link's connection. It may be nil.
	Calls *calls.Counter
	// Orphaned is called on the reader goroutine when the link's temporary address is deleted. If it is nil, the link ends.
	Orphaned func(endpoint.Link)
}

// NewPublisher returns the state of a link whose attach is pending. The caller must call Start before it accepts the link,
// and Close when the link is gone.
func (f *Forwarder) NewPublisher(link *endpoint.Receiver, opts PublisherOptions) *Publisher {
	p := &Publisher{fwd: f, link: link, producer: opts.Producer, expects: opts.Expects, conn: opts.Conn, bridge: opts.Bridge}
	p.memory = f.memory.Of(link.Conn().Budget())
	link.Pin() // until depart
	if opts.Bridge {
		p.discardsUnmatched = opts.DiscardUnmatched
	}
	if opts.Bridge || opts.Producer != nil {
		p.withdrawn = make(chan struct{})
	}
	p.access.actor = opts.Actor
	p.rule = opts.RuleLink
	p.waitsInOutage = opts.WaitsInOutage && p.rule == nil // a rule has its own retries
	p.creditIsRevocable = opts.CreditIsRevocable
	p.calls = opts.Calls
	p.orphaned = opts.Orphaned
	p.containerID = link.Conn().Remote().ContainerID
	p.client = selector.HashClient(Owner(link.Conn()), p.containerID)
	if opts.Edge != nil {
		p.edge = newEdgePublisher(opts.Edge, link, opts.Address)
	} else {
		link.CheckStreams() // an edge does this for its own clients, and may then wrap the message; see wire.Unwrap
	}
	p.pacer = pacer{link: link, limit: min(f.cfg.SubscriberWindow.Bytes, f.cfg.Memory/32), throttle: p.edge == nil}
	if opts.Address == "" {
		p.relay = map[string]*route{}
		f.relays.Add(p)
	} else {
		p.route = &route{p: p, address: f.Table.acquire(opts.Address)}
		p.route.wasQueue = p.keepsToQueue() && f.store.Distribution(opts.Address) == store.Queue
		if p.edge != nil {
			p.route.admitAddress()
		}
		p.route.refreshPolicy()
		p.route.prepareForOutage()
	}
	if link.Remote().RcvSettleMode == amqp.ReceiverSecond {
		p.awaiting = map[endpoint.DeliveryRef]bool{}
		p.settledEarly = map[endpoint.DeliveryRef]struct{}{}
	}
	return p
}

// Start registers the publisher and sizes its credit window.
func (p *Publisher) Start() {
	p.fwd.publishers.Add(p)
	p.watch(true)
	p.UpdateCredit()
}

// Close unregisters a publisher whose link is gone.
func (p *Publisher) Close(how endpoint.Detached) {
	f := p.fwd
	f.publishers.Remove(p)
	if p.withdrawsWaitingMessages() {
		close(p.withdrawn)
	}
	if p.relay != nil {
		f.relays.Remove(p)
	} else {
		name := p.route.address.Name
		p.watch(false)
		if p.edge != nil && how.Lost {
			// The edge's clients may still use the address, and the edge may reconnect.
			f.Temporaries.detachLater(name, p.link)
		} else {
			f.Temporaries.Detach(name, p.link)
		}
		if p.edge != nil {
			p.edge.conn.RemovePublisher(name)
		}
	}
	p.discardBlocked(how.Orderly, p.link.Conn().Batch())
	p.depart()
}

// withdrawsWaitingMessages reports whether the messages that wait in the store are withdrawn when the link ends.
//
// A bridge's messages may wait for room indefinitely, and the broker delivers them again. A producer that leaves after a
// rejection for lack of a quorum sends everything again from the rejected message on. If the later ones still waited here, they
// would overtake it when the quorum returns (G3). Other publishers may leave without waiting for their outcomes.
func (p *Publisher) withdrawsWaitingMessages() bool {
	return p.bridge || (p.producer != nil && p.lackedQuorum.Load())
}

// noteLackOfQuorum records a rejection if its reason is that this router cannot reach a quorum. err can be nil.
func (p *Publisher) noteLackOfQuorum(err *amqp.Error) {
	if err == nil {
		return
	}
	if reason := err.Info["reason"]; reason == model.ReasonNoQuorum.String() || reason == model.ReasonPartitioned.String() {
		p.lackedQuorum.Store(true)
	}
}

// Settled handles a delivery that the client has settled. It runs on the connection's reader goroutine.
func (p *Publisher) Settled(ref endpoint.DeliveryRef, state amqp.DeliveryState, b *endpoint.Batch) {
	p.clientSettled(ref, b)
	p.abandon(ref, state, b)
}

// StreamEnded handles the end of a large message. whole is false if the client aborted it.
func (p *Publisher) StreamEnded(st *endpoint.Stream, whole bool, b *endpoint.Batch) {
	if d, ok := st.Data().(*Delivery); ok {
		p.fwd.incoming.remove(d)
		d.StreamEnded(whole, b)
	}
}

// Delivered validates and routes a message. It runs on the connection's reader goroutine. A new check of a message
// must also be added to sendImmediately.
func (p *Publisher) Delivered(in *endpoint.Delivery, b *endpoint.Batch) {
	if !p.sendImmediately(in, b) {
		p.Post(in, nil, b)
	}
}

// Refuse rejects a message unseen. A presettled one has no outcome that could carry the error, so its link is ended instead.
func (p *Publisher) Refuse(in *endpoint.Delivery, err *amqp.Error, b *endpoint.Batch) {
	if in.Settled {
		defer p.link.Detach(true, err)
	}
	newDelivery(p, in, in.Format).abort(rejected, err, b)
}

// Post is Delivered for a message that belongs to the transaction of posting, or to none if posting is nil.
func (p *Publisher) Post(in *endpoint.Delivery, posting *Posting, b *endpoint.Batch) {
	d := newDelivery(p, in, in.Format)
	d.source.posting = posting
	d.envelope.conn = p.conn
	d.routing.expects = p.expects
	d.envelope.noCreate = p.access.noCreate
	d.envelope.client = p.client
	d.envelope.user = p.access.permissions.User
	d.envelope.arrived = p.fwd.ticks.Load()
	// If the message cannot be routed, the link's error must name its delivery tag (reportRoutingError).
	if p.relay != nil && in.Settled {
		d.envelope.tag = bytes.Clone(in.Tag)
	}
	defer d.endRead(&p.open)
	if d.stream != nil {
		p.fwd.incoming.add(d)
		p.kept.Add(1)
		d.stream.publisher = p
	}
	if posting != nil && posting.check(d) != nil {
		d.abort(rejected, posting.err, b)
		return
	}
	if in.Format != wire.FormatAMQP && p.relay != nil {
		d.abort(rejected, amqp.Errorf(amqp.ErrCondNotImplemented,
			"cannot read the address of a message with format %#x; publish it on a link with a target address", in.Format), b)
		return
	}
	if err := p.validate(in); err != nil {
		d.abort(rejected, err, b)
		return
	}
	if p.rule != nil {
		p.relayForwarded(d, b)
		return
	}
	var s amqp.Sections
	if err := d.scan(&s); err != nil {
		d.rejectMalformed(err, b)
		return
	}
	p.calls.Published(d.envelope.callPart)
	// The cap applies where a message is first published. An edge has applied it, and what a rule relays was accepted
	// elsewhere and may have grown since, for example as a dead letter.
	if err := content.CheckHeadSize(&s); err != nil && p.edge == nil && !p.bridge {
		d.abort(rejected, err, b)
		if in.Settled {
			p.link.Detach(true, err) // no outcome can carry the error
		}
		return
	}
	if p.edge != nil {
		if err := p.edge.read(d, &s, in.Tag); err != nil {
			d.rejectMalformed(err, b)
			return
		}
		if d.stream != nil {
			p.fwd.incoming.setUser(d)
		}
	}
	if err := checkUserID(p.access.permissions, d, &s); err != nil {
		p.deny(d, err, b)
		return
	}
	if p.relay != nil {
		// The link is anonymous, so the message carries its address.
		p.relayMessage(d, &s, b)
		return
	}
	d.source.origin = p.route
	p.route.delivered(d, &s, b)
}

// validate returns an error unless a message, or the first part of a streamed one, is well-formed. That holds for every
// message format, because most clients ignore the format and would read forged sections in a malformed message.
func (p *Publisher) validate(in *endpoint.Delivery) *amqp.Error {
	if len(in.Message.Bytes()) == 0 {
		return errNoSections // a missing body is tolerated, because Proton sends such messages
	}
	var err error
	// An edge validates its clients' messages, but this router relies on that only if no grant limits the edge.
	checkedByEdge := p.edge != nil && p.access.permissions.Unlimited()
	if in.Stream != nil && p.edge == nil {
		// The link checks a client's stream frame by frame; see NewPublisher.
		err = in.Stream.Malformed()
	} else if !checkedByEdge {
		err = amqp.CheckMessage(in.Message.Bytes(), in.Stream == nil)
	}
	if err != nil {
		return errMalformed(err)
	}
	if in.Format == wire.FormatAMQP {
		return nil
	}
	var s amqp.Sections
	if err := content.ScanHead(&s, in.Message.Bytes()); err != nil {
		return errMalformed(err)
	}
	// The router cannot remove reserved annotations from a message in another format, so it rejects the message.
	return wire.CheckOpaque(&s)
}

var errNoSections = amqp.Errorf(amqp.ErrCondDecodeError, "malformed message: the transfer has no payload; send at least one section")

// settle implements origin for a message that was rejected before it had a route.
func (p *Publisher) settle(d *Delivery, v outcomeKind, err *amqp.Error, b *endpoint.Batch) {
	p.sendOutcome(d, stateOf(v, err), v, true, b)
}

func (p *Publisher) outcomeUnknown(bool) { panic("forward: a message without a route is never stored") }

// sendOutcome sends the outcome of a message to the client. If refund is set, it also returns the message's credit.
func (p *Publisher) sendOutcome(d *Delivery, state amqp.DeliveryState, v outcomeKind, refund bool, b *endpoint.Batch) {
	p.fwd.metrics.outcomes[v].Inc()
	if v != accepted {
		p.calls.Failed(d.envelope.callPart)
	}
	sent := state
	if d.source.posting != nil {
		// The outcome of a transaction's message is wrapped in a transactional state (4.4.1).
		sent = d.source.posting.outcome(state)
	}
	if !d.source.settled {
		p.open.remove(d)
		// In mode second the credit returns when the client settles, so awaitSettlement may take over the refund.
		refund = (p.awaiting == nil || p.awaitSettlement(d, refund)) && refund
		p.link.Settle(d.source.ref, sent, b)
	}
	// An edge's link serves all its clients, so one message must not end it.
	if v == rejected && p.edge == nil {
		p.reportRoutingError(d, state)
	}
	if refund {
		p.link.Grant(1, b)
	}
}

// awaitSettlement records that a delivery on a link in mode second has its outcome. It returns true if no settlement by
// the client is outstanding.
func (p *Publisher) awaitSettlement(d *Delivery, refund bool) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	_, settled := p.settledEarly[d.source.ref]
	delete(p.settledEarly, d.source.ref)
	if settled || !d.source.settleSecond {
		return true
	}
	p.awaiting[d.source.ref] = refund
	return false
}

// clientSettled records that the client has settled a delivery. In mode second that returns its credit.
func (p *Publisher) clientSettled(ref endpoint.DeliveryRef, b *endpoint.Batch) {
	if p.awaiting == nil {
		return // mode first
	}
	p.mu.Lock()
	refund, answered := p.awaiting[ref]
	delete(p.awaiting, ref)
	if !answered {
		p.settledEarly[ref] = struct{}{} // the outcome is still to come
	}
	p.mu.Unlock()
	if refund {
		p.link.Grant(1, b)
	}
}

// endUnknown ends the connection or the link because a message's outcome is unknown. AMQP has no such outcome, and any other
// might be wrong. A presettled message is only counted.
func (p *Publisher) endUnknown(address string, settled bool) {
	p.fwd.metrics.unknown.Inc()
	if settled {
		return
	}
	p.mu.Lock()
	p.unknown++
	n, first := p.unknown, !p.ended
	p.ended = true
	p.mu.Unlock()
	if !first {
		return
	}
	err := amqp.Errorf(amqp.ErrCondDetachForced,
		"the outcome of at least %d messages to %q is unknown: their shard cannot be reached, or an edge lost its uplink",
		n, address)
	err.Info = map[amqp.Symbol]any{wire.InfoOutcomeUnknown: uint32(n)}
	if p.waitsInOutage && !p.fwd.store.RejectsInOutage(address) {
		p.closeConnection(err)
	} else {
		p.link.Detach(true, err)
	}
}

// discardBlocked discards the unsettled messages that wait for admission, which the client will send again. The
// exception is a client that leaves in an orderly way right after sending: it pipelines, and wants no outcome. Its
// messages, like all presettled ones, continue when the store admits them.
func (p *Publisher) discardBlocked(orderly bool, b *endpoint.Batch) {
	var discarded []*Delivery
	p.mu.Lock()
	p.ended = true
	p.closed = true
	for r := range p.routesLocked {
		var remaining []*Delivery
		// A producer resends from its first message that was not stored. Later ones must not overtake that (G3).
		resends := p.producer != nil && p.lackedQuorum.Load()
		for _, d := range r.blocked {
			pipelined := orderly && p.edge == nil && d.stream == nil && d.envelope.isRecent(p.fwd.ticks.Load())
			if d.source.settled || (pipelined && !resends) {
				// No connection is left whose close could end a longer wait.
				d.routing.wait = min(d.routing.wait, store.WaitForFailover)
				remaining = append(remaining, d)
			} else {
				discarded = append(discarded, d)
				resends = p.producer != nil
			}
		}
		r.blocked = remaining
		r.releaseAddressLocked()
	}
	p.mu.Unlock()
	for _, d := range discarded {
		d.abort(released, nil, b)
	}
}

// watch starts or stops following whether an anycast address has consumers.
func (p *Publisher) watch(on bool) {
	if p.route == nil {
		return
	}
	if x := p.route.address.Balancer(); x != nil {
		x.Watch(p, on)
	}
}

// routesLocked iterates over the link's routes.
func (p *Publisher) routesLocked(yield func(*route) bool) {
	if p.route != nil {
		yield(p.route)
		return
	}
	for _, r := range p.relay {
		if !yield(r) {
			return
		}
	}
}
