package publisher

import (
	"unsafe"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// This file accounts for the memory of messages that wait in the router for a consumer of an anycast address, where each message
// goes to one consumer (the distribution balanced or closest).
//
// These messages are never dropped, and link credit bounds only their number, not their bytes. Stalled consumers could therefore
// make one address take the memory that the same user's other traffic needs. To prevent that, a message that starts to wait while
// its user is short of memory throttles the publisher's link, until a consumer takes that message.
//
// An edge router sends the messages of many users on one link. Each of those messages is charged to the user who published it, so
// that the edge's other users are not affected (G15).

// payer returns the memory of the user who is charged while the message waits.
func (m *message) payer() *buffer.UserMemory {
	p := m.publisher
	if !p.sender.sharesLink {
		return p.memory
	}
	return p.manager.cfg.Memory.Of(p.manager.cfg.Budget.For(m.user))
}

// CheckBacklog implements delivery.Payer.
func (m *message) CheckBacklog() *amqp.Error {
	p, payer := m.publisher, m.payer()
	// Throttling an edge's link does not stop the messages that the edge has already sent. If the memory is full, reject those
	// messages. The alternative, to stop reading the connection, would stop all users of the edge.
	sharesConnection := p.sender.sharesLink && payer.User() != ""
	if sharesConnection && (payer.IsFull() || p.memory.IsFull()) {
		return errNoMemory
	}
	return nil
}

// EnterBacklog implements delivery.Payer.
func (m *message) EnterBacklog() (leave func()) {
	const overhead = delivery.BufferedOverhead + int64(unsafe.Sizeof(*m))
	p, payer, payload := m.publisher, m.payer(), m.Content.Buffer()
	p.retained.Add(1)
	payer.Charge(overhead)
	payer.Hold(payload)
	holdsBack := payer.UnderPressure()
	if holdsBack {
		p.link.HoldBack(true)
	}
	return func() {
		if holdsBack {
			p.link.HoldBack(false)
		}
		payer.Unhold(payload)
		payer.Release(overhead)
		p.retained.Add(-1)
	}
}
