//go:build e2e

package conformance

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// 2.6.4, 2.6.6: the response to a detach has the same closed flag.
func TestS2_6_4_DetachResponse(t *testing.T) {
	for name, role := range map[string]amqp.Role{"sender": amqp.RoleSender, "receiver": amqp.RoleReceiver} {
		for kind, closed := range map[string]bool{"detached": false, "closed": true} {
			t.Run(name+" "+kind, func(t *testing.T) {
				s := newSession(t)
				l := s.attach(role, freshAddress(), nil)
				l.detach(closed)
				if l.closed != closed {
					t.Fatalf("detach with closed=%t got a response with closed=%t", closed, l.closed)
				}
				s.wantQuiet()
				s.p.close()
			})
		}
	}
}

// 2.7.7: a detach with an error also gets a response.
func TestS2_7_7_DetachWithError(t *testing.T) {
	s := newSession(t)
	l := s.receiver(freshAddress(), 5)
	s.write(&amqp.Detach{Handle: l.handle, Closed: true, Error: amqp.Errorf("test:condition", "a test")})
	l.detached()
	s.p.close()
}

// 2.6.4: a link that was detached but not closed can be reattached by name.
func TestS2_6_4_Reattach(t *testing.T) {
	s := newSession(t)
	address, name := freshAddress(), unique("again")
	rcv := s.receiver(address, 10)
	for i := range 3 {
		snd := s.attach(amqp.RoleSender, address, func(a *amqp.Attach) { a.Name, a.InitialDeliveryCount = name, amqp.Some(uint32(i)) })
		id := snd.send(text("message"))
		rcv.accept(rcv.receive())
		snd.wantAccepted(id)
		snd.detach(false)
	}
	s.p.close()
}

// 2.6.4: an attach may be pipelined behind the detach of the same link.
func TestS2_6_4_PipelinedReattach(t *testing.T) {
	for name, role := range map[string]amqp.Role{"sender": amqp.RoleSender, "receiver": amqp.RoleReceiver} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			address := freshAddress()
			l := s.attach(role, address, nil)
			again := defaultAttach(role, l.name, address)
			again.Handle = l.handle
			s.p.writeBytes(frameBytes(s.channel, &amqp.Detach{Handle: l.handle}), frameBytes(s.channel, again))
			l.detached()
			s.attached(again).detach(true)
			s.p.close()
		})
	}
}

// 2.7.4, 2.7.7, 2.8.17: a frame for an unattached handle ends the session with unattached-handle.
func TestS2_8_17_UnattachedHandle(t *testing.T) {
	flow := &amqp.Flow{IncomingWindow: 1, OutgoingWindow: 1, Handle: amqp.Some(uint32(77)), NextIncomingID: amqp.Some(uint32(0))}
	transfer := &amqp.Transfer{Handle: 77, DeliveryID: amqp.Some(uint32(0)), DeliveryTag: []byte("t"), MessageFormat: amqp.Some(uint32(0))}
	for name, body := range map[string]amqp.Performative{"flow": flow, "transfer": transfer,
		"detach": &amqp.Detach{Handle: 77, Closed: true}} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			s.receiver(freshAddress(), 1)
			s.write(body)
			s.wantEnd(amqp.ErrCondUnattachedHandle)
		})
	}
}

// 2.8.17: a transfer after the client's own detach uses an unattached handle.
func TestS2_8_17_TransferAfterDetach(t *testing.T) {
	s := newSession(t)
	snd := s.sender(freshAddress())
	snd.waitCredit()
	snd.detach(true)
	snd.transfer(snd.delivery(), text("late"))
	s.wantEnd(amqp.ErrCondUnattachedHandle)
}

func TestS2_8_17_DetachTwice(t *testing.T) {
	s := newSession(t)
	l := s.receiver(freshAddress(), 1)
	l.detach(true)
	s.write(&amqp.Detach{Handle: l.handle, Closed: true})
	s.wantEnd(amqp.ErrCondUnattachedHandle)
}

// 2.7.4: a flow after the client's own detach uses an unattached handle.
func TestS2_7_4_FlowAfterDetach(t *testing.T) {
	deviation(t, "a flow for a recently detached handle is ignored, because go-amqp may send one after its detach",
		"want an end", func(t testing.TB) {
			s := newSession(t)
			l := s.receiver(freshAddress(), 1)
			l.detach(true)
			s.write(l.flow())
			s.p.writeBytes(heartbeat(0))
			if e, ok := s.endOrSync().(*amqp.End); !ok || e.Error == nil || e.Error.Condition != amqp.ErrCondUnattachedHandle {
				t.Fatalf("got %+v, want an end with unattached-handle", e)
			}
		})
}

