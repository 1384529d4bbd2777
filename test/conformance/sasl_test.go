//go:build e2e

package conformance

import (
	"bytes"
	"encoding/binary"

	"github.com/posthouse/posthouse/router/amqp"
)

// nextSASL reads and validates the next SASL frame (5.3.1).
func (p *peer) nextSASL() amqp.SASLBody {
	t := p.t
	t.Helper()
	until := deadline()
	if err := p.fill(8, until); err != nil {
		t.Fatalf("no SASL frame received: %v, %x", err, p.in)
	}
	size, offset := binary.BigEndian.Uint32(p.in), 4*uint32(p.in[4])
	if p.in[5] != 1 || size > 512 || offset < 8 || offset > size {
		t.Fatalf("5.3.1: not a SASL frame: %x", p.in)
	}
	if err := p.fill(int(size), until); err != nil {
		t.Fatalf("incomplete SASL frame: %v", err)
	}
	body, err := amqp.DecodeSASL(bytes.Clone(p.in[offset:size]))
	if err != nil {
		t.Fatalf("5.3.1: %v: %x", err, p.in[:size])
	}
	p.in = p.in[size:]
	return body
}

// mechanisms exchanges SASL headers and returns the target's mechanisms.
func (p *peer) mechanisms() []amqp.Symbol {
	p.t.Helper()
	p.writeBytes(header(3, 1, 0, 0))
	p.wantHeader(header(3, 1, 0, 0))
	m, ok := p.nextSASL().(*amqp.SASLMechanisms)
	if !ok || len(m.Mechanisms) == 0 {
		p.t.Fatalf("5.3.2: got %+v, want sasl-mechanisms", m)
	}
	return m.Mechanisms
}

// wantOutcome expects a sasl-outcome with the given code.
func (p *peer) wantOutcome(code amqp.SASLCode) {
	p.t.Helper()
	o, ok := p.nextSASL().(*amqp.SASLOutcome)
	if !ok || o.Code != code {
		p.t.Fatalf("5.3.3.5: got %+v, want the outcome %d", o, code)
	}
}

// logIn authenticates with PLAIN.
func (p *peer) logIn(user, password string) {
	p.t.Helper()
	p.mechanisms()
	p.writeBytes(saslFrame(plain(user, password)))
	p.wantOutcome(amqp.SASLOK)
}

// plain returns the body of a sasl-init for PLAIN.
func plain(user, password string) []byte {
	return composite(0x41, sym8("PLAIN"), bin8("\x00"+user+"\x00"+password))
}
