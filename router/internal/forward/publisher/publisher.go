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
//
// A route carries the link's messages to one address, in order. An edge is an edge router, whose link carries the messages of its
// own clients. The package comment defines the other terms.
type Publisher struct {
	manager *Manager
	link    *endpoint.Receiver
	route   *route            // nil for an anonymous link
	relay   map[string]*route // An anonymous link's routes, by address; nil for other links. The entries are guarded by mu.
	// The number of routes in relay whose memory the link has been charged for. The first route is free. Guarded by mu.
	chargedRoutes int
	sender        Sender

	memory  *buffer.UserMemory
	expects store.AddressType // topic or queue, if the target's capabilities ask for a type

	// withdrawn is closed when the link ends, if the link's messages that still wait in the store are to be canceled; see
	// withdrawsWaitingMessages. It is nil unless the sender redelivers (Sender.redelivers) or the link names a producer.
	withdrawn chan struct{}
	outage    linkOutage

	access   publisherAccess
	calls    *delivery.CallCounter // counts the connection's requests and replies; may be nil
	orphaned func(endpoint.Link)   // called when the link's temporary address is deleted; may be nil

	acceptsLostReplies bool   // Options.AcceptsLostReplies
	conn               uint64 // the number of the link's connection at this router
	// A hash of the client's user and container-id. It is not used for an edge, which sends such a hash with each message.
	client      selector.ClientHash
	containerID string // cached, because reading it would lock the connection

	producer  *[16]byte // the producer that the link names for deduplication (producer.go), or nil
	container *[16]byte // The producer derived from the container-id, computed on first use. Owned by the reader goroutine.

	mu            sync.Mutex
	ended         bool   // the link is gone, or this router is detaching the link
	closed        bool   // Close has run, so each route releases its table.Address once idle
	withheld      uint32 // by how many credits the link's window is reduced under pressure (low memory or disk space)
	pressure      store.Pressure
	pressureSince time.Time
	// rejectedOnce takes away all of the link's credit. Under full pressure the link keeps one credit, so that a rejection can
	// tell the client the reason, and that rejection sets the flag. The flag is also set while an anycast address has no
	// consumers.
	rejectedOnce bool

	// In receiver settle mode second, the client settles first. Both maps are nil in the other mode.
	//   - awaiting: deliveries that have an outcome, but that the client has not settled. True means that settling returns a
	//     credit.
	//   - settledEarly: deliveries that the client has settled, but that have no outcome yet.
	awaiting     map[endpoint.DeliveryRef]bool
	settledEarly map[endpoint.DeliveryRef]struct{}

	loggedRefusal atomic.Bool // a refusal has been logged; only a link's first refusal is logged

	bundle openBundle
	open   delivery.Index // the deliveries that the sender may still settle
	pacer  delivery.Pacer
	// retained counts three kinds of the link's messages: those that an open transaction still needs, those that wait for an
	// anycast consumer, and streams (large messages that are forwarded while they arrive) whose bytes are still in use. These
	// messages refer to the Publisher, so it lingers after the link's end while retained is above 0; see isReferenced.
	retained atomic.Int32
}

