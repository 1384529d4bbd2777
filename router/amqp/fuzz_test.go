package amqp

import (
	"bytes"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// FuzzValue checks that every decodable value survives a round trip. It compares encodings, because NaN differs from
// itself.
func FuzzValue(f *testing.F) {
	for _, costly := range testenv.CostlyValues() {
		f.Add(costly)
	}
	for _, c := range encodings {
		f.Add(unhex(f, c.bytes))
	}
	f.Fuzz(func(t *testing.T, in []byte) {
		testenv.LimitCost(t, len(in))
		v, rest, err := DecodeValue(in)
		skipped := reader{b: in}
		skipped.skip(0)
		if err != nil {
			return
		}
		if skipped.err != nil || !bytes.Equal(skipped.b, rest) {
			t.Fatalf("decoding leaves %x, skipping %x, %v", rest, skipped.b, skipped.err)
		}
		checked := reader{b: in}
		checked.check(0)
		onlyDecodable := checked.err != nil && checked.err.Reason == reasonNoConstructor
		if !onlyDecodable && (checked.err != nil || !bytes.Equal(checked.b, rest)) {
			t.Fatalf("decoding leaves %x, checking %x, %v", rest, checked.b, checked.err)
		}
		if size := footprint(v); size > int64(128*len(in)+64*maxZeroWidth) {
			t.Fatalf("%d bytes decode into %d", len(in), size)
		}
		once := AppendValue(nil, v)
		again, rest, err := DecodeValue(once)
		if err != nil || len(rest) > 0 {
			t.Fatalf("%#v is written as %x: %v, %d bytes left", v, once, err, len(rest))
		}
		if twice := AppendValue(nil, again); !bytes.Equal(once, twice) {
			t.Fatalf("%#v is written as %x, then as %x", v, once, twice)
		}
	})
}

func FuzzPerformative(f *testing.F) {
	for _, costly := range testenv.CostlyBegins() {
		f.Add(costly)
	}
	for _, c := range performatives {
		f.Add(append(c.p.Append(nil), "payload"...))
	}
	for _, g := range goldenFrames(f) {
		if g.Type == FrameAMQP {
			f.Add(g.Body)
		}
	}
	f.Fuzz(func(t *testing.T, in []byte) {
		testenv.LimitCost(t, len(in))
		p, payload, err := DecodePerformative(in)
		if err != nil {
			return
		}
		if !bytes.HasSuffix(in, payload) {
			t.Fatalf("payload %x is not a suffix of the input", payload)
		}
		once := p.Append(nil)
		again, rest, err := DecodePerformative(once)
		if err != nil || len(rest) > 0 {
			t.Fatalf("%+v is written as %x: %v, %d bytes left", p, once, err, len(rest))
		}
		if twice := again.Append(nil); !bytes.Equal(once, twice) {
			t.Fatalf("%+v is written as %x, then as %x", p, once, twice)
		}
	})
}

func FuzzState(f *testing.F) {
	for _, costly := range testenv.CostlyValues() {
		f.Add(append([]byte{fcDescribed, fcSmallUlong, 0xff}, costly...))
	}
	for _, s := range []DeliveryState{
		nil, Accepted{}, Rejected{&Error{Condition: "a", Info: map[Symbol]any{"b": 1}}}, Released{}, Received{1, 2}, Declared{[]byte("t")},
		Modified{true, true, map[Symbol]any{"a": nil}}, TransactionalState{[]byte("t"), Modified{}}, Described{Symbol("x"), "y"},
	} {
		f.Add(AppendState(nil, s))
	}
	f.Fuzz(func(t *testing.T, in []byte) {
		testenv.LimitCost(t, len(in))
		s, _, err := DecodeState(in)
		if err != nil {
			return
		}
		once := AppendState(nil, s)
		again, rest, err := DecodeState(once)
		if err != nil || len(rest) > 0 || !bytes.Equal(once, AppendState(nil, again)) {
			t.Fatalf("%+v is written as %x, read as %+v, %v", s, once, again, err)
		}
	})
}

func FuzzSASL(f *testing.F) {
	for _, x := range []SASLBody{
		&SASLMechanisms{[]Symbol{"ANONYMOUS"}}, &SASLInit{"PLAIN", []byte("\x00a\x00b"), "h"}, &SASLChallenge{[]byte("c")},
		&SASLResponse{[]byte("r")}, &SASLOutcome{SASLAuth, []byte("d")},
	} {
		f.Add(x.Append(nil))
	}
	for _, g := range goldenFrames(f) {
		if g.Type == FrameSASL {
			f.Add(g.Body)
		}
	}
	f.Fuzz(func(t *testing.T, in []byte) {
		testenv.LimitCost(t, len(in))
		x, err := DecodeSASL(in)
		if err != nil {
			return
		}
		once := x.Append(nil)
		again, err := DecodeSASL(once)
		if err != nil || !bytes.Equal(once, again.Append(nil)) {
			t.Fatalf("%+v is written as %x, read as %+v, %v", x, once, again, err)
		}
	})
}

// FuzzFrames checks that frames partition any input, and never exceed the input or the size limit.
func FuzzFrames(f *testing.F) {
	f.Add(AppendFrame(AppendHeartbeat(AppendFrame(nil, 1, &Begin{})), 2, &End{}), uint16(512))
	f.Add(AppendSASLFrame(nil, &SASLOutcome{}), uint16(512))
	f.Add([]byte("AMQP\x00\x01\x00\x00"), uint16(65535))
	f.Add([]byte{0, 0, 0, 12, 3, 0, 0, 0, 1, 2, 3, 4}, uint16(12))
	f.Fuzz(func(t *testing.T, in []byte, maxSize uint16) {
		testenv.LimitCost(t, len(in))
		_, _ = ParseProtocolHeader(in)
		for rest := in; ; {
			size, sizeErr := FrameSize(rest, uint32(maxSize))
			frame, next, ok, err := NextFrame(rest, uint32(maxSize))
			if (err == nil) != (sizeErr == nil) {
				t.Fatalf("NextFrame returned %v, but FrameSize %v", err, sizeErr)
			}
			if !ok {
				if len(next) != len(rest) || (err == nil && size != 0 && size <= len(rest)) {
					t.Fatalf("no frame, but %d of %d bytes are left, size %d", len(next), len(rest), size)
				}
				return
			}
			if size > int(maxSize) || len(rest)-len(next) != size || len(frame.Body) > size-FrameHeaderSize {
				t.Fatalf("frame of %d bytes with a body of %d; maximum %d, consumed %d", size, len(frame.Body), maxSize, len(rest)-len(next))
			}
			rest = next
		}
	})
}

func messageSeeds(f *testing.F) [][]byte {
	seeds := [][]byte{
		nil, secData, secValue, join(secHeader, secDelivery, secMessage, secProperties, secApp, secData, secData, secFooter),
		join(secMessage, secSequence, secSequence), join(symbolic("amqp:header:list", secHeader), secProperties, secValue, secFooter),
		unhex(f, "00 53 74 c1 05 02 a0 01 61 40"), // a binary as the key of an application property
	}
	for _, g := range goldenFrames(f) {
		var x Transfer
		if payload, err := x.Decode(g.Body); err == nil {
			seeds = append(seeds, payload)
		}
	}
	return seeds
}

func FuzzMessage(f *testing.F) {
	for _, costly := range testenv.CostlyMessages() {
		f.Add(costly, uint16(7))
	}
	for _, m := range messageSeeds(f) {
		f.Add(m, uint16(len(m)/2))
	}
	f.Fuzz(func(t *testing.T, in []byte, cut uint16) {
		testenv.LimitCost(t, len(in))
		compareStreamChecker(t, in, 1+int(cut))
		compareHeaderDecoders(t, in)
		var s, head Sections
		err := s.Scan(in)
		complete, headErr := head.ScanHead(in[:min(int(cut), len(in))])
		if headErr != nil && err == nil {
			t.Fatalf("ScanHead of a prefix of a valid message: %v", headErr)
		}
		if err != nil {
			return
		}
		checkTiles(t, &s)
		for x := range SectionBody {
			if complete && head.Span(x) != s.Span(x) {
				t.Fatalf("%v is at %v in the prefix, but at %v in the complete message", x, head.Span(x), s.Span(x))
			}
		}
		callAllAccessors(t, &s)
		_, _ = s.Delay()
		checkErr := CheckMessage(in, true)
		if err := CheckMessage(in[:min(int(cut), len(in))], false); err != nil && checkErr == nil {
			t.Fatalf("CheckMessage of a prefix of a valid message: %v", err)
		}
		m, err := DecodeMessage(in)
		if err != nil {
			return
		}
		if checkErr != nil {
			t.Fatalf("DecodeMessage accepted a message that CheckMessage rejects: %v", checkErr)
		}
		once := m.Append(nil)
		again, err := DecodeMessage(once)
		if err != nil || !bytes.Equal(once, again.Append(nil)) {
			t.Fatalf("%+v is written as %x, read as %+v, %v", m, once, again, err)
		}
	})
}

// checkTiles checks that the sections are contiguous and cover the payload.
func checkTiles(t *testing.T, s *Sections) {
	t.Helper()
	at := 0
	for x := range numSections {
		p := s.Span(x)
		if !s.Has(x) {
			if p != (Span{}) {
				t.Fatalf("%v is absent, but at %v", x, p)
			}
			continue
		}
		if p.Start != at || p.End <= p.Start {
			t.Fatalf("%v is at %v, expected at %d", x, p, at)
		}
		at = p.End
	}
	if at != len(s.Payload()) {
		t.Fatalf("sections end at %d of %d", at, len(s.Payload()))
	}
}

func callAllAccessors(t *testing.T, s *Sections) {
	t.Helper()
	if s.Has(SectionHeader) {
		compareHeaderDecoders(t, s.Bytes(SectionHeader))
	}
	_, _ = s.Header()
	_, _ = s.Properties()
	_, _ = s.To()
	for field := range numProperties {
		raw, _ := s.Property(field)
		callRawAccessors(raw)
	}
	for x := range numSections {
		for m := s.Map(x); m.Next(); {
			callRawAccessors(m.Key())
			callRawAccessors(m.Value())
		}
	}
	for raw := range s.Body {
		callRawAccessors(raw)
	}
	_ = s.AppendData(nil)
}

func callRawAccessors(r Raw) {
	_, _ = r.Text()
	_, _ = r.Binary()
	_, _ = r.Bool()
	_, _ = r.Int64()
	_, _ = r.Uint64()
	_, _ = r.Timestamp()
	_, _ = r.Value()
	_ = r.IsNull()
}

// FuzzEdit checks that an edit preserves the bare message and all unchanged entries byte for byte.
func FuzzEdit(f *testing.F) {
	for _, costly := range testenv.CostlyMessages() {
		f.Add(costly, "a", "b", uint8(0xff), false)
	}
	for i, m := range messageSeeds(f) {
		f.Add(m, "x-opt-m", "x-opt-new", uint8(i), i%2 == 0)
	}
	f.Fuzz(func(t *testing.T, in []byte, key1, key2 string, bits uint8, drop bool) {
		testenv.LimitCost(t, len(in)+len(key1)+len(key2))
		var s Sections
		if s.Scan(in) != nil {
			return
		}
		set1, set2 := Set(cleanSymbol(Symbol(key1)), key2), Set(cleanSymbol(Symbol(key2)), uint32(bits))
		changes := [][]Change{nil, {set1}, {set2, set1}, {Remove(set1.Key), set2}}
		e := Edit{DropDeliveryAnnotations: drop, DeliveryAnnotations: changes[bits&3], MessageAnnotations: changes[bits>>2&3]}
		if bits&16 != 0 {
			e.Header = &Header{Priority: bits, TTL: Some(uint32(bits))}
		}
		head, err := e.AppendHead([]byte("front"), &s)
		if err != nil {
			if string(head) != "front" {
				t.Fatalf("an error leaves %q", head)
			}
			return
		}
		out := append(head[len("front"):], s.Tail()...)
		var edited Sections
		if err := edited.Scan(out); err != nil {
			t.Fatalf("%x becomes %x: %v", in, out, err)
		}
		if !bytes.Equal(edited.Tail(), s.Tail()) {
			t.Fatalf("the bare message %x becomes %x", s.Tail(), edited.Tail())
		}
		if e.Header != nil {
			if h, err := edited.Header(); err != nil || h != *e.Header {
				t.Fatalf("header %+v becomes %+v, %v", *e.Header, h, err)
			}
		} else if !bytes.Equal(edited.Bytes(SectionHeader), s.Bytes(SectionHeader)) {
			t.Fatal("the header changes")
		}
		checkChanged(t, &s, &edited, SectionMessageAnnotations, e.MessageAnnotations, false)
		checkChanged(t, &s, &edited, SectionDeliveryAnnotations, e.DeliveryAnnotations, drop)
	})
}

func checkChanged(t *testing.T, before, after *Sections, x Section, changes []Change, drop bool) {
	t.Helper()
	named := func(key Raw) bool {
		_, ok := changeOf(changes, nil, key)
		return ok
	}
	others := func(s *Sections) (all []byte) {
		for m := s.Map(x); m.Next(); {
			if !named(m.Key()) {
				all = append(append(all, m.Key()...), m.Value()...)
			}
		}
		return all
	}
	want := others(before)
	if drop {
		want = nil
	}
	if got := others(after); !bytes.Equal(got, want) {
		t.Fatalf("%v: other entries were %x and are %x", x, want, got)
	}
	for _, c := range changes {
		last, _ := lastChange(changes, nil, string(c.Key))
		m := after.Map(x)
		if v, err := m.find(string(c.Key)); err != nil || !bytes.Equal(v, changes[last].Value) {
			t.Fatalf("%v: %q is %x, %v; want %x", x, c.Key, v, err, changes[last].Value)
		}
	}
}
