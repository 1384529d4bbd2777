//go:build e2e

package conformance

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// 2.5.1: the response to a begin has the client's channel as its remote-channel.
func TestS2_5_1_BeginResponse(t *testing.T) {
	p := connect(t, nil)
	for _, channel := range []uint16{0, 7, p.remote.ChannelMax} {
		p.alive(channel)
	}
	p.close()
}

// 2.5.1: concurrent sessions use distinct channels.
func TestS2_5_1_ConcurrentSessions(t *testing.T) {
	p := connect(t, nil)
	var all []*session
	for range 5 {
		all = append(all, p.begin(nil)) // begin checks that the target's channel is free
	}
	for _, s := range all {
		s.wantQuiet()
	}
	for _, s := range all {
		s.end()
	}
	p.close()
}

// 2.7.2: remote-channel must name a session that the target began.
func TestS2_7_2_RemoteChannelOfNoSession(t *testing.T) {
	for _, remote := range []uint16{0, 1, 65535} {
		t.Run(fmt.Sprint(remote), func(t *testing.T) {
			p := connect(t, nil)
			b := defaultBegin()
			b.RemoteChannel = amqp.Some(remote)
			p.write(firstChannel, b)
			p.wantClose()
		})
	}
}

// 2.5.1: a begin requires an unused channel.
func TestS2_5_1_BeginOnUsedChannel(t *testing.T) {
	s := newSession(t)
	s.write(defaultBegin())
	s.wantRefusal()
}

// 2.7.1 channel-max: a channel above the target's limit is a framing error.
func TestS2_7_1_ChannelAboveChannelMax(t *testing.T) {
	for name, body := range map[string]amqp.Performative{"begin": defaultBegin(), "end": &amqp.End{}} {
		t.Run(name, func(t *testing.T) {
			p := connect(t, nil)
			if p.remote.ChannelMax == 65535 {
				unsupported(t, "a channel-max below 65535")
			}
			p.write(p.remote.ChannelMax+1, body)
			p.wantClose(amqp.ErrCondFramingError)
		})
	}
}

// 2.7.1 channel-max: the target never uses a channel above the client's limit.
func TestS2_7_1_ClientChannelMax(t *testing.T) {
	p := connect(t, func(o *amqp.Open) { o.ChannelMax = 2 })
	for range 3 {
		if s := p.begin(nil); s.remoteChannel > 2 {
			t.Fatalf("channel %d", s.remoteChannel)
		}
	}
	p.write(50, defaultBegin())
	f := p.next() // no channel is left, and the response must not exceed the limit either
	if f.channel > 2 {
		t.Fatalf("got %s", f)
	}
	if _, ok := f.body.(*amqp.Begin); ok {
		t.Fatalf("2.5.1: one channel is used for two sessions: %s", f)
	}
}

// 2.5.2: the target responds to an end with an end, which frees the channel.
func TestS2_5_2_EndResponse(t *testing.T) {
	for name, e := range map[string]*amqp.End{"orderly": {}, "with error": {Error: amqp.Errorf("test:condition", "a test")}} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			s.receiver(freshAddress(), 10)
			s.sender(freshAddress())
			s.write(e)
			if got, f := want[*amqp.End](s.p); got.Error != nil || f.channel != s.remoteChannel {
				t.Fatalf("end got the response %s", f)
			}
			delete(s.p.sessions, s.remoteChannel)
			s.p.alive(s.channel)
			s.p.close()
		})
	}
}

// 2.4, 2.5.5 UNMAPPED: a frame on a channel without a session is a connection error.
func TestS2_5_5_FrameOnAnUnmappedChannel(t *testing.T) {
	for name, body := range map[string]amqp.Performative{
		"attach":      defaultAttach(amqp.RoleReceiver, "link", "address"),
		"flow":        &amqp.Flow{IncomingWindow: 1, OutgoingWindow: 1},
		"transfer":    &amqp.Transfer{DeliveryID: amqp.Some(uint32(0)), DeliveryTag: []byte("t"), MessageFormat: amqp.Some(uint32(0))},
		"disposition": &amqp.Disposition{Role: amqp.RoleReceiver},
		"detach":      &amqp.Detach{},
		"end":         &amqp.End{},
	} {
		t.Run(name, func(t *testing.T) {
			p := connect(t, nil)
			p.write(firstChannel, body)
			p.wantClose()
		})
	}
}

