//go:build e2e

package conformance

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// 2.3.1, 2.8.16: a malformed frame header closes the connection with framing-error.
func TestS2_3_1_MalformedFrameHeader(t *testing.T) {
	for name, b := range map[string][]byte{
		"size 0":            {0, 0, 0, 0, 2, 0, 0, 0},
		"size 7":            {0, 0, 0, 7, 2, 0, 0, 0},
		"doff 0":            {0, 0, 0, 12, 0, 0, 0, 0, 0, 0, 0, 0},
		"doff 1":            {0, 0, 0, 12, 1, 0, 0, 0, 0, 0, 0, 0},
		"doff past the end": {0, 0, 0, 8, 3, 0, 0, 0},
		"doff far past":     {0, 0, 0, 12, 255, 0, 0, 0, 0, 0, 0, 0},
	} {
		t.Run(name, func(t *testing.T) {
			p := connect(t, nil)
			p.writeBytes(b)
			p.wantClose(amqp.ErrCondFramingError)
		})
	}
}

// 2.3.1: a frame of an undefined or unexpected type closes the connection.
func TestS2_3_1_UnknownFrameType(t *testing.T) {
	for name, typ := range map[string]byte{"sasl": 1, "two": 2, "highest": 255} {
		t.Run(name, func(t *testing.T) {
			p := connect(t, nil)
			p.writeBytes(frameOf(typ, 0, nil, defaultBegin().Append(nil)))
			p.wantClose(ifPosthouse(amqp.ErrCondFramingError)...)
		})
	}
}

// 2.3.2: the extended header is ignored, whatever its length and contents.
func TestS2_3_2_ExtendedHeaderIsIgnored(t *testing.T) {
	for name, words := range map[string]int{"one word": 1, "five words": 5, "all": 253} {
		t.Run(name, func(t *testing.T) {
			extended := make([]byte, 4*words)
			for i := range extended {
				extended[i] = byte(0x53 + i)
			}
			p := connect(t, nil)
			b := defaultBegin()
			p.writeBytes(frameOf(0, firstChannel, extended, b.Append(nil)))
			s := p.begun(firstChannel, b)
			p.writeBytes(frameOf(0, firstChannel, extended, nil)) // an empty frame may have one too
			s.end()
		})
	}
}

// 2.3.2: a transfer's payload follows the performative, also with an extended header.
func TestS2_3_2_PayloadAfterExtendedHeader(t *testing.T) {
	s := newSession(t)
	snd, rcv := pair(s, 1)
	snd.waitCredit()
	s.p.writeBytes(frameOf(0, s.channel, []byte("\x00\x53\x14\x45\xff\xff\xff\xff"), join(snd.delivery().Append(nil), text("payload"))))
	if g := rcv.receive(); !sameText(g.payload, text("payload")) {
		t.Fatalf("got %x", g.payload)
	}
}

// 2.3.2: a frame body must start with a performative.
func TestS2_3_2_BodyIsNotAPerformative(t *testing.T) {
	for name, body := range map[string][]byte{
		"not described":         list0,
		"null":                  null,
		"unknown code":          composite(0x19),
		"code of another type":  composite(0x28),
		"code of a SASL frame":  composite(0x41, sym8("ANONYMOUS")),
		"another domain":        described(ulong8(0x0000_468c_0000_0011), list0),
		"unknown symbol":        described(sym8("amqp:bogus:list"), list0),
		"reserved descriptor":   described(str8("amqp:begin:list"), list0),
		"not a list":            described(ulong1(0x15), map8()),
		"truncated":             {0, 0x53},
		"list larger than body": {0, 0x53, 0x15, 0xc0, 0x20, 0x02, 0x42},
		"unknown format code":   {0, 0x53, 0x15, 0xc0, 0x04, 0x02, 0x42, 0x10, 0x00},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			s.raw(body)
			s.wantRefusal(amqp.ErrCondDecodeError, amqp.ErrCondNotImplemented, amqp.ErrCondNotAllowed,
				amqp.ErrCondInvalidField, amqp.ErrCondFramingError)
		})
	}
}

// 2.3: frame boundaries do not depend on how the stream is split into writes.
func TestS2_3_FramesSplitAtEveryByte(t *testing.T) {
	p := connect(t, nil)
	b := join(frameBytes(firstChannel, defaultBegin()), frameBytes(firstChannel, &amqp.End{}))
	for i := 1; i < len(b); i++ {
		p.writeBytes(b[:i])
		p.writeBytes(b[i:])
		s := p.begun(firstChannel, defaultBegin())
		e, f := want[*amqp.End](p)
		if e.Error != nil || f.channel != s.remoteChannel {
			t.Fatalf("split at byte %d: %s", i, f)
		}
		delete(p.sessions, s.remoteChannel)
	}
}

