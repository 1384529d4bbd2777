//go:build e2e

package conformance

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// receiverWithBacklog returns a receiver without credit that has n messages waiting.
func receiverWithBacklog(t *testing.T, n int) *link {
	t.Helper()
	p := connect(t, nil)
	s := p.begin(nil)
	address := freshAddress()
	rcv := s.receiver(address, 0)
	pub := p.begin(nil).sender(address)
	for i := range n {
		pub.send(text(fmt.Sprint(i)))
	}
	return rcv
}

// 2.6.7: the target sends exactly as many deliveries as it has credit for.
func TestS2_6_7_CreditIsRespected(t *testing.T) {
	for _, n := range []int{1, 3, 10} {
		t.Run(fmt.Sprint(n), func(t *testing.T) {
			rcv := receiverWithBacklog(t, 12)
			rcv.wantExactly(0)
			rcv.grant(uint32(n))
			rcv.wantExactly(n)
			rcv.grant(uint32(12 - n))
			rcv.wantExactly(12 - n)
		})
	}
}

// 2.6.7: credit is relative to the flow's delivery-count, so deliveries in flight count against it.
func TestS2_6_7_CreditFromAnOlderDeliveryCount(t *testing.T) {
	rcv := receiverWithBacklog(t, 10)
	rcv.grant(3)
	rcv.wantExactly(3)
	f := rcv.flow()
	f.DeliveryCount = amqp.Some(rcv.count - 3) // as if all three were still in flight
	f.LinkCredit = amqp.Some(uint32(5))
	rcv.limit, rcv.maxLimit = rcv.count+2, rcv.count+2
	rcv.s.write(f)
	rcv.wantExactly(2)
}

// 2.6.7: a flow sent before the sender's attach has no delivery-count, which stands for the initial one.
func TestS2_6_7_CreditWithTheAttach(t *testing.T) {
	p := connect(t, nil)
	s := p.begin(nil)
	address := freshAddress()
	a := defaultAttach(amqp.RoleReceiver, unique("link"), address)
	a.Handle = 7
	f := s.flow()
	f.Handle, f.LinkCredit = amqp.Some(a.Handle), amqp.Some(uint32(2))
	p.writeBytes(frameBytes(s.channel, a), frameBytes(s.channel, f))
	rcv := s.attached(a)
	rcv.limit, rcv.maxLimit = rcv.count+2, rcv.count+2
	pub := p.begin(nil).sender(address)
	for range 4 {
		pub.send(text("message"))
	}
	rcv.wantExactly(2)
}

// 2.6.7, 2.6.10: revoking credit stops the link. Nothing arrives after the response to the echo.
func TestS2_6_10_Stop(t *testing.T) {
	p := connect(t, nil)
	s := p.begin(nil)
	rcv := s.receiver(freshAddress(), 10)
	rcv.limit = rcv.count
	f := rcv.flow()
	f.Echo = true
	s.write(f)
	rcv.wantFlow("link-credit 0", func(f *amqp.Flow) bool { return f.LinkCredit == amqp.Some(uint32(0)) })
	pub := p.begin(nil).sender(rcv.remote.Source.Address)
	pub.send(text("message"))
	rcv.wantExactly(0)
	rcv.grant(1)
	rcv.wantExactly(1)
}

// wantFlow waits for a link flow that satisfies match, and skips unsolicited ones.
func (l *link) wantFlow(what string, match func(*amqp.Flow) bool) {
	l.p.t.Helper()
	for until := deadline(); ; {
		f, err := l.p.read(until)
		b, ok := f.body.(*amqp.Flow)
		switch {
		case err != nil:
			l.p.t.Fatalf("2.7.4: no flow with %s; the last is %+v: %v", what, l.lastFlow, err)
		case ok && f.channel == l.s.remoteChannel && b.Handle == amqp.Some(l.remoteHandle) && match(b):
			return
		case f.body != nil && !ok:
			l.p.skipIfNotImplemented(f)
			l.p.held = append(l.p.held, f)
			if _, ended := f.body.(*amqp.End); ended {
				l.p.t.Fatalf("got %s, want a flow with %s", f, what)
			}
		}
	}
}

