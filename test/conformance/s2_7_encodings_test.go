//go:build e2e

package conformance

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// 2.7.4, 2.5.4: a flow with a missing or mistyped field ends the session.
func TestS2_7_4_BadFlow(t *testing.T) {
	for name, body := range map[string][]byte{
		"no fields":           composite(0x13),
		"no outgoing-window":  composite(0x13, null, uint1(1), uint1(1)),
		"null window":         composite(0x13, null, null, uint1(1), uint1(1)),
		"ulong handle":        composite(0x13, null, uint1(1), uint1(1), uint1(1), ulong1(5)),
		"ubyte for drain":     composite(0x13, null, uint1(1), uint1(1), uint1(1), uint1(5), null, uint1(1), null, ubyte(1)),
		"list for properties": composite(0x13, null, uint1(1), uint1(1), uint1(1), uint1(5), null, uint1(1), null, no, no, list0),
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			s.attach(amqp.RoleReceiver, freshAddress(), func(a *amqp.Attach) { a.Handle = 5 })
			s.raw(body)
			s.wantEnd(ifPosthouse(amqp.ErrCondInvalidField, amqp.ErrCondDecodeError)...)
		})
	}
}

// 1.2, 1.3.1: the target accepts every encoding of a flow. Each grants one credit.
func TestS2_7_4_EncodingsOfFlow(t *testing.T) {
	for name, body := range map[string][]byte{
		"least": composite(0x13, null, uint1(200), uint1(0), uint1(0), uint1(5), null, uint1(1)),
		"wide": described(ulong8(0x13),
			list32(null, uint4(200), uint4(0), uint4(0), uint4(5), null, uint4(1), uint4(0), enc{0x56, 0}, enc{0x56, 0})),
		"symbolic descriptor": described(sym8("amqp:flow:list"), list8(null, uint1(200), enc{0x43}, enc{0x43}, uint1(5), null, uint1(1))),
		"nulls to the end":    composite(0x13, null, uint1(200), uint1(0), uint1(0), uint1(5), null, uint1(1), null, null, null, null),
		"properties": composite(0x13, null, uint1(200), uint1(0), uint1(0), uint1(5),
			null, uint1(1), null, no, no, map32(sym8("x"), list8(yes))),
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			rcv := s.attach(amqp.RoleReceiver, freshAddress(), func(a *amqp.Attach) { a.Handle = 5 })
			rcv.limit, rcv.maxLimit = rcv.count+1, rcv.count+1
			s.raw(body)
			snd := s.sender(rcv.remote.Source.Address)
			snd.sendSettled(text("message"))
			rcv.receive()
		})
	}
}

// 2.7.7, 2.5.4: a detach with a missing or mistyped field ends the session.
func TestS2_7_7_BadDetach(t *testing.T) {
	for name, body := range map[string][]byte{
		"no fields":       composite(0x16),
		"null handle":     composite(0x16, null, yes),
		"ulong handle":    composite(0x16, ulong1(5), yes),
		"uint for closed": composite(0x16, uint1(5), uint1(1)),
		"bare error":      composite(0x16, uint1(5), yes, list8(sym8("x"))),
		"no condition":    composite(0x16, uint1(5), yes, composite(0x1d)),
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			s.attach(amqp.RoleReceiver, freshAddress(), func(a *amqp.Attach) { a.Handle = 5 })
			s.raw(body)
			s.wantEnd(ifPosthouse(amqp.ErrCondInvalidField, amqp.ErrCondDecodeError)...)
		})
	}
}

// 1.2, 1.3.1: the target accepts every encoding of a detach.
func TestS2_7_7_EncodingsOfDetach(t *testing.T) {
	failure := described(sym8("amqp:error:list"), list32(sym32("test:condition"), str32("text"), map32(sym8("k"), yes)))
	for name, body := range map[string][]byte{
		"least":               composite(0x16, uint1(5)),
		"wide":                described(ulong8(0x16), list32(uint4(5), enc{0x56, 1}, null)),
		"symbolic descriptor": described(sym8("amqp:detach:list"), list8(uint1(5), yes)),
		"error":               composite(0x16, uint1(5), yes, failure),
		"small error":         composite(0x16, uint1(5), yes, composite(0x1d, sym8("test:condition"), null, null)),
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			l := s.attach(amqp.RoleReceiver, freshAddress(), func(a *amqp.Attach) { a.Handle = 5 })
			s.raw(body)
			l.detached()
			s.p.close()
		})
	}
}

// 1.2, 1.3.1: the target accepts every encoding of an end and a close.
func TestS2_7_8_EncodingsOfEndAndClose(t *testing.T) {
	failure := composite(0x1d, sym8("test:condition"), str8("text"), map8(sym8("k"), list0))
	for name, tail := range map[string]enc{"list0": list0, "list8": list8(), "list32": list32(),
		"null": list8(null), "error": list8(failure), "wide error": list32(failure)} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			s.raw(described(ulong1(0x17), tail))
			if e, f := want[*amqp.End](s.p); e.Error != nil || f.channel != s.remoteChannel {
				t.Fatalf("got %s", f)
			}
			s.p.writeBytes(rawFrame(0, described(ulong8(0x18), tail)))
			if c, f := want[*amqp.Close](s.p); c.Error != nil {
				t.Fatalf("got %s", f)
			}
			s.p.wantNoMore()
		})
	}
}

// 1.3.1: the target must either reject a composite with extra fields, or ignore them and process the rest normally.
func TestS1_3_1_ExtraFields(t *testing.T) {
	for name, surplus := range map[string]enc{"null": null, "a value": uint1(1), "a composite": composite(0x1d, sym8("x"))} {
		t.Run(name, func(t *testing.T) {
			p := connect(t, nil)
			p.writeBytes(rawFrame(firstChannel,
				described(ulong1(0x11), list32(null, uint1(0), uint1(10), uint1(10), uint1(50), null, null, null, surplus))))
			switch f := p.next(); b := f.body.(type) {
			case *amqp.Begin:
				if b.RemoteChannel != amqp.Some(uint16(firstChannel)) {
					t.Fatalf("got %s", f)
				}
			case *amqp.Close:
				p.held = append(p.held, f)
				p.wantClose(ifPosthouse(amqp.ErrCondInvalidField, amqp.ErrCondDecodeError)...)
			default:
				t.Fatalf("got %s", f)
			}
		})
	}
}
