//go:build e2e

package conformance

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// 2.6.3: the response to an attach has the same name, the opposite role and the target's terminus.
func TestS2_6_3_AttachResponse(t *testing.T) {
	for _, role := range []amqp.Role{amqp.RoleSender, amqp.RoleReceiver} {
		t.Run(role.String(), func(t *testing.T) {
			s := newSession(t)
			address := freshAddress()
			l := s.attach(role, address, nil) // attach checks everything but the address
			if (role == amqp.RoleSender && l.remote.Target.Address != address) ||
				(role == amqp.RoleReceiver && l.remote.Source.Address != address) {
				t.Fatalf("attached to %+v", l.remote)
			}
			l.detach(true)
			s.p.close()
		})
	}
}

// 2.6.3: the target refuses a link with a null terminus, followed by a closing detach.
func TestS2_6_3_Refusal(t *testing.T) {
	coordinator := described(ulong1(0x30), list0)
	bogus := described(sym8("test:terminus:list"), list0)
	source := composite(0x28, str8(freshAddress()))
	target := composite(0x29, str8(freshAddress()))
	for name, b := range map[string]struct {
		role           enc
		source, target enc
		optional       bool // a target may support it
	}{
		"sender without target":           {role: no, source: source, target: null},
		"sender to an unknown terminus":   {role: no, source: source, target: bogus},
		"sender to a coordinator":         {role: no, source: source, target: coordinator, optional: true},
		"receiver without source":         {role: yes, source: null, target: target},
		"receiver from an unknown source": {role: yes, source: bogus, target: target},
		"receiver without any terminus":   {role: yes, source: null, target: null},
		"sender without any terminus":     {role: no, source: null, target: null},
		"receiver from a dynamic node": {role: yes, source: composite(0x28, null, null, null, null, yes),
			target: target, optional: true},
		"sender to a dynamic node": {role: no, source: source,
			target: composite(0x29, null, null, null, null, yes), optional: true},
		"sender to the anonymous terminus": {role: no, source: source, target: composite(0x29), optional: true},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			fields := []enc{str8(unique("refused")), uint1(9), b.role, null, null, b.source, b.target}
			if b.role[0] == no[0] {
				fields = append(fields, null, null, uint1(0)) // initial-delivery-count
			}
			s.raw(composite(0x12, fields...))
			a, _ := want[*amqp.Attach](s.p)
			local := a.Source == nil && a.OtherSource == nil // the target's own terminus is null
			if b.role[0] == no[0] {
				local = a.Target == nil && a.OtherTarget == nil && a.Coordinator == nil
			}
			if !local {
				if b.optional {
					return
				}
				t.Fatalf("attached to %+v", a)
			}
			d, _ := want[*amqp.Detach](s.p)
			if d.Handle != a.Handle || !d.Closed || d.Error == nil {
				t.Fatalf("2.6.3: got detach %+v, want a closing one with an error", d)
			}
			s.write(&amqp.Detach{Handle: 9, Closed: true})
			s.wantQuiet()
			s.p.close()
		})
	}
}

// 2.6.1: links in opposite directions may have the same name.
func TestS2_6_1_OneNameInBothDirections(t *testing.T) {
	s := newSession(t)
	address, name := freshAddress(), unique("both")
	named := func(a *amqp.Attach) { a.Name = name }
	rcv := s.attach(amqp.RoleReceiver, address, named)
	snd := s.attach(amqp.RoleSender, address, named)
	rcv.grant(1)
	id := snd.send(text("message"))
	rcv.accept(rcv.receive())
	snd.wantAccepted(id)
	snd.detach(true)
	rcv.detach(true)
	s.p.close()
}

// 2.7.3: attaching a handle that is in use closes the connection.
func TestS2_7_3_HandleInUse(t *testing.T) {
	s := newSession(t)
	l := s.receiver(freshAddress(), 0)
	a := defaultAttach(amqp.RoleReceiver, unique("other"), freshAddress())
	a.Handle = l.handle
	s.write(a)
	s.p.wantClose(amqp.ErrCondHandleInUse)
}

// 2.7.2 handle-max: a handle above the target's limit is a framing error of the connection.
func TestS2_7_2_HandleAboveHandleMax(t *testing.T) {
	s := newSession(t)
	if s.remote.HandleMax == amqp.DefaultHandleMax {
		unsupported(t, "a handle-max")
	}
	a := defaultAttach(amqp.RoleReceiver, unique("high"), freshAddress())
	a.Handle = s.remote.HandleMax + 1
	s.write(a)
	s.p.wantClose(amqp.ErrCondFramingError)
}

// 2.7.2 handle-max: the highest handle is usable.
func TestS2_7_2_HighestHandle(t *testing.T) {
	s := newSession(t)
	if s.remote.HandleMax > 1<<20 {
		unsupported(t, "a handle-max that can be reached")
	}
	l := s.attach(amqp.RoleReceiver, freshAddress(), func(a *amqp.Attach) { a.Handle = s.remote.HandleMax })
	l.detach(true)
	s.p.close()
}

// 2.7.2 handle-max: the target never uses a handle above the client's limit.
func TestS2_7_2_ClientHandleMax(t *testing.T) {
	p := connect(t, nil)
	s := p.begin(func(b *amqp.Begin) { b.HandleMax = 1 })
	for i := range 3 {
		a := defaultAttach(amqp.RoleReceiver, unique("link"), freshAddress())
		a.Handle = uint32(i)
		s.write(a)
	}
	for {
		f := p.next()
		switch b := f.body.(type) {
		case *amqp.Attach:
			if b.Handle > 1 {
				t.Fatalf("2.7.2: %s", f)
			}
			continue
		case *amqp.Flow:
			continue
		case *amqp.End:
			p.checkCondition("end", b.Error, nil)
			return
		case *amqp.Close:
			p.checkCondition("close", b.Error, nil)
			return
		}
		t.Fatalf("got %s, want an end or close", f)
	}
}