// 2.6.7: a draining sender sends what it has, advances its delivery-count by the remaining credit, and sends a flow.
func TestS2_6_7_Drain(t *testing.T) {
	for _, c := range []struct {
		messages int
		credit   uint32
	}{{0, 1}, {0, 10}, {2, 10}, {5, 5}, {7, 5}, {0, 0}, {3, 0}} {
		t.Run(fmt.Sprintf("%d messages for credit %d", c.messages, c.credit), func(t *testing.T) {
			rcv := receiverWithBacklog(t, c.messages)
			start := rcv.count
			rcv.drain(c.credit)
			if n := min(c.messages, int(c.credit)); int(rcv.arrived) != n {
				t.Fatalf("%d deliveries before the drain response, want %d", rcv.arrived, n)
			}
			if rcv.count != start+c.credit {
				t.Fatalf("delivery-count %d, want %d", rcv.count, start+c.credit)
			}
			left := c.messages - int(rcv.arrived)
			for range rcv.arrived {
				rcv.receive()
			}
			rcv.grant(5) // the link continues from the new delivery-count
			rcv.wantExactly(min(5, left))
		})
	}
}

// drain grants credit with the drain flag, and waits for the flow that reports it consumed.
func (l *link) drain(credit uint32) {
	l.p.t.Helper()
	l.limit = l.count + credit
	l.maxLimit = max(l.maxLimit, l.limit)
	f := l.flow()
	f.Drain = true
	l.s.write(f)
	l.wantFlow("all credit used", func(f *amqp.Flow) bool {
		return f.LinkCredit == amqp.Some(uint32(0)) && f.DeliveryCount == amqp.Some(l.limit)
	})
	l.count = l.limit
}

// 2.6.7: a link can be drained repeatedly.
func TestS2_6_7_DrainTwice(t *testing.T) {
	rcv := receiverWithBacklog(t, 0)
	for range 3 {
		rcv.drain(4)
	}
	rcv.drain(0)
	rcv.s.p.close()
}

// 2.6.7: a drain may be pipelined behind the attach.
func TestS2_6_7_DrainWithTheAttach(t *testing.T) {
	s := newSession(t)
	a := defaultAttach(amqp.RoleReceiver, unique("link"), freshAddress())
	a.Handle = 7
	f := s.flow()
	f.Handle, f.LinkCredit, f.Drain = amqp.Some(a.Handle), amqp.Some(uint32(2)), true
	s.p.writeBytes(frameBytes(s.channel, a), frameBytes(s.channel, f))
	rcv := s.attached(a)
	rcv.wantFlow("all credit used", func(f *amqp.Flow) bool {
		return f.LinkCredit == amqp.Some(uint32(0)) && f.DeliveryCount == amqp.Some(rcv.count+2)
	})
}

// 2.7.4 echo: the target responds with its flow state.
func TestS2_7_4_EchoOnAReceivingLink(t *testing.T) {
	rcv := receiverWithBacklog(t, 0)
	rcv.limit = rcv.count + 7
	f := rcv.flow()
	f.Echo = true
	rcv.s.write(f)
	rcv.wantFlow("credit 7", func(f *amqp.Flow) bool {
		return f.DeliveryCount == amqp.Some(rcv.count) && f.LinkCredit == amqp.Some(uint32(7)) && !f.Drain
	})
}

func TestS2_7_4_EchoOnASendingLink(t *testing.T) {
	s := newSession(t)
	snd := s.sender(freshAddress())
	snd.waitCredit()
	f := s.flow()
	f.Handle, f.DeliveryCount, f.Available, f.Echo = amqp.Some(snd.handle), amqp.Some(snd.count), amqp.Some(uint32(42)), true
	s.write(f)
	snd.wantFlow("available 42", func(f *amqp.Flow) bool {
		return f.DeliveryCount == amqp.Some(snd.count) && f.LinkCredit.Set && f.Available == amqp.Some(uint32(42))
	})
}