// 2.5.2: after both ends, the channel is unmapped.
func TestS2_5_2_FrameAfterEnd(t *testing.T) {
	s := newSession(t)
	s.end()
	s.write(s.flow())
	s.p.wantClose()
}

// 2.5.4, 2.5.5 DISCARDING: after invalid input, the session ends with an error and discards frames until the client's
// end. Other sessions are unaffected.
func TestS2_5_4_DiscardingAfterAnError(t *testing.T) {
	p := connect(t, nil)
	other, s := p.begin(nil), p.begin(nil)
	s.raw(composite(0x13, null, uint1(1), uint1(1), uint1(1), uint1(99))) // a flow for an unattached handle
	s.write(defaultAttach(amqp.RoleReceiver, "link", freshAddress()))
	s.raw(composite(0x13, null, uint1(1), uint1(1), uint1(1), uint1(99)))
	s.write(&amqp.Disposition{Role: amqp.RoleReceiver, First: 7})
	s.wantOnlyEnd(amqp.ErrCondUnattachedHandle)
	other.wantQuiet()
	s.write(&amqp.End{})
	p.alive(s.channel)
	other.end()
	p.close()
}

// 2.5.3: if both sides end a session simultaneously, each sends one end.
func TestS2_5_3_SimultaneousEnd(t *testing.T) {
	s := newSession(t)
	s.p.writeBytes(rawFrame(s.channel, composite(0x13, null, uint1(1), uint1(1), uint1(1), uint1(99))), frameBytes(s.channel, &amqp.End{}))
	s.wantOnlyEnd()
	s.p.alive(s.channel)
	s.p.close()
}

// 2.7.2: a begin's mandatory fields and field types are enforced. There is no session yet, so the connection closes.
func TestS2_7_2_BadBegin(t *testing.T) {
	for name, body := range map[string][]byte{
		"no fields":          composite(0x11),
		"no outgoing-window": composite(0x11, null, uint1(0), uint1(1)),
		"null outgoing id":   composite(0x11, null, null, uint1(1), uint1(1)),
		"ulong window":       composite(0x11, null, uint1(0), ulong1(1), uint1(1)),
		"uint channel":       composite(0x11, uint1(0), uint1(0), uint1(1), uint1(1)),
	} {
		t.Run(name, func(t *testing.T) {
			p := connect(t, nil)
			p.writeBytes(rawFrame(firstChannel, body))
			p.wantClose(ifPosthouse(amqp.ErrCondInvalidField, amqp.ErrCondDecodeError)...)
		})
	}
}

// 1.2, 1.3.1: the target accepts every encoding of a begin.
func TestS2_7_2_EncodingsOfBegin(t *testing.T) {
	for name, body := range map[string][]byte{
		"least":               composite(0x11, null, enc{0x43}, enc{0x43}, enc{0x43}),
		"wide":                described(ulong8(0x11), list32(null, uint4(0), uint4(10), uint4(10))),
		"symbolic descriptor": described(sym8("amqp:begin:list"), list8(null, uint1(0), uint1(10), uint1(10))),
		"everything": composite(0x11, null, uint1(5), uint4(10), uint1(10), uint1(3), sym8("a"),
			array8(enc{0xa3}, enc("\x01a"), enc("\x01b")), map8(sym8("x"), list0)),
		"nulls to the end": composite(0x11, null, uint1(5), uint1(10), uint1(10), null, null, null, null),
	} {
		t.Run(name, func(t *testing.T) {
			p := connect(t, nil)
			p.writeBytes(rawFrame(firstChannel, body))
			p.begun(firstChannel, defaultBegin()).end()
			p.close()
		})
	}
}