// 2.8.4: a handle can be reused once its link is detached.
func TestS2_8_4_HandleReuse(t *testing.T) {
	s := newSession(t)
	for i := range 5 {
		role := amqp.Role(i%2 == 0)
		l := s.attach(role, freshAddress(), func(a *amqp.Attach) { a.Handle = 2 })
		l.detach(i%3 == 0)
	}
	s.p.close()
}

// 2.7.3: a sender must set initial-delivery-count.
func TestS2_7_3_SenderWithoutInitialDeliveryCount(t *testing.T) {
	s := newSession(t)
	a := defaultAttach(amqp.RoleSender, unique("link"), freshAddress())
	a.InitialDeliveryCount = amqp.Optional[uint32]{}
	s.write(a)
	s.wantRefusal(amqp.ErrCondInvalidField, amqp.ErrCondNotAllowed)
}

// 2.7.3: an attach's mandatory fields and field types are enforced.
func TestS2_7_3_BadAttach(t *testing.T) {
	source, target := composite(0x28, str8(freshAddress())), composite(0x29)
	for name, body := range map[string][]byte{
		"no fields":          composite(0x12),
		"no role":            composite(0x12, str8("n"), uint1(1)),
		"null name":          composite(0x12, null, uint1(1), yes, null, null, source, target),
		"null handle":        composite(0x12, str8("n"), null, yes, null, null, source, target),
		"symbol for name":    composite(0x12, sym8("n"), uint1(1), yes, null, null, source, target),
		"ubyte for role":     composite(0x12, str8("n"), uint1(1), ubyte(1), null, null, source, target),
		"snd-settle-mode 3":  composite(0x12, str8("n"), uint1(1), yes, ubyte(3), null, source, target),
		"rcv-settle-mode 2":  composite(0x12, str8("n"), uint1(1), yes, null, ubyte(2), source, target),
		"uint settle mode":   composite(0x12, str8("n"), uint1(1), yes, uint1(1), null, source, target),
		"null unsettled key": composite(0x12, str8("n"), uint1(1), yes, null, null, source, target, map8(null, null)),
		"odd map": composite(0x12, str8("n"), uint1(1), yes, null, null, source,
			target, enc{0xc1, 0x04, 0x01, 0xa0, 0x01, 'x'}),
		"uint max-message":   composite(0x12, str8("n"), uint1(1), yes, null, null, source, target, null, null, null, uint1(1)),
		"undescribed source": composite(0x12, str8("n"), uint1(1), yes, null, null, list8(str8("a")), target),
		"expiry of a string": composite(0x12, str8("n"), uint1(1), yes, null, null,
			composite(0x28, str8("a"), null, str8("never")), target),
		"received as outcome": composite(0x12, str8("n"), uint1(1), yes, null, null, composite(0x28,
			str8("a"), null, null, null, null, null, null, null, described(ulong1(0x23), list8(uint1(0), ulong1(0)))), target),
		"ulong for durability": composite(0x12, str8("n"), uint1(1), yes, null, null, composite(0x28, str8("a"), ulong1(1)), target),
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			s.raw(body)
			s.wantRefusal(amqp.ErrCondInvalidField, amqp.ErrCondDecodeError, amqp.ErrCondNotImplemented)
		})
	}
}

// 1.2, 1.3.1: the target accepts every encoding of an attach.
func TestS2_7_3_EncodingsOfAttach(t *testing.T) {
	symbols := array8(enc{0xa3}, enc("\x03one"), enc("\x03two"))
	source := func() enc { return composite(0x28, str8(freshAddress())) }
	for i, body := range map[string][]byte{
		"least": composite(0x12, str8("n"), uint1(9), yes, null, null, source()),
		"wide": described(ulong8(0x12),
			list32(str32("n"), uint4(9), enc{0x56, 1}, ubyte(2), ubyte(0), source(), composite(0x29))),
		"symbolic descriptor": described(sym8("amqp:attach:list"), list8(str8("n"), uint1(9), yes, null, null, source())),
		"symbolic source": composite(0x12, str8("n"), uint1(9), yes, null, null,
			described(sym8("amqp:source:list"), list32(str32(freshAddress()), enc{0x43}, sym32("session-end"), enc{0x43}, no))),
		"nulls to the end": composite(0x12, str8("n"), uint1(9), yes, null, null, source(), null, null, null, null, null, null, null, null),
		"everything": composite(0x12, str8("n"), uint1(9), yes, ubyte(2), ubyte(0),
			composite(0x28, str8(freshAddress()), uint1(0), sym8("link-detach"), uint1(0), no,
				null, sym8("move"), map8(), described(ulong1(0x26), list0),
				array8(enc{0xa3}, enc("\x12amqp:accepted:list"), enc("\x12amqp:released:list")), symbols),
			composite(0x29, str8("x"), uint1(0), sym8("session-end"), uint1(0), no, null, sym8("one")),
			null, no, uint1(0), ulong1(0), sym8("one"), symbols, map32(sym8("x"), described(sym8("y"), map8(str8("k"), null)))),
	} {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			s := newSession(t)
			s.raw(body)
			a, _ := want[*amqp.Attach](s.p)
			if a.Name != "n" || a.Role != amqp.RoleSender || a.Source == nil {
				t.Fatalf("got response %+v", a)
			}
			s.write(&amqp.Detach{Handle: 9, Closed: true})
			if d, _ := want[*amqp.Detach](s.p); d.Error != nil {
				t.Fatalf("detached with %v", d.Error)
			}
			s.p.close()
		})
	}
}
