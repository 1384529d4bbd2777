package publisher

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// takeShortcut sends a presettled message to the only subscriber of its address without a Delivery, which saves a quarter of the
// work. With more subscribers the saving is small. If it returns false, it has done nothing, and the caller takes the general path.
func (p *Publisher) takeShortcut(in *endpoint.Delivery, b *endpoint.Batch) bool {
	r := p.route
	// A delivery state means that the message may belong to a transaction.
	simpleTransfer := in.Settled && in.Stream == nil && in.State == nil && in.Format == wire.FormatAMQP
	if !simpleTransfer || r == nil || !r.isAdmitted(in.Read) {
		return false
	}
	needsDelivery := p.sender.tagsMessages || p.producer != nil || r.dedup.All || r.endToEnd
	receiver := r.address.Targets().SoleSubscriber()
	if needsDelivery || receiver == nil {
		return false
	}
	var s amqp.Sections
	if !p.isPlain(&s, in.Message.Bytes()) || !receiver.SendSettled(in.Message, b) {
		return false
	}
	p.manager.metrics.outcomes[delivery.Accepted].Inc()
	p.link.Grant(1, b)
	return true
}

// isPlain scans a message into s, and reports whether it is valid, is authorized, and reaches subscribers unchanged and at once.
func (p *Publisher) isPlain(s *amqp.Sections, payload []byte) bool {
	if len(payload) == 0 || len(payload) > content.MaxHeadSize || amqp.CheckMessage(payload, true) != nil || content.ScanHead(s, payload) != nil {
		return false
	}
	delay, err := s.Delay()
	isDue := err == nil && delay == amqp.Delay{}
	isUnchanged := !s.Has(amqp.SectionDeliveryAnnotations) && wire.RemoveReserved(s) == nil
	isAuthorized := p.access.permissions.Unlimited() || p.access.permissions.CheckUserID(s) == nil
	return isDue && isUnchanged && isAuthorized && delivery.CallPartOf(s) == delivery.NoCall
}
