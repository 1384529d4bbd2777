package publisher

import (
	"unsafe"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// Messages that wait for the consumers of an anycast address (G15).
//
// They are never dropped, and credit does not bound their bytes. Once memory is crowded, each further one therefore holds
// back its link until a consumer takes it. A stalled address then leaves memory for the other traffic of its publishers'
// users. A message from an edge is charged to its own user while it waits, so that the edge's other users do not pay.

// payer returns who is charged while the message waits.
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
	// Each link of an edge has messages on their way when it is held back. Stopping those would stop all its users.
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