// endOrSync attaches a link, and returns the attach response or the end or close that precedes it.
func (s *session) endOrSync() amqp.Performative {
	s.p.t.Helper()
	a := defaultAttach(amqp.RoleReceiver, unique("sync"), freshAddress())
	a.Handle = s.newHandle()
	s.write(a)
	for {
		switch b := s.p.next().body.(type) {
		case *amqp.End, *amqp.Attach, *amqp.Close:
			return b
		}
	}
}

// failedSender returns a sending link that the target has detached with an error. It does not respond to the detach.
func failedSender(s *session) *link {
	s.p.t.Helper()
	snd := s.sender(freshAddress())
	snd.waitCredit()
	d := snd.delivery()
	d.DeliveryTag = nil
	snd.transfer(d, text("without a tag"))
	f := s.p.find("a detach", func(f frame) bool {
		switch f.body.(type) {
		case *amqp.Detach, *amqp.End, *amqp.Close:
			return true
		}
		return false
	})
	b, ok := f.body.(*amqp.Detach)
	if !ok {
		unsupported(s.p.t, "link-scoped errors: got %s", f)
	}
	if b.Handle != snd.remoteHandle || !b.Closed || b.Error == nil {
		s.p.t.Fatalf("2.6.5: got %s", f)
	}
	return snd
}

// 2.6.5: input for a link that was detached with an error ends the session.
func TestS2_6_5_ErrantLink(t *testing.T) {
	for name, input := range map[string]func(*link) amqp.Performative{
		"transfer":    func(l *link) amqp.Performative { return l.delivery() },
		"flow":        func(l *link) amqp.Performative { return l.flow() },
		"disposition": func(l *link) amqp.Performative { return &amqp.Disposition{Role: amqp.RoleSender, Settled: true} },
	} {
		t.Run(name, func(t *testing.T) {
			deviation(t, "frames that may have been in flight during the detach are discarded", "want an end", func(t testing.TB) {
				s := newSession(t)
				l := failedSender(s)
				s.write(input(l))
				if e, ok := s.endOrSync().(*amqp.End); !ok || e.Error == nil || e.Error.Condition != amqp.ErrCondErrantLink {
					t.Fatalf("got %+v, want an end with errant-link", e)
				}
			})
		})
	}
}

// 2.6.5: a pipelined attach of a failed link also ends the session.
func TestS2_6_5_PipelinedReattach(t *testing.T) {
	s := newSession(t)
	l := failedSender(s)
	a := defaultAttach(amqp.RoleSender, l.name, freshAddress())
	a.Handle = s.newHandle()
	s.write(a)
	s.wantEnd(amqp.ErrCondErrantLink)
}

// 2.6.5: a resuming attach of a failed link, which has an unsettled map, is allowed.
func TestS2_6_5_Resume(t *testing.T) {
	s := newSession(t)
	l := failedSender(s)
	a := defaultAttach(amqp.RoleSender, l.name, freshAddress())
	a.Handle = s.newHandle()
	a.Unsettled = []amqp.UnsettledDelivery{}
	s.write(&amqp.Detach{Handle: l.handle, Closed: true})
	s.write(a)
	delete(s.links, l.remoteHandle)
	s.attached(a)
	s.wantQuiet()
}

// 2.6.5: a link error does not affect other links.
func TestS2_6_5_OtherLinksAreUnaffected(t *testing.T) {
	s := newSession(t)
	snd, rcv := pair(s, 5)
	bad := failedSender(s)
	s.write(&amqp.Detach{Handle: bad.handle, Closed: true})
	snd.send(text("message"))
	rcv.accept(rcv.receive())
	s.p.close()
}

// 2.7.6: the unsettled deliveries of a detached link stay live, so a later outcome counts.
func TestS2_7_6_DispositionAfterDetach(t *testing.T) {
	deviation(t, "the unsettled deliveries of a detached link are reported as lost; 2.6.13 lets the sender resend them",
		"not settled", func(t testing.TB) {
			p := connect(t, nil)
			s := p.begin(nil)
			rcv := s.attach(amqp.RoleReceiver, freshAddress(), func(a *amqp.Attach) { a.RcvSettleMode = amqp.ReceiverSecond })
			rcv.grant(1)
			p.begin(nil).sender(rcv.remote.Source.Address).send(text("message"))
			g := rcv.receive()
			rcv.detach(false)
			rcv.dispose(g.id, g.id, false, amqp.Accepted{})
			for _, f := range s.sync() {
				if d, ok := f.body.(*amqp.Disposition); ok && d.Role == amqp.RoleSender && d.First == g.id && d.Settled {
					return
				}
			}
			t.Fatal("the delivery was not settled")
		})
}
