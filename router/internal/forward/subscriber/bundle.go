package subscriber

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// TakesBundles reports whether the subscriber can be given a whole bundle, which is a batch of small presettled messages that is
// routed as one delivery. That requires a client that gets every message, settled and unchanged. The result never changes.
func (s *Subscriber) TakesBundles() bool { return s.takesBundles }

func takesBundles(s *Subscriber) bool {
	attach := s.Link.Remote()
	mayBeTooLarge := attach.MaxMessageSize != 0 && attach.MaxMessageSize < wire.MaxBundleMessageLen
	return s.mode != amqp.SenderUnsettled && !s.HasSelector() && !s.wildcard && !mayBeTooLarge
}

// sendBundleLocked sends as many messages of a bundle as the link accepts. It updates c, and reports whether no message is left.
func (s *Subscriber) sendBundleLocked(c *buffer.Copy, b *endpoint.Batch) (done bool) {
	d := c.Delivery
	var payloads [wire.MaxBundleMessages][]byte
	rest := d.Content.Encoded()
	for i := range c.Sent + c.Messages {
		payloads[i], rest = wire.CutBundle(rest)
	}
	messages := payloads[c.Sent:][:c.Messages]
	sent := 0
	if s.hasGapLocked() && s.sendWithGapLocked(d.Content.Buffer(), messages[0], b) {
		sent++
	}
	sent += s.Link.SendSettled(d.Content.Buffer(), messages[sent:], b)
	if sent == 0 {
		return false
	}
	c.Sent += uint8(sent)
	c.Messages -= uint8(sent)
	s.set.Metrics.Sent.Add(float64(sent))
	s.touchLocked()
	// Marking the bundle as taken lets its publisher regain the credit. Do that only if all the bundle's messages were sent.
	if c.Messages == 0 {
		s.markTaken(d, b)
	}
	return c.Messages == 0
}

// sendWithGapLocked sends one message of a bundle, annotated with the gap report (the count of the messages that the client has
// missed). It returns false if nothing was sent.
func (s *Subscriber) sendWithGapLocked(bundle *endpoint.Message, message []byte, b *endpoint.Batch) bool {
	if s.Link.Credit() == 0 {
		return false // without credit, encoding the report would be wasted work
	}
	out := endpoint.Outgoing{Message: bundle, Settled: true}
	head, tail := content.BundledMessageWithGap(message, s.gap.annotation(s.opts.Source.Address, s.dropped))
	if !s.replaceHead(&out, head, tail) {
		return false
	}
	if _, err := s.Link.Send(&out, b); err != nil {
		return false
	}
	s.gap = gap{}
	return true
}
