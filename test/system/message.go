package system

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

const (
	maxDelay = 2 * time.Second
	// Nodes store and forward a message of over 1 MiB in parts.
	minLargeBody = 1100 << 10
	maxBody      = 2500 << 10
	bodyOffsets  = 1 << 12
	maxSmallBody = 620
	// oversizedBody exceeds every small max-bytes, but a node does not stream it.
	oversizedBody = 16 << 10
	// messageOverhead bounds what a stored message has besides its body.
	messageOverhead = 400
	// deliveryOverhead bounds what a delivery has besides its body and its gap report, unless it is a dead letter.
	deliveryOverhead = 370
)

// bodies holds random bytes, of which each body is a slice.
var bodies = sync.OnceValue(func() []byte {
	b := make([]byte, maxBody+bodyOffsets)
	_, _ = rand.NewChaCha8([32]byte{}).Read(b) // it never fails
	return b
})

func (m *message) body() []byte { return bodies()[m.id%bodyOffsets:][:m.size] }

// newMessage returns a message that uses some of the run's features.
func (p *plan) newMessage(r random, f *flow, address string) *message {
	m := &message{flow: f, address: address, color: oneOf(r, red, blue), priority: amqp.DefaultPriority, size: 20 + r.IntN(maxSmallBody-20)}
	m.isPoison = p.maybe(r, failingHandlers, 2)
	if p.maybe(r, groups, 60) {
		m.group = fmt.Sprint("group-", r.IntN(4))
	}
	if p.maybe(r, lastValue, 60) {
		m.key = fmt.Sprint("key-", r.IntN(5))
	}
	if p.uses(priority) {
		m.priority = uint8(r.IntN(10))
	}
	if p.maybe(r, oversized, 1.5) {
		m.size = oversizedBody
	}
	if p.maybe(r, largeMessages, 0.5) {
		m.size = minLargeBody + r.IntN(maxBody-minLargeBody)
	}
	m.isTyped = p.uses(typedSelectors) && m.size <= maxSmallBody // deliveryOverhead has no room for more properties
	// A delay must be shorter than the time to live, so a message has only one of them.
	if f.hasTTL && r.chance(20) {
		m.ttl = r.between(time.Millisecond, 4*time.Second)
	} else if p.maybe(r, delays, 15) {
		m.delay = r.between(10*time.Millisecond, maxDelay)
	}
	return m
}

// plainMessage returns a message that every subscription of its address takes, and that nothing delays or drops.
func plainMessage(f *flow, address string) *message {
	return &message{flow: f, address: address, color: white, priority: amqp.DefaultPriority, size: 20}
}

var typedProperties = amqp.Map{{Key: "u", Value: amqp.UUID{15: 0xab}}, {Key: "c", Value: amqp.Char('A')}, {Key: "f", Value: float32(0.1)}}

func (m *message) encode() *amqp.Message {
	encoded := &amqp.Message{
		Header:                &amqp.Header{Durable: true, Priority: m.priority, FirstAcquirer: true},
		Properties:            &amqp.Properties{MessageID: uint64(m.id), GroupID: m.group},
		ApplicationProperties: amqp.Map{{Key: "color", Value: m.color}},
		Data:                  [][]byte{m.body()},
	}
	if m.isTyped {
		encoded.ApplicationProperties = append(encoded.ApplicationProperties, typedProperties...)
	}
	if m.key != "" {
		encoded.ApplicationProperties = append(encoded.ApplicationProperties, amqp.MapEntry{Key: "last_value_key", Value: m.key})
	}
	if m.ttl > 0 {
		encoded.Header.TTL = amqp.Some(uint32(m.ttl.Milliseconds()))
	}
	if m.delay > 0 {
		encoded.MessageAnnotations = amqp.Map{{Key: amqp.Symbol("x-opt-delivery-delay"), Value: m.delay.Milliseconds()}}
	}
	return encoded
}

// add numbers a message that is about to be sent for the first time.
func (h *history) add(m *message) {
	h.record(func() {
		m.id = len(h.messages)
		m.sent = period{h.now(), never}
		m.outcome = unknown
		h.messages = append(h.messages, m)
	})
}

// arrived completes d from what a consumer has received, and records it.
func (h *history) arrived(d *delivery, got *amqp.Message) {
	d.outcome = unknown
	d.sequence = field[uint64](got.MessageAnnotations, "x-opt-posthouse-sequence")
	d.isCopy = field[uint64](got.MessageAnnotations, "x-opt-posthouse-copy-of") != 0
	if got.Header != nil {
		d.firstAcquirer = got.Header.FirstAcquirer
		d.deliveryCount = got.Header.DeliveryCount
	}
	d.gap = gapOf(got)
	if origin := field[amqp.Map](got.MessageAnnotations, "x-opt-posthouse-dead-letter"); origin != nil {
		d.deadLetter = &deadLetter{text(origin, "subscription"), text(origin, "reason"), field[uint64](origin, "sequence")}
	}
	h.record(func() {
		d.at = h.now()
		d.message = h.messages[got.Properties.MessageID.(uint64)]
		h.deliveries = append(h.deliveries, d)
	})
	if !bytes.Equal(bytes.Join(got.Data, nil), d.message.body()) {
		h.problem("G1: message %d has arrived with another body", d.message.id)
	}
}

// gapOf returns the gap that a message reports, or nil.
func gapOf(m *amqp.Message) *gap {
	report := field[amqp.Map](m.MessageAnnotations, "x-opt-posthouse-gap")
	if report == nil {
		return nil
	}
	g := &gap{messages: field[uint64](report, "messages"), total: field[uint64](report, "total"), causes: map[string]uint64{}}
	for _, cause := range field[amqp.Map](report, "causes") {
		g.causes[fmt.Sprint(cause.Key)] = cause.Value.(uint64)
	}
	for _, item := range field[[]any](report, "ranges") {
		r := item.(amqp.Map)
		g.ranges = append(g.ranges, gapRange{field[uint64](r, "from"), field[uint64](r, "through"), field[uint64](r, "messages"), text(r, "cause")})
	}
	g.isUpperBound = field[bool](report, "upper-bound")
	_, hasUnknownCause := report.Get("unknown-cause")
	_, awaitsRouters := report.Get("partitioned-unknown")
	g.isUnknown = hasUnknownCause || awaitsRouters
	return g
}

// field returns the value of a key, or zero if it is absent. It panics if the value has another type.
func field[T any](m amqp.Map, key string) (value T) {
	if v, ok := m.Get(key); ok {
		return v.(T)
	}
	return value
}

// text returns a value that may be a string or a symbol.
func text(m amqp.Map, key string) string { return fmt.Sprint(field[any](m, key)) }
