//go:build e2e

package conformance

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// dialHeader connects and exchanges protocol headers, but sends no open.
func dialHeader(t testing.TB) *peer {
	t.Helper()
	p := dial(t)
	if *userFlag != "" {
		p.logIn(*userFlag, *passwordFlag)
	}
	p.writeBytes(header(0, 1, 0, 0))
	p.wantHeader(header(0, 1, 0, 0))
	return p
}

// 2.4.1, 2.7.1: the target's first frame is an open on channel 0, with a container-id and a max-frame-size of at least
// 512.
func TestS2_4_1_TheTargetOpens(t *testing.T) {
	p := connect(t, nil) // connect checks the order and the channel
	if p.remote.ContainerID == "" || p.remote.MaxFrameSize < 512 {
		t.Fatalf("2.7.1: %+v", p.remote)
	}
	p.close()
}

// 2.4.1: any frame before the open is an error. The target sends its own open before the close.
func TestS2_4_1_OpenMustBeFirst(t *testing.T) {
	for name, body := range map[string]amqp.Performative{
		"begin":    defaultBegin(),
		"attach":   defaultAttach(amqp.RoleReceiver, "link", "address"),
		"flow":     &amqp.Flow{IncomingWindow: 1, OutgoingWindow: 1},
		"transfer": &amqp.Transfer{DeliveryID: amqp.Some(uint32(0)), DeliveryTag: []byte("t"), MessageFormat: amqp.Some(uint32(0))},
		"end":      &amqp.End{},
	} {
		t.Run(name, func(t *testing.T) {
			p := dialHeader(t)
			p.write(0, body)
			want[*amqp.Open](p)
			p.wantClose()
		})
	}
}

// 2.4.1: the open must be on channel 0.
func TestS2_4_1_OpenOnAnotherChannel(t *testing.T) {
	p := dialHeader(t)
	p.write(1, defaultOpen())
	want[*amqp.Open](p)
	p.wantClose()
}

// 2.4.7: no state allows a second open.
func TestS2_4_7_SecondOpen(t *testing.T) {
	p := connect(t, nil)
	p.write(0, defaultOpen())
	p.wantClose(ifPosthouse(amqp.ErrCondNotAllowed)...)
}

// 2.4.3: the target responds to a close with a close, and sends nothing more.
func TestS2_4_3_CloseResponse(t *testing.T) {
	for name, c := range map[string]*amqp.Close{
		"orderly":    {},
		"with error": {Error: amqp.Errorf(amqp.ErrCondInternalError, "a test")},
		"error with info": {Error: &amqp.Error{Condition: "test:condition", Description: "a test",
			Info: map[amqp.Symbol]any{"unknown": []any{uint32(1), "two"}}}},
	} {
		t.Run(name, func(t *testing.T) {
			p := connect(t, nil)
			p.begin(nil)
			p.write(0, c)
			if got, _ := want[*amqp.Close](p); got.Error != nil {
				t.Fatalf("close response has error %v", got.Error)
			}
			p.wantNoMore()
		})
	}
}

// 2.4.3: a close may be sent on any channel up to channel-max.
func TestS2_4_3_CloseOnAnotherChannel(t *testing.T) {
	p := connect(t, nil)
	p.write(p.remote.ChannelMax, &amqp.Close{})
	if got, _ := want[*amqp.Close](p); got.Error != nil {
		t.Fatalf("close response has error %v", got.Error)
	}
	p.wantNoMore()
}

// 2.4.3: frames after a close have no effect.
func TestS2_4_3_FramesAfterClose(t *testing.T) {
	p := connect(t, nil)
	p.writeBytes(frameBytes(0, &amqp.Close{}), frameBytes(firstChannel, defaultBegin()), rawFrame(0, composite(0x19)))
	if got, _ := want[*amqp.Close](p); got.Error != nil {
		t.Fatalf("close response has error %v", got.Error)
	}
	p.wantNoMore()
}

// 2.4.4: if both sides close simultaneously, each sends one close.
func TestS2_4_4_SimultaneousClose(t *testing.T) {
	p := connect(t, nil)
	p.writeBytes(frameBytes(0, defaultOpen()), frameBytes(0, &amqp.Close{}))
	want[*amqp.Close](p)
	p.wantNoMore()
}