// 2.3: a whole conversation can be written one byte at a time.
func TestS2_3_OneBytePerWrite(t *testing.T) {
	p := connect(t, nil)
	writeBytewise := func(parts ...[]byte) {
		for _, c := range join(parts...) {
			p.writeBytes([]byte{c})
		}
	}
	b := defaultBegin()
	writeBytewise(frameBytes(firstChannel, b))
	s := p.begun(firstChannel, b)
	a := defaultAttach(amqp.RoleSender, "link", freshAddress())
	writeBytewise(frameBytes(firstChannel, a))
	l := s.attached(a)
	rcv := s.receiver(a.Target.Address, 1)
	l.waitCredit()
	writeBytewise(frameBytes(firstChannel, l.delivery(), text("in crumbs")))
	if g := rcv.receive(); !sameText(g.payload, text("in crumbs")) {
		t.Fatalf("got %x", g.payload)
	}
}

// 2.3: one write may hold many frames.
func TestS2_3_ManyFramesAtOnce(t *testing.T) {
	p := connect(t, nil)
	var all []byte
	const n = 20
	for range n {
		all = join(all, frameBytes(firstChannel, defaultBegin()), heartbeat(0), frameBytes(firstChannel, &amqp.End{}))
	}
	p.writeBytes(all)
	// Each session gets a begin and then an end. Frames of different sessions have no defined order.
	for ended := 0; ended < n; {
		f := p.next()
		if _, ok := f.body.(*amqp.End); ok && p.sessions[f.channel] != nil {
			delete(p.sessions, f.channel)
			ended++
			continue
		}
		p.held = append(p.held, f)
		p.begun(firstChannel, defaultBegin())
	}
	if len(p.sessions) > 0 || len(p.held) > 0 {
		t.Errorf("left over: %d sessions and the frames %v", len(p.sessions), p.held)
	}
}

// 2.4.1, 2.8 (MIN-MAX-FRAME-SIZE): a frame of 512 bytes is accepted before any negotiation.
func TestS2_4_1_OpenOf512Bytes(t *testing.T) {
	p := dial(t)
	if *userFlag != "" {
		p.logIn(*userFlag, *passwordFlag)
	}
	open := composite(0x10, str8("padded"), null, uint4(512), null, null, null, null, null, null,
		map32(sym8("padding"), bin32(string(make([]byte, 512)))))
	surplus := len(rawFrame(0, open)) - 512
	open = composite(0x10, str8("padded"), null, uint4(512), null, null, null, null, null, null,
		map32(sym8("padding"), bin32(string(make([]byte, 512-surplus)))))
	b := rawFrame(0, open)
	if len(b) != 512 {
		t.Fatalf("the test's open has %d bytes", len(b))
	}
	p.writeBytes(header(0, 1, 0, 0), b)
	p.wantHeader(header(0, 1, 0, 0))
	want[*amqp.Open](p)
	p.alive(firstChannel)
}

// 2.7.1 max-frame-size: a frame of the advertised size is accepted, and a larger one is a framing error.
func TestS2_7_1_MaxFrameSizeOfTheTarget(t *testing.T) {
	p := connect(t, nil)
	limit := p.remote.MaxFrameSize
	if limit < 512 {
		t.Fatalf("2.7.1: max-frame-size %d", limit)
	}
	if limit > 1<<20 {
		t.Skipf("the target's max-frame-size of %d is too large to test", limit)
	}
	s := p.begin(nil)
	snd, rcv := pair(s, 2)
	snd.waitCredit()
	d := snd.delivery()
	fill := int(limit) - len(frameBytes(s.channel, d, describedData(0)))
	snd.transfer(d, describedData(fill))
	if g := rcv.receive(); len(g.payload) < fill {
		t.Fatalf("got %d bytes of %d", len(g.payload), fill)
	}
	p.writeBytes(frameBytes(s.channel, snd.delivery(), describedData(fill+1)))
	p.wantClose(amqp.ErrCondFramingError)
}

// describedData returns a data section of n bytes, always in the 32-bit encoding.
func describedData(n int) []byte { return described(ulong1(0x75), bin32(string(make([]byte, n)))) }
