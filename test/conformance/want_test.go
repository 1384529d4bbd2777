//go:build e2e

package conformance

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
)

// wantHeader expects the given protocol header.
func (p *peer) wantHeader(want []byte) {
	p.t.Helper()
	if err := p.fill(8, deadline()); err != nil {
		p.t.Fatalf("2.2: got %x (%v), want a protocol header", p.in, err)
	}
	if !bytes.Equal(p.in[:8], want) {
		p.t.Fatalf("2.2: got %q, want the protocol header %q", p.in[:8], want)
	}
	p.in = p.in[8:]
}

// wantEOF expects the end of the stream, with no further bytes.
func (p *peer) wantEOF() {
	p.t.Helper()
	err := p.fill(len(p.in)+1, deadline())
	if len(p.in) > 0 || !errors.Is(err, io.EOF) {
		p.t.Fatalf("got %x (%v), want the end of the stream", p.in, err)
	}
}

// want returns the next frame of type T. It skips flows, and holds transfers and dispositions for later calls.
func want[T amqp.Performative](p *peer) (T, frame) {
	p.t.Helper()
	f := p.find(fmt.Sprintf("%T", *new(T)), func(f frame) bool { _, ok := f.body.(T); return ok })
	return f.body.(T), f
}

// find returns the next frame that satisfies match. wanted describes it for the failure message.
func (p *peer) find(wanted string, match func(frame) bool) frame {
	p.t.Helper()
	if i := slices.IndexFunc(p.held, match); i >= 0 {
		f := p.held[i]
		p.held = slices.Delete(p.held, i, i+1)
		return f
	}
	for {
		f := p.readNonEmpty(wanted)
		if match(f) {
			return f
		}
		switch f.body.(type) {
		case *amqp.Flow:
		case *amqp.Disposition, *amqp.Transfer:
			p.held = append(p.held, f)
		default:
			p.skipIfNotImplemented(f)
			p.t.Fatalf("got %s, want %s", f, wanted)
		}
	}
}

// skipIfNotImplemented skips the test if f is a foreign target's not-implemented error.
func (p *peer) skipIfNotImplemented(f frame) {
	p.t.Helper()
	var err *amqp.Error
	switch b := f.body.(type) {
	case *amqp.Detach:
		err = b.Error
	case *amqp.End:
		err = b.Error
	}
	if foreign() && err != nil && err.Condition == amqp.ErrCondNotImplemented {
		p.t.Skipf("not implemented by the target: %v", err)
	}
}

// wantClose expects a close with one of the conditions, or with any error if none is given. It responds, and expects
// the end of the stream (2.4.3).
func (p *peer) wantClose(conditions ...amqp.Symbol) {
	p.t.Helper()
	c, _ := want[*amqp.Close](p)
	p.checkCondition("close", c.Error, conditions)
	p.tryWrite(frameBytes(0, &amqp.Close{}))
	p.wantNoMore()
}

// wantNoMore expects the end of the stream after a close (2.4.3). The target may wait for the client, so wantNoMore
// half-closes first.
func (p *peer) wantNoMore() {
	p.t.Helper()
	if tcp, ok := p.nc.(*net.TCPConn); ok {
		_ = tcp.CloseWrite()
	}
	p.wantEOF()
}

// ifPosthouse returns conditions for Posthouse and nil for a foreign target. Use it where the specification prescribes
// no condition.
func ifPosthouse(conditions ...amqp.Symbol) []amqp.Symbol {
	if foreign() {
		return nil
	}
	return conditions
}

// wantEnd expects an end with one of the conditions. It responds, and checks that the channel can be reused.
func (s *session) wantEnd(conditions ...amqp.Symbol) {
	s.p.t.Helper()
	s.wantOnlyEnd(conditions...)
	s.p.write(s.channel, &amqp.End{})
	s.p.alive(s.channel)
}

// wantOnlyEnd is like wantEnd, but does not respond.
func (s *session) wantOnlyEnd(conditions ...amqp.Symbol) {
	s.p.t.Helper()
	e, f := want[*amqp.End](s.p)
	if f.channel != s.remoteChannel {
		s.p.t.Fatalf("got an end on channel %d, want channel %d", f.channel, s.remoteChannel)
	}
	s.p.checkCondition("end", e.Error, conditions)
	delete(s.p.sessions, s.remoteChannel)
}

// wantDetach expects a detach with one of the conditions, and responds to it.
func (l *link) wantDetach(conditions ...amqp.Symbol) {
	l.p.t.Helper()
	d, f := want[*amqp.Detach](l.p)
	if f.channel != l.s.remoteChannel || d.Handle != l.remoteHandle {
		l.p.t.Fatalf("got %s, want the detach of handle %d", f, l.remoteHandle)
	}
	l.p.checkCondition("detach", d.Error, conditions)
	l.p.write(l.s.channel, &amqp.Detach{Handle: l.handle, Closed: true})
	l.s.sync()
}

func (p *peer) checkCondition(what string, err *amqp.Error, conditions []amqp.Symbol) {
	p.t.Helper()
	switch {
	case err == nil:
		p.t.Fatalf("%s without error, want %v", what, conditions)
	case len(conditions) > 0 && !slices.Contains(conditions, err.Condition):
		p.t.Fatalf("%s with %v, want %v", what, err, conditions)
	}
}

// wantRefusal expects an error at any scope. Posthouse must use one of the conditions.
func (s *session) wantRefusal(conditions ...amqp.Symbol) {
	s.p.t.Helper()
	conditions = ifPosthouse(conditions...)
	for {
		f := s.p.next()
		switch b := f.body.(type) {
		case *amqp.Flow, *amqp.Disposition, *amqp.Transfer:
			continue
		case *amqp.Attach:
			if f.channel != s.remoteChannel {
				s.p.t.Fatalf("got %s, want an error", f)
			}
			continue // 2.6.3: a refusal starts with an attach
		case *amqp.Detach:
			s.p.checkCondition("detach", b.Error, conditions)
			return
		case *amqp.End:
			s.p.checkCondition("end", b.Error, conditions)
			return
		case *amqp.Close:
			s.p.checkCondition("close", b.Error, conditions)
			return
		}
		s.p.t.Fatalf("got %s, want an error", f)
	}
}

// alive checks that a session can be begun and ended on the channel.
func (p *peer) alive(channel uint16) {
	p.t.Helper()
	s := p.beginOn(channel, &amqp.Begin{IncomingWindow: 1, OutgoingWindow: 1, HandleMax: amqp.DefaultHandleMax})
	s.end()
}

// close closes the connection and checks that no error was pending.
func (p *peer) close() {
	p.t.Helper()
	p.write(0, &amqp.Close{})
	for {
		switch b := p.next().body.(type) {
		case *amqp.Close:
			if b.Error != nil {
				p.t.Fatalf("2.4.3: close response has error %v", b.Error)
			}
			p.wantNoMore()
			return
		case *amqp.End:
			p.t.Fatalf("unexpected end: %v", b.Error)
		case *amqp.Detach:
			p.t.Fatalf("unexpected detach: %v", b.Error)
		} // other frames were in flight
	}
}