// 2.4.6, DISCARDING: after closing with an error, the target discards all frames until the client's close.
func TestS2_4_6_DiscardingAfterAnError(t *testing.T) {
	p := connect(t, nil)
	a := defaultAttach(amqp.RoleReceiver, "link", freshAddress())
	p.writeBytes(frameBytes(0, defaultOpen()), // the second open is the error
		frameBytes(firstChannel, defaultBegin()), frameBytes(firstChannel, a), frameBytes(0, defaultOpen()),
		rawFrame(0, composite(0x19)), heartbeat(0))
	p.wantClose() // expects nothing but the close
}

// 2.7.1: the open's mandatory field and field types are enforced.
func TestS2_7_1_BadOpen(t *testing.T) {
	for name, body := range map[string][]byte{
		"no fields":            composite(0x10),
		"null container-id":    composite(0x10, null),
		"binary container-id":  composite(0x10, bin8("container")),
		"string channel-max":   composite(0x10, str8("c"), null, null, str8("1")),
		"uint channel-max":     composite(0x10, str8("c"), null, null, uint1(1)),
		"signed frame size":    composite(0x10, str8("c"), null, enc{0x71, 0, 1, 0, 0}),
		"list for properties":  composite(0x10, str8("c"), null, null, null, null, null, null, null, null, list0),
		"string capability":    composite(0x10, str8("c"), null, null, null, null, null, null, str8("capability")),
		"container-id not utf": composite(0x10, str8("\xff\xfe")),
	} {
		t.Run(name, func(t *testing.T) {
			p := dialHeader(t)
			p.writeBytes(rawFrame(0, body))
			want[*amqp.Open](p)
			p.wantClose(ifPosthouse(amqp.ErrCondInvalidField, amqp.ErrCondDecodeError)...)
		})
	}
}

// 1.2, 1.3.1: the target accepts every encoding of an open.
func TestS2_7_1_EncodingsOfOpen(t *testing.T) {
	all := []enc{str32("container"), str8("localhost"), uint4(8192), ushort(10), uint4(0), array8(enc{0xa3}, enc("\x05en-US")),
		array32(enc{0xb3}, join(be32(5), enc("de-DE")), join(be32(5), enc("en-US"))), sym32("one"), array8(enc{0xa3}),
		map32(sym8("x"), list32(uint1(1), str8("two")), sym32("y"), null)}
	for name, body := range map[string][]byte{
		"one field":            described(ulong1(0x10), list8(str8("container"))),
		"code in eight bytes":  described(ulong8(0x10), list8(str8("container"))),
		"symbolic descriptor":  described(sym8("amqp:open:list"), list8(str8("container"))),
		"long symbol":          described(sym32("amqp:open:list"), list8(str8("container"))),
		"list32":               described(ulong1(0x10), list32(str8("container"))),
		"nulls to the end":     composite(0x10, str8("container"), null, null, null, null, null, null, null, null, null),
		"nulls in the middle":  composite(0x10, str8("container"), null, uint4(8192), null, null, null, null, null, null, map8()),
		"everything":           composite(0x10, all...),
		"everything in list32": described(ulong8(0x10), list32(all...)),
		"short frame size":     composite(0x10, str8("container"), null, uint4(512), ushort(0), enc{0x43}),
	} {
		t.Run(name, func(t *testing.T) {
			p := dialHeader(t)
			p.maxFrame = 1 << 31
			p.writeBytes(rawFrame(0, body))
			want[*amqp.Open](p)
			p.alive(0)
			p.close()
		})
	}
}

// 2.7.1: a max-frame-size below 512 is invalid. A target that accepts it anyway must respect it.
func TestS2_7_1_MaxFrameSizeBelowMinimum(t *testing.T) {
	p := dialHeader(t)
	p.write(0, &amqp.Open{ContainerID: "small", MaxFrameSize: 511, ChannelMax: 10})
	want[*amqp.Open](p)
	p.write(firstChannel, defaultBegin())
	switch f := p.next(); f.body.(type) {
	case *amqp.Begin:
	case *amqp.Close:
		p.held = append(p.held, f)
		p.wantClose()
	default:
		t.Fatalf("got %s", f)
	}
}