// 2.7.4 echo: a session-only echo gets a response, which may also carry link state.
func TestS2_7_4_EchoOfASession(t *testing.T) {
	s := newSession(t)
	for range 3 {
		s.echo("next-outgoing-id", func(f *amqp.Flow) bool { return f.NextOutgoingID == s.remote.NextOutgoingID })
	}
}

// 2.6.7: only the sender changes the delivery-count. The receiver follows when it advances without a transfer.
func TestS2_6_7_TheTargetFollowsOurDeliveryCount(t *testing.T) {
	s := newSession(t)
	snd := s.sender(freshAddress())
	snd.waitCredit()
	snd.count += 3
	f := s.flow()
	f.Handle, f.DeliveryCount, f.Echo = amqp.Some(snd.handle), amqp.Some(snd.count), true
	s.write(f)
	snd.wantFlow("our delivery-count", func(f *amqp.Flow) bool { return f.DeliveryCount == amqp.Some(snd.count) })
	snd.wantAccepted(snd.send(text("message")))
}

// 2.6.7, RFC 1982: the delivery-count wraps around at 2^32.
func TestS2_6_7_DeliveryCountWraps(t *testing.T) {
	s := newSession(t)
	const initial = 0xfffffffd
	snd := s.attach(amqp.RoleSender, freshAddress(), func(a *amqp.Attach) { a.InitialDeliveryCount = amqp.Some(uint32(initial)) })
	for range 8 {
		snd.wantAccepted(snd.send(text("message")))
		f := s.flow()
		f.Handle, f.DeliveryCount, f.Echo = amqp.Some(snd.handle), amqp.Some(snd.count), true
		s.write(f)
		snd.wantFlow("our delivery-count, and credit", func(f *amqp.Flow) bool {
			return f.DeliveryCount == amqp.Some(snd.count) && f.LinkCredit.Value > 0
		})
	}
}

// 2.8.18: exceeding the credit detaches the link. The deliveries stay unsettled, so that the target grants no more.
func TestS2_8_18_TransferLimitExceeded(t *testing.T) {
	p := connect(t, nil)
	s := p.begin(nil)
	address := endToEndAddress()
	rcv := s.receiver(address, 2000)
	snd := p.begin(nil).sender(address)
	snd.waitCredit()
	n := snd.limit - snd.count
	if n > 1000 {
		unsupported(t, "a credit small enough to be exceeded (it gives %d)", n)
	}
	for range n {
		snd.transfer(snd.delivery(), text("within"))
	}
	for range n {
		rcv.receive() // all have arrived, and none is settled
	}
	snd.transfer(snd.delivery(), text("beyond"))
	snd.wantDetach(amqp.ErrCondTransferLimitExceeded)
}

// 2.7.3 incomplete-unsettled: a receiver with an incomplete map gets no new deliveries.
func TestS2_7_3_NothingNewForAnIncompleteUnsettledMap(t *testing.T) {
	p := connect(t, nil)
	s := p.begin(nil)
	rcv := s.attach(amqp.RoleReceiver, freshAddress(), func(a *amqp.Attach) {
		a.Unsettled, a.IncompleteUnsettled = []amqp.UnsettledDelivery{{Tag: []byte("tag")}}, true
	})
	rcv.grant(5)
	p.begin(nil).sender(rcv.remote.Source.Address).send(text("message"))
	rcv.wantExactly(0)
}

// 2.7.3 max-message-size: a receiver gets no message above its limit.
func TestS2_7_3_ClientMaxMessageSize(t *testing.T) {
	p := connect(t, nil)
	s := p.begin(nil)
	rcv := s.attach(amqp.RoleReceiver, freshAddress(), func(a *amqp.Attach) { a.MaxMessageSize = 200 })
	rcv.grant(5)
	snd := p.begin(nil).sender(rcv.remote.Source.Address)
	snd.send(describedData(300))
	snd.send(describedData(20))
	if g := rcv.receive(); len(g.payload) > 200 {
		t.Fatalf("got %d bytes", len(g.payload))
	}
}
