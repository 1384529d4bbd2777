//go:build e2e

package conformance

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// secondAndUnsettled configures a receiver so that the sender settles each delivery after receiving its outcome.
func secondAndUnsettled(a *amqp.Attach) {
	a.RcvSettleMode, a.SndSettleMode = amqp.ReceiverSecond, amqp.SenderUnsettled
}

// 2.6.12: in mode second, the sender settles exactly the deliveries in the receiver's disposition.
func TestS2_6_12_DispositionOfARange(t *testing.T) {
	s := newSession(t)
	rcv := s.attach(amqp.RoleReceiver, freshAddress(), secondAndUnsettled)
	rcv.grant(8)
	snd := s.sender(rcv.remote.Source.Address)
	var ids []uint32
	for range 8 {
		snd.sendSettled(text("message"))
		ids = append(ids, rcv.receive().id)
	}
	rcv.dispose(ids[2], ids[4], false, amqp.Accepted{})
	rcv.wantSettled(ids, 2, 3, 4)
	rcv.dispose(ids[1], ids[5], false, amqp.Released{}) // three of these are already settled
	rcv.wantSettled(ids, 1, 5)
	s.raw(composite(0x15, yes, uint4(ids[7]), null, no, described(ulong1(0x24), list0))) // last defaults to first
	rcv.wantSettled(ids, 7)
	rcv.dispose(ids[0], ids[7], true, amqp.Accepted{}) // settled by the receiver, so no response is due
	s.wantQuiet()
}

// wantSettled expects the target to settle exactly the deliveries at the given indexes of ids.
func (l *link) wantSettled(ids []uint32, which ...int) {
	t := l.p.t
	t.Helper()
	settled := map[uint32]bool{}
	for len(settled) < len(which) {
		d, f := want[*amqp.Disposition](l.p)
		if d.Role != amqp.RoleSender || !d.Settled {
			t.Fatalf("2.6.12: got %s", f)
		}
		for id := d.First; int32(d.Last-id) >= 0; id++ {
			settled[id] = true
		}
	}
	for _, i := range which {
		if !settled[ids[i]] {
			t.Fatalf("settled %v, want %d among them", settled, ids[i])
		}
	}
	if len(settled) != len(which) {
		t.Fatalf("settled %v, want only indexes %v of %v", settled, which, ids)
	}
	l.s.wantQuiet()
}

// 2.7.6 role: each direction has its own delivery-ids.
func TestS2_7_6_RoleOfADisposition(t *testing.T) {
	s := newSession(t)
	rcv := s.attach(amqp.RoleReceiver, freshAddress(), secondAndUnsettled)
	rcv.grant(1)
	s.nextID = 0
	snd := s.sender(rcv.remote.Source.Address)
	snd.sendSettled(text("message"))
	g := rcv.receive()
	// refers to the client's delivery with this id
	s.write(&amqp.Disposition{Role: amqp.RoleSender, First: g.id, Last: g.id, Settled: true, State: amqp.Accepted{}})
	s.wantQuiet()
	rcv.dispose(g.id, g.id, false, amqp.Accepted{})
	rcv.wantSettled([]uint32{g.id}, 0)
}

// 2.6.12: a disposition for a settled delivery has no effect, because dispositions can cross.
func TestS2_6_12_DispositionOfSettledDelivery(t *testing.T) {
	s := newSession(t)
	snd, rcv := pair(s, 2)
	snd.sendSettled(text("message"))
	g := rcv.receive()
	for range 3 {
		rcv.accept(g)
	}
	rcv.dispose(g.id+50, g.id+60, true, amqp.Accepted{}) // nor does one for unknown deliveries
	s.wantQuiet()
	s.p.close()
}

// 2.7.6, 2.5.4: a disposition with a missing or mistyped field ends the session.
func TestS2_7_6_BadDisposition(t *testing.T) {
	for name, body := range map[string][]byte{
		"no fields":           composite(0x15),
		"no first":            composite(0x15, yes),
		"null role":           composite(0x15, null, uint1(0)),
		"ulong first":         composite(0x15, yes, ulong1(0)),
		"ubyte settled":       composite(0x15, yes, uint1(0), null, ubyte(1)),
		"state is not a list": composite(0x15, yes, uint1(0), null, yes, described(ulong1(0x24), map8())),
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			s.raw(body)
			s.wantEnd(ifPosthouse(amqp.ErrCondInvalidField, amqp.ErrCondDecodeError)...)
		})
	}
}

// 1.2, 3.4: the target accepts every encoding of an outcome.
func TestS3_4_EncodingsOfOutcomes(t *testing.T) {
	for name, state := range map[string]enc{
		"list0":               described(ulong1(0x24), list0),
		"list8":               described(ulong1(0x24), list8()),
		"list32":              described(ulong8(0x24), list32()),
		"symbolic descriptor": described(sym8("amqp:accepted:list"), list0),
		"rejected": described(ulong1(0x25),
			list8(composite(0x1d, sym8("test:condition"), str8("text"), map8(sym8("k"), list0)))),
		"rejected, no error": described(sym8("amqp:rejected:list"), list8(null)),
		"released":           described(ulong8(0x26), list0),
		"modified":           described(ulong1(0x27), list8(yes, enc{0x56, 0}, map8(sym8("x-opt-key"), str8("value")))),
		"modified, nulls":    described(ulong1(0x27), list32(null, null, null)),
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			rcv := s.attach(amqp.RoleReceiver, freshAddress(), secondAndUnsettled)
			rcv.grant(1)
			snd := s.sender(rcv.remote.Source.Address)
			snd.sendSettled(text("message"))
			g := rcv.receive()
			s.raw(described(ulong1(0x15), list32(yes, uint4(g.id), uint4(g.id), no, state, null)))
			d := rcv.disposition(amqp.RoleSender, g.id)
			if !d.Settled {
				t.Fatalf("got response %+v", d)
			}
			s.p.close()
		})
	}
}

// 3.4.1: received is not an outcome, so the delivery stays unsettled.
func TestS3_4_1_ReceivedIsNotTerminal(t *testing.T) {
	s := newSession(t)
	rcv := s.attach(amqp.RoleReceiver, freshAddress(), secondAndUnsettled)
	rcv.grant(1)
	snd := s.sender(rcv.remote.Source.Address)
	snd.sendSettled(text("message"))
	g := rcv.receive()
	rcv.dispose(g.id, g.id, false, amqp.Received{SectionNumber: 1, SectionOffset: 3})
	s.wantQuiet()
	rcv.dispose(g.id, g.id, false, amqp.Accepted{})
	rcv.wantSettled([]uint32{g.id}, 0)
}