// Options describes the link of a new publisher.
type Options struct {
	// Address is the canonical target address. It is empty for an anonymous link.
	Address string
	// Expects is the address type that the target's capabilities ask for.
	Expects store.AddressType
	// Producer identifies the producer that the link names for deduplication, or is nil. Manager.ProducerID computes the value.
	Producer *[16]byte
	// Sender is the kind of sender. The default is an ordinary client.
	Sender Sender
	// WaitsInOutage makes the link's messages wait instead of being rejected while the store cannot take messages, for example
	// for lack of a quorum. The policy can override the option (outage.go).
	WaitsInOutage bool
	// CreditIsRevocable is set for a client that is known to tolerate the withdrawal of credit.
	CreditIsRevocable bool
	// MustDeclare keeps the link's messages from auto-creating queues, regardless of the user's permissions.
	MustDeclare bool
	// AcceptsLostReplies gives a message to a temporary address the outcome accepted, instead of released, if the address is gone
	// or unreachable. RabbitMQ does the same for direct reply-to. Its Go client retries a released reply for 9 s, and serves no
	// other request meanwhile, so one requester that exits would otherwise stall the responder for everyone.
	AcceptsLostReplies bool
	// Actor identifies the client or the edge in the audit log. The caller must also call SetPermissions.
	Actor auth.Actor
	// Conn is the number of the link's connection at this router. A subscriber uses the number to filter out the messages of its
	// own connection (subscriber.Options.NoLocal).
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
	link.Pin() // releaseOrLinger unpins the link
	if p.sender.redelivers || opts.Producer != nil {
		p.withdrawn = make(chan struct{})
	}
	p.access.actor = opts.Actor
	p.access.mustDeclare = opts.MustDeclare
	p.outage.waits = opts.WaitsInOutage && !p.sender.retries
	p.outage.creditIsRevocable = opts.CreditIsRevocable
	p.calls = opts.Calls
	p.orphaned = opts.Orphaned
	p.acceptsLostReplies = opts.AcceptsLostReplies
	p.containerID = link.Conn().Remote().ContainerID
	p.client = selector.HashClient(naming.UserOf(link.Conn()), p.containerID)
	p.sender.attached(link, opts.Address)
	if !p.sender.validates {
		// Check each frame of a streamed message on arrival. An edge's link is exempt, because the edge has checked its clients'
		// streams, and may then have put the message in a wrapper (content.Message.Unwrap).
		link.CheckStreams()
	}
	link.JoinStreams()
	pacedBytes := min(mgr.cfg.SubscriberWindow.Bytes, mgr.cfg.Budget.Limit()/32)
	p.pacer = delivery.Pacer{Link: link, Limit: pacedBytes, MayThrottle: !p.sender.sharesLink}
	if p.sender.sendsOneMessage() {
		// An edge has attached this link for a single large message, so withholding credit cannot slow the edge's client down.
		// With a limit of 0, the pacer slows the client down by delaying the outcome while the message waits for a subscriber.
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
			// The connection to an edge was lost, but the edge may reconnect, and its clients may still use the address. So the
			// link keeps a temporary address alive for a while longer.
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
//   - The sender is a bridge from an external broker. The messages could wait for room indefinitely, and the broker redelivers
//     them anyway.
//   - The sender is a named producer, and has had a message rejected for lack of a quorum. After reconnecting, the producer
//     resends everything from the rejected message on. If later messages kept waiting here, they would be stored ahead of the
//     resent message when the quorum returns, which breaks the order (G3).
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
// transaction.
//
// A small presettled message may instead join a bundle, in which several messages are routed as one. Such a message bypasses the
// checks below, so any new check must also be added to isPlain, which decides what may be bundled.
func (p *Publisher) Delivered(in *endpoint.Delivery, posting *Posting, b *endpoint.Batch) {
	if p.joinBundle(in, b) {
		return
	}
	p.sendBundle(b) // Send the bundle that is being collected first, so that this message does not overtake the bundled messages.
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
			p.link.Detach(true, err) // a presettled message has no outcome to carry the error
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

// validate returns an error unless a message, or the first part of a stream, is well-formed. A message is checked as AMQP
// whatever message-format it declares. Most receiving clients ignore the format and parse the message anyway, so they would read
// forged sections in a malformed message.
func (p *Publisher) validate(in *endpoint.Delivery) *amqp.Error {
	if len(in.Message.Bytes()) == 0 {
		// Only an empty payload is refused. A message that just lacks a body is valid here, because Proton sends such messages.
		return errNoSections
	}
	var err error
	// An edge validates its clients' messages. This router relies on that check only if the edge has unlimited permissions, and
	// checks again if a grant restricts the edge.
	checkedBySender := p.sender.validates && p.access.permissions.Unlimited()
	if in.Stream != nil && !p.sender.validates {
		// The link has already checked the stream's first frames, because New called CheckStreams.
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
	// Clients must not set the annotations that Posthouse reserves. The router can strip them only from a message in the standard
	// AMQP format, so a message in any other format is rejected if it has them.
	return wire.CheckOpaque(&s)
}

var errNoSections = amqp.Errorf(amqp.ErrCondDecodeError, "malformed message: the transfer has no payload; send at least one section")

// discardBlocked runs when the link is gone. It discards the messages that still wait for the store's admission (route.blocked),
// because the client will resend them. Two kinds of messages keep waiting, because nobody will resend them:
//   - presettled messages;
//   - messages sent just before an orderly close, which shows that the client is pipelining and wants no outcome.
func (p *Publisher) discardBlocked(orderly bool, b *endpoint.Batch) {
	var discarded []*message
	p.mu.Lock()
	p.ended = true
	p.closed = true
	for r := range p.routesLocked {
		var remaining []*message
		// resends says that the client will resend the remaining messages, even those that it has pipelined. That is the case for
		// a named producer once one of its messages has been rejected for lack of a quorum, or is discarded below, because the
		// producer resends from that message on. Keeping the later messages would store them out of order (G3).
		resends := p.producer != nil && p.outage.lackedQuorum.Load()
		for _, m := range r.blocked {
			pipelined := orderly && !p.sender.sharesLink && !m.IsStream() && m.isRecent()
			if m.IsSettled() || (pipelined && !resends) {
				// Keep the message, but let it wait only as long as a failover takes, and not through a whole outage. The router
				// can end an unlimited wait only by closing the client's connection, which does not help once the link is gone.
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

// watch registers or unregisters the publisher with the balancer of an anycast address. While registered, the publisher has its
// credit updated whenever the address's consumers change.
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
