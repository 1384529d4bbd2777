//go:build e2e

package conformance

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// 2.6.12: delivery-ids form one sequence per session, which the harness always checks, and delivery-tags are unique
// among a link's unsettled deliveries.
func TestS2_6_12_DeliveryIDsAndTags(t *testing.T) {
	p := connect(t, nil)
	s, pub := p.begin(nil), p.begin(nil)
	rcvs := []*link{s.receiver(freshAddress(), 20), s.receiver(freshAddress(), 20)}
	for _, rcv := range rcvs {
		snd := pub.sender(rcv.remote.Source.Address)
		for range 20 {
			snd.send(text("message"))
		}
	}
	for _, rcv := range rcvs {
		tags := map[string]bool{}
		for range 20 {
			g := rcv.receive()
			if tags[string(g.tag)] {
				t.Fatalf("duplicate delivery-tag %x", g.tag)
			}
			tags[string(g.tag)] = true
		}
	}
}

// 2.6.12, RFC 1982: the client's delivery-ids wrap around at 2^32.
func TestS2_6_12_DeliveryIDsWrap(t *testing.T) {
	s := newSession(t)
	snd := s.sender(freshAddress())
	s.nextID = 0xfffffffe
	var ids []uint32
	for range 5 {
		ids = append(ids, snd.send(text("message")))
	}
	for _, id := range ids {
		snd.wantAccepted(id)
	}
	s.p.close()
}

// 2.6.12: a delivery-id cannot be reused.
func TestS2_6_12_DeliveryIDReuse(t *testing.T) {
	s := newSession(t)
	snd, _ := pair(s, 5)
	id := snd.send(text("message"))
	d := snd.delivery()
	d.DeliveryID = amqp.Some(id)
	snd.transfer(d, text("another"))
	s.wantRefusal()
}

// 2.6.12, 2.8.7: a delivery-tag has 0 to 32 octets, and can be reused once its delivery is settled.
func TestS2_6_12_DeliveryTags(t *testing.T) {
	for name, tag := range map[string]string{"empty": "", "one": "a", "zero": "\x00", "longest": string(make([]byte, 32))} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			snd, rcv := pair(s, 3)
			for range 3 {
				snd.waitCredit()
				d := snd.delivery()
				d.DeliveryTag = []byte(tag)
				snd.transfer(d, text("message"))
				rcv.accept(rcv.receive())
				snd.wantAccepted(d.DeliveryID.Value)
			}
		})
	}
}

// 2.8.7: a delivery-tag of more than 32 octets is an error.
func TestS2_8_7_DeliveryTagTooLong(t *testing.T) {
	s := newSession(t)
	snd := s.sender(freshAddress())
	snd.waitCredit()
	d := snd.delivery()
	d.DeliveryTag = make([]byte, 33)
	snd.transfer(d, text("message"))
	s.wantRefusal(amqp.ErrCondInvalidField, amqp.ErrCondDecodeError)
}

// 2.6.12: an unsettled delivery gets a terminal outcome, which in mode first also settles it.
func TestS2_6_12_UnsettledGetsOutcome(t *testing.T) {
	s := newSession(t)
	snd, rcv := pair(s, 1)
	id := snd.send(text("message"))
	rcv.accept(rcv.receive())
	if d := snd.outcome(id); !d.Settled || !amqp.IsOutcome(d.State) {
		t.Fatalf("got disposition %+v", d)
	}
}

// 2.7.5 settled: a pre-settled delivery gets no disposition.
func TestS2_7_5_SettledGetsNoDisposition(t *testing.T) {
	s := newSession(t)
	snd, rcv := pair(s, 3)
	for range 3 {
		snd.sendSettled(text("message"))
		rcv.accept(rcv.receive())
	}
	s.wantQuiet()
}

// 2.8.2: the target respects the snd-settle-mode in its attach.
func TestS2_8_2_SenderSettleModes(t *testing.T) {
	for name, mode := range map[string]amqp.SenderSettleMode{"unsettled": amqp.SenderUnsettled, "settled": amqp.SenderSettled} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			rcv := s.attach(amqp.RoleReceiver, freshAddress(), func(a *amqp.Attach) { a.SndSettleMode = mode })
			rcv.grant(4)
			snd := s.sender(rcv.remote.Source.Address)
			for i := range 4 {
				if i%2 == 0 {
					snd.send(text("message"))
				} else {
					snd.sendSettled(text("message"))
				}
				g := rcv.receive()
				if m := rcv.remote.SndSettleMode; m != amqp.SenderMixed && g.settled != (m == amqp.SenderSettled) {
					t.Fatalf("mode %d, but the delivery has settled=%t", m, g.settled)
				}
			}
		})
	}
}

// 2.7.5 settled: the client must respect its own snd-settle-mode.
func TestS2_7_5_SettledAgainstTheMode(t *testing.T) {
	for name, c := range map[string]struct {
		mode    amqp.SenderSettleMode
		settled bool
	}{"unsettled in mode settled": {amqp.SenderSettled, false}, "settled in mode unsettled": {amqp.SenderUnsettled, true}} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			snd := s.attach(amqp.RoleSender, freshAddress(), func(a *amqp.Attach) { a.SndSettleMode = c.mode })
			snd.waitCredit()
			d := snd.delivery()
			d.Settled = amqp.Some(c.settled)
			snd.transfer(d, text("message"))
			s.wantRefusal()
		})
	}
}

// 2.8.3, 2.7.5 rcv-settle-mode: a receiver in mode second sends its outcome unsettled, and settles after the sender.
func TestS2_8_3_TheTargetAsReceiverInModeSecond(t *testing.T) {
	s := newSession(t)
	address := freshAddress()
	rcv := s.receiver(address, 3)
	snd := s.attach(amqp.RoleSender, address, func(a *amqp.Attach) { a.RcvSettleMode = amqp.ReceiverSecond })
	if snd.remote.RcvSettleMode != amqp.ReceiverSecond {
		unsupported(t, "rcv-settle-mode second")
	}
	for range 3 {
		id := snd.send(text("message"))
		rcv.accept(rcv.receive())
		if d := snd.outcome(id); d.Settled || !amqp.IsOutcome(d.State) {
			t.Fatalf("got disposition %+v", d)
		}
		s.write(&amqp.Disposition{Role: amqp.RoleSender, First: id, Last: id, Settled: true, State: amqp.Accepted{}})
	}
	s.wantQuiet()
}

// 2.7.5, 2.7.6: batchable is only a hint, and never delays a disposition indefinitely.
func TestS2_7_5_Batchable(t *testing.T) {
	s := newSession(t)
	snd, rcv := pair(s, 1)
	snd.waitCredit()
	d := snd.delivery()
	d.Batchable = true
	snd.transfer(d, text("message"))
	g := rcv.receive()
	s.write(&amqp.Disposition{Role: amqp.RoleReceiver, First: g.id, Last: g.id, Settled: true, State: amqp.Accepted{}, Batchable: true})
	snd.wantAccepted(d.DeliveryID.Value)
}
