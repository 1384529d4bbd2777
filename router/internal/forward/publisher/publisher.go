package publisher

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Publisher is a link on which a [Sender] publishes, either to a fixed address or, on an anonymous link, to the address in each
// message. The link has a window of Config.LinkCredit messages, and regains a credit with each outcome.
type Publisher struct {
	manager       *Manager
	link          *endpoint.Receiver
	route         *route            // nil for an anonymous link
	relay         map[string]*route // by address; set only for an anonymous link; entries are guarded by mu
	chargedRoutes int               // idle routes that relay may keep besides the free first route; guarded by mu
	sender        Sender

	memory  *buffer.UserMemory
	expects store.AddressType // from the target's capabilities

	// withdrawn is the store.Publish.Cancel of the link's messages. Close closes the channel if the messages that wait in the
	// store must no longer be stored (withdrawsWaitingMessages). It is nil unless the sender redelivers or names a producer.
	withdrawn chan struct{}
	outage    linkOutage

	access      publisherAccess
	calls       *delivery.CallCounter // see Options.Calls
	orphaned    func(endpoint.Link)   // see Options.Orphaned
	conn        uint64                // see Options.Conn
	client      selector.ClientHash   // not used for an edge, which sends a hash with each message
	containerID string                // cached, because reading it would lock the connection

	producer  *[16]byte // from the link property (producer.go); may be nil
	container *[16]byte // from the container-id, computed on first use; owned by the reader goroutine

	mu            sync.Mutex
	ended         bool   // the link is gone, or this router is detaching the link
	closed        bool   // the link is gone; each idle route releases its address
	withheld      uint32 // credit withheld because of pressure
	pressure      store.Pressure
	pressureSince time.Time
	rejectedOnce  bool // under full pressure, the client has had a rejection and gets no credit

	// Both maps are nil unless the link uses receiver settle mode second. awaiting holds the deliveries that have an outcome but
	// are not settled, and whether settling returns a credit. settledEarly holds the deliveries that the client settled before
	// the outcome.
	awaiting     map[endpoint.DeliveryRef]bool
	settledEarly map[endpoint.DeliveryRef]struct{}

	loggedRefusal atomic.Bool // see recordRefusal

	bundle   openBundle
	open     delivery.Index
	pacer    delivery.Pacer
	retained atomic.Int32 // Counts messages in open transactions or anycast backlogs, and streams whose bytes are still needed.
}

// Options describes the link of a new publisher.
type Options struct {
	// Address is the canonical target address. It is empty for an anonymous link.
	Address string
	// Expects is the address type that the target's capabilities ask for.
	Expects store.AddressType
	// Producer is the result of Manager.ProducerID.
	Producer *[16]byte
	// Sender is the kind of sender. The default is an ordinary client.
	Sender Sender
	// WaitsInOutage makes the link's messages wait during an outage, unless the policy says otherwise (outage.go).
	WaitsInOutage bool
	// CreditIsRevocable is set for a client that is known to tolerate the withdrawal of credit.
	CreditIsRevocable bool
	// MustDeclare keeps the link's messages from auto-creating queues, regardless of the user's permissions.
	MustDeclare bool
	// Actor identifies the client or the edge in the audit log. The caller must also call SetPermissions.
	Actor auth.Actor
	// Conn is the number of the link's connection at this router, for subscriber.Options.NoLocal.
	Conn uint64
	// Calls counts the requests and replies of the link's connection. It may be nil.
	Calls *delivery.CallCounter
	// Orphaned is called on the reader goroutine when the link's temporary address is deleted. If Orphaned is nil, the link is
	// detached.
	Orphaned func(endpoint.Link)
}

