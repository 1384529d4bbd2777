package publisher

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// A bundle combines several small, presettled messages of one link into a single delivery. Routers then pay the cost of
// forwarding once per bundle, and not once per message (see package delivery). This file builds bundles at the publisher's
// router.

// maxBundleBytes is the size at which a bundle is full. The last message may take the bundle beyond this size, and a routing
// label is added, but the total still fits into half of a connection's read buffer.
const maxBundleBytes = 28 << 10

// openBundle is the bundle that a link's next message may join. The connection's reader goroutine owns it. Bundling adds no
// delay, because a bundle stays open only if the link's next message has already been read.
type openBundle struct {
	payload  *endpoint.Message // nil if no bundle is open
	messages uint8
	priority endpoint.Priority
}

// joinBundle adds a message to the link's bundle, and sends the bundle unless more messages may join. If the message cannot be
// bundled, joinBundle does nothing and returns false.
func (p *Publisher) joinBundle(in *endpoint.Delivery, b *endpoint.Batch) bool {
	bundle, message := &p.bundle, in.Message.Bytes()
	// A message with a delivery state (in.State) is not bundled, because it may belong to a transaction.
	isSimple := in.Settled && in.Stream == nil && in.State == nil && in.Format == wire.FormatAMQP && len(message) <= wire.MaxBundleMessageLen
	isOpen := bundle.payload != nil
	if !isSimple || !(isOpen || p.mayBeginBundle(in)) {
		return false
	}
	var s amqp.Sections
	if !p.isPlain(&s, message) {
		return false
	}
	priority := p.route.priority
	if p.route.perMessagePriority {
		header, _ := s.Header() // isPlain has validated the header
		priority = header.Priority
	}
	if class := priorityClass(priority); class != bundle.priority {
		p.sendBundle(b)
		bundle.priority = class
	}
	if bundle.payload == nil {
		bundle.payload = endpoint.NewGrowingMessage(p.memory.Budget)
	}
	header := wire.BundleHeader(message)
	bundle.payload = bundle.payload.Append(header[:], message)
	bundle.messages++
	isFull := bundle.messages == wire.MaxBundleMessages || len(bundle.payload.Bytes()) >= maxBundleBytes
	if isFull || !in.More {
		p.sendBundle(b)
	}
	return true
}

// mayBeginBundle reports whether the link, the address and the receivers allow a new bundle that begins with the given message.
func (p *Publisher) mayBeginBundle(in *endpoint.Delivery) bool {
	r := p.route
	if !in.More || r == nil || !r.isAdmitted(in.Read) {
		return false
	}
	needsOwnDelivery := p.sender.tagsMessages || p.producer != nil || r.dedup.All || r.endToEnd
	// Only topics get bundles, so r.typed must be set: it is false for temporary, balanced and closest addresses. TakesBundles is
	// false if this router would have to split the bundle at once for its receivers, which would save nothing.
	return !needsOwnDelivery && r.typed && r.address.Targets().TakesBundles()
}

// sendBundle distributes the link's open bundle, if any.
func (p *Publisher) sendBundle(b *endpoint.Batch) {
	bundle := p.bundle
	if bundle.payload == nil {
		return
	}
	p.bundle = openBundle{priority: bundle.priority}
	m := p.newMessage(&endpoint.Delivery{Message: bundle.payload, Settled: true})
	bundle.payload.Release()
	m.route = p.route
	m.BundleLen = bundle.messages
	m.Priority = bundle.priority
	m.OnEnqueue = true
	m.admitted(false)
	p.route.distribute(m, b)
	m.reusable = true
	m.endRead()
}

// isPlain scans a small message into s, and reports whether the message is valid, is authorized, and reaches subscribers
// unchanged and without a delay.
func (p *Publisher) isPlain(s *amqp.Sections, payload []byte) bool {
	if len(payload) == 0 || amqp.CheckMessage(payload, true) != nil || content.ScanHead(s, payload) != nil {
		return false
	}
	delay, err := s.Delay()
	isDue := err == nil && delay == amqp.Delay{}
	isUnchanged := !s.Has(amqp.SectionDeliveryAnnotations) && wire.RemoveReserved(s) == nil
	isAuthorized := p.access.permissions.Unlimited() || p.access.permissions.CheckUserID(s) == nil
	return isDue && isUnchanged && isAuthorized && delivery.CallPartOf(s) == delivery.NoCall
}
