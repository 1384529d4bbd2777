package forwardtest

import (
	"strconv"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Encode returns a message with a body of size bytes. Selectors see name as the application property "name".
func Encode(name string, size int) []byte {
	m := amqp.Message{ApplicationProperties: amqp.Map{{Key: "name", Value: name}}, Data: [][]byte{make([]byte, size)}}
	return m.Append(nil)
}

// Numbers returns the numbers from first to last, inclusive, as message names.
func Numbers(first, last int) (names []string) {
	for i := first; i <= last; i++ {
		names = append(names, strconv.Itoa(i))
	}
	return names
}

// Message is a delivery that acts as its own delivery.Origin, and records the results.
type Message struct {
	*delivery.Delivery

	t       *testing.T
	results events[delivery.Kind]
}

// NewMessage returns a message to the address "news". The message is end to end: its outcome comes from the receivers' outcomes.
// The caller must distribute the message, for example with Router.Distribute.
func (r *Router) NewMessage(name string, size int) *Message {
	return r.NewEncodedMessage(Encode(name, size))
}

// NewEncodedMessage is like NewMessage for a message that the caller has encoded.
func (r *Router) NewEncodedMessage(encoded []byte) *Message {
	m := &Message{t: r.t}
	payload := endpoint.NewMessage(encoded, r.Budget)
	envelope := delivery.Envelope{Address: "news", Priority: endpoint.PriorityNormal}
	m.Delivery = delivery.NewLocal(m, envelope, content.New(payload, wire.FormatAMQP))
	must(r.t, m.Scan(new(amqp.Sections)))
	return m
}

// NewBundle is like NewMessage for a bundle, which is a single delivery for several small, presettled messages.
func (r *Router) NewBundle(names ...string) *Message {
	payload := endpoint.NewGrowingMessage(r.Budget)
	for _, name := range names {
		message := Encode(name, 0)
		header := wire.BundleHeader(message)
		payload = payload.Append(header[:], message)
	}
	m := &Message{t: r.t}
	envelope := delivery.Envelope{Address: "news", Priority: endpoint.PriorityNormal, Presettled: true, BundleLen: uint8(len(names))}
	m.Delivery = delivery.NewLocal(m, envelope, content.New(payload, wire.FormatAMQP))
	return m
}

// Paced turns m into a paced topic message, and returns m. A paced message holds its publisher's credit until a subscriber takes
// it.
func (m *Message) Paced() *Message {
	m.OnEnqueue = true
	m.Pace(nil)
	return m
}

// Settle implements delivery.Origin.
func (m *Message) Settle(result delivery.Result, _ *endpoint.Batch) { m.results.add(result.Kind) }

// WantResults checks the results since the last call.
func (m *Message) WantResults(want ...delivery.Kind) {
	m.t.Helper()
	equalLists(m.t, "the origin got the results", m.results.take(), want)
}

// Distribute gives m to the receivers of an address, and returns m.
func (r *Router) Distribute(address string, m *Message) *Message {
	a := r.Table.Acquire(address)
	defer r.Table.Release(a)
	r.Table.Distribute(m.Delivery, a, table.Source{}, nil)
	synctest.Wait()
	return m
}

// Publish distributes a small, paced message for each name.
func (r *Router) Publish(address string, names ...string) (all []*Message) {
	for _, name := range names {
		all = append(all, r.Distribute(address, r.NewMessage(name, 0).Paced()))
	}
	return all
}

// CountPaced returns how many of the messages hold credit.
func CountPaced(all []*Message) (n int) {
	for _, m := range all {
		if m.IsPaced() {
			n++
		}
	}
	return n
}