// New returns the Publisher for a link whose attach is pending. The caller must call Start before accepting the link, and Close
// when the link is gone.
func (mgr *Manager) New(link *endpoint.Receiver, opts Options) *Publisher {
	p := &Publisher{manager: mgr, link: link, producer: opts.Producer, expects: opts.Expects, conn: opts.Conn, sender: opts.Sender}
	p.memory = mgr.cfg.Memory.Of(link.Conn().Budget())
	link.Pin() // until releaseOrLinger
	if p.sender.redelivers || opts.Producer != nil {
		p.withdrawn = make(chan struct{})
	}
	p.access.actor = opts.Actor
	p.access.mustDeclare = opts.MustDeclare
	p.outage.waits = opts.WaitsInOutage && !p.sender.retries
	p.outage.creditIsRevocable = opts.CreditIsRevocable
	p.calls = opts.Calls
	p.orphaned = opts.Orphaned
	p.containerID = link.Conn().Remote().ContainerID
	p.client = selector.HashClient(naming.UserOf(link.Conn()), p.containerID)
	p.sender.attached(link, opts.Address)
	if !p.sender.validates {
		link.CheckStreams() // An edge checks its clients' streams, and may then wrap the message; see content.Message.Unwrap.
	}
	link.JoinStreams()
	pacedBytes := min(mgr.cfg.SubscriberWindow.Bytes, mgr.cfg.Budget.Limit()/32)
	p.pacer = delivery.Pacer{Link: link, Limit: pacedBytes, MayThrottle: !p.sender.sharesLink}
	if p.sender.sendsOneMessage() {
		// The link carries only one message, so only a delayed outcome, and not credit, can pace the edge's client.
		p.pacer.Limit = 0
	}
	if opts.Address == "" {
		p.relay = map[string]*route{}
		mgr.relays.Add(p)
	} else {
		p.route = &route{p: p, address: mgr.cfg.Table.Acquire(opts.Address)}
		p.route.wasQueue = p.detectsRemovedQueue() && mgr.store.Distribution(opts.Address) == store.Queue
		if p.sender.followsAdmission() {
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
	p.manager.publishers.Add(p)
	p.watch(true)
	p.UpdateCredit()
}

// Close unregisters a publisher whose link is gone.
func (p *Publisher) Close(how endpoint.Detached) {
	mgr := p.manager
	mgr.publishers.Remove(p)
	if endedByBadMessage(how) {
		p.recordRefusal("", how.Err)
	}
	if p.withdrawsWaitingMessages() {
		close(p.withdrawn)
	}
	if p.relay != nil {
		mgr.relays.Remove(p)
	} else {
		name := p.route.address.Name
		p.watch(false)
		if p.sender.sharesLink && how.Lost {
			// The edge's clients may still use the address, and the edge may reconnect.
			mgr.cfg.Temporaries.DetachLater(name, p.link)
		} else {
			mgr.cfg.Temporaries.Detach(name, p.link)
		}
		p.sender.detached(name)
	}
	p.discardBlocked(how.Orderly, p.link.Conn().Batch())
	p.releaseOrLinger()
}

// endedByBadMessage reports whether package endpoint has detached a link because a message exceeded max-message-size, or because
// a later part of a stream was malformed. Such a message gets no outcome.
func endedByBadMessage(how endpoint.Detached) bool {
	if !how.Lost || !how.Local || how.Err == nil {
		return false
	}
	return how.Err.Condition == amqp.ErrCondMessageSizeExceeded || how.Err.Condition == amqp.ErrCondDecodeError
}

// withdrawsWaitingMessages reports whether the messages that wait in the store are withdrawn when the link ends. There are two
// cases:
//   - A bridge's messages may wait for room indefinitely, and the external broker redelivers them anyway.
//   - A producer that disconnects after a rejection for lack of a quorum resends everything from the rejected message on. Later
//     messages that still waited here would overtake the rejected message when the quorum returns (G3).
//
// Other publishers may disconnect without waiting for outcomes, so their messages are kept.
func (p *Publisher) withdrawsWaitingMessages() bool {
	return p.sender.redelivers || (p.producer != nil && p.outage.lackedQuorum.Load())
}

// StreamEnded handles the end of a stream. complete is false if the client has aborted the stream.
func (p *Publisher) StreamEnded(st *endpoint.Stream, complete bool, b *endpoint.Batch) {
	p.manager.incoming.remove(st)
	delivery.StreamEnded(st, complete, b)
}

// HandleAddressDeleted implements temporary.DeletionHandler.
func (p *Publisher) HandleAddressDeleted() bool {
	if p.orphaned != nil {
		p.orphaned(p.link)
	}
	return p.orphaned != nil
}

// Refuse rejects a message without inspecting it. A presettled message has no outcome that could carry the error, so the link is
// detached instead.
func (p *Publisher) Refuse(in *endpoint.Delivery, err *amqp.Error, b *endpoint.Batch) {
	if in.Settled {
		defer p.link.Detach(true, err)
	}
	p.newMessage(in).Refuse(delivery.Rejected, err, b)
}

// Delivered validates and routes a message, on the connection's reader goroutine. posting is nil unless the message is part of a
// transaction. Bundled messages bypass the checks here, so a new check must also be added to isPlain.
func (p *Publisher) Delivered(in *endpoint.Delivery, posting *Posting, b *endpoint.Batch) {
	if p.joinBundle(in, b) {
		return
	}
	p.sendBundle(b) // this message must not overtake the open bundle
	m := p.newMessage(in)
	m.posting = posting
	defer m.endRead()
	if m.IsStream() {
		p.manager.incoming.add(in.Stream, "")
		p.retained.Add(1)
		m.OnStreamRelease(func() { p.retained.Add(-1) })
	}
	if posting != nil && posting.check(m) != nil {
		m.Refuse(delivery.Rejected, posting.err, b)
		return
	}
	if in.Format != wire.FormatAMQP && p.relay != nil {
		m.Refuse(delivery.Rejected, amqp.Errorf(amqp.ErrCondNotImplemented,
			"cannot read the address of a message with format %#x; publish it on a link with a target address", in.Format), b)
		return
	}
	if err := p.validate(in); err != nil {
		m.Refuse(delivery.Rejected, err, b)
		return
	}
	if p.sender.namesOrigins {
		p.relayForwarded(m, b)
		return
	}
	var s amqp.Sections
	if err := m.Scan(&s); err != nil {
		m.rejectMalformed(err, b)
		return
	}
	p.calls.Published(m.CallPart)
	if err := content.CheckHeadSize(&s); err != nil && !p.sender.acceptedElsewhere {
		m.Refuse(delivery.Rejected, err, b)
		if in.Settled {
			p.link.Detach(true, err) // no outcome can carry the error
		}
		return
	}
	if p.sender.tagsMessages {
		if err := p.readTag(m, &s, in.Tag); err != nil {
			m.rejectMalformed(err, b)
			return
		}
		if m.IsStream() {
			p.manager.incoming.add(in.Stream, m.user)
		}
	}
	if err := CheckUserID(p.access.permissions, &m.Content, &s); err != nil {
		p.deny(m, err, b)
		return
	}
	if p.relay != nil {
		// The link is anonymous, so the message carries its address.
		p.relayMessage(m, &s, b)
		return
	}
	p.route.delivered(m, &s, b)
}

// validate returns an error unless a message, or the first part of a stream, is well-formed. Every message format is checked,
// because most clients ignore the format and would read forged sections in a malformed message.
func (p *Publisher) validate(in *endpoint.Delivery) *amqp.Error {
	if len(in.Message.Bytes()) == 0 {
		return errNoSections // a missing body is tolerated, because Proton sends such messages
	}
	var err error
	// An edge validates its clients' messages, but this router trusts that check only if no grant limits the edge.
	checkedBySender := p.sender.validates && p.access.permissions.Unlimited()
	if in.Stream != nil && !p.sender.validates {
		// The link checks a client's stream frame by frame; see New.
		err = in.Stream.Malformed()
	} else if !checkedBySender {
		err = amqp.CheckMessage(in.Message.Bytes(), in.Stream == nil)
	}
	if err != nil {
		return delivery.ErrMalformed(err)
	}
	if in.Format == wire.FormatAMQP {
		return nil
	}
	var s amqp.Sections
	if err := content.ScanHead(&s, in.Message.Bytes()); err != nil {
		return delivery.ErrMalformed(err)
	}
	// The router cannot remove reserved annotations from a message in another format, so a message with such annotations is
	// rejected.
	return wire.CheckOpaque(&s)
}

var errNoSections = amqp.Errorf(amqp.ErrCondDecodeError, "malformed message: the transfer has no payload; send at least one section")

// discardBlocked discards the unsettled messages that wait for admission when the link is gone, because the client will resend
// them. The exception is a client that closes in an orderly way right after sending, because such a client is pipelining and
// wants no outcome. That client's messages, like all presettled messages, keep waiting for admission.
func (p *Publisher) discardBlocked(orderly bool, b *endpoint.Batch) {
	var discarded []*message
	p.mu.Lock()
	p.ended = true
	p.closed = true
	for r := range p.routesLocked {
		var remaining []*message
		// A producer resends from the first message that was not stored. Later messages must not overtake that message (G3).
		resends := p.producer != nil && p.outage.lackedQuorum.Load()
		for _, m := range r.blocked {
			pipelined := orderly && !p.sender.sharesLink && !m.IsStream() && m.isRecent()
			if m.IsSettled() || (pipelined && !resends) {
				// The router ends a wait for recovery by closing the client's connection. The link is gone, so the message may
				// wait only for a failover.
				m.wait = min(m.wait, store.WaitForFailover)
				remaining = append(remaining, m)
			} else {
				discarded = append(discarded, m)
				resends = p.producer != nil
			}
		}
		r.blocked = remaining
		r.releaseAddressLocked()
	}
	p.mu.Unlock()
	for _, m := range discarded {
		m.Refuse(delivery.Released, nil, b)
	}
}

// watch starts or stops the credit updates from the balancer of an anycast address, which follow changes of consumers.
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
