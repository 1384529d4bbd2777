//go:build e2e

package conformance

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// roundTrip sends a message and returns the received payload.
func roundTrip(t testing.TB, snd, rcv *link, message []byte) []byte {
	t.Helper()
	id := snd.send(message)
	g := rcv.receive()
	rcv.accept(g)
	snd.wantAccepted(id)
	return g.payload
}

// wantBareUnchanged sends a message and checks that its bare message arrives byte for byte (3.2).
func wantBareUnchanged(t testing.TB, message []byte) {
	t.Helper()
	snd, rcv := pair(newSession(t), 1)
	got := roundTrip(t, snd, rcv, message)
	if g, w := bare(t, got), bare(t, message); !bytes.Equal(g, w) {
		t.Fatalf("3.2: the bare message\n%x arrived as\n%x", w, g)
	}
}

// 3.2: the bare message keeps its exact encoding, for an amqp-value of every type in every encoding.
func TestS3_2_EveryEncodingOfEveryType(t *testing.T) {
	for name, v := range values() {
		t.Run(name, func(t *testing.T) { wantBareUnchanged(t, described(ulong1(0x77), v)) })
	}
}

// 3.2: nested values also keep their encoding.
func TestS3_2_EveryTypeInsideOthers(t *testing.T) {
	var all, pairs []enc
	for name, v := range values() {
		all = append(all, v)
		pairs = append(pairs, str8(name), v)
	}
	for name, body := range map[string][]byte{
		"sequence":  described(ulong1(0x76), list32(all...)),
		"map":       described(ulong1(0x77), map32(pairs...)),
		"described": described(ulong1(0x77), described(sym8("test:all"), list32(list32(all...)))),
		// more than 3.2.5 allows, but an intermediary need not check
		"properties": join(described(ulong1(0x74), map32(pairs...)), text("body")),
	} {
		t.Run(name, func(t *testing.T) { wantBareUnchanged(t, body) })
	}
}

// 3.2: every kind of body is preserved.
func TestS3_2_Bodies(t *testing.T) {
	for name, body := range map[string][]byte{
		"data":           described(ulong1(0x75), bin8("data")),
		"wide data":      described(ulong8(0x75), bin32("data")),
		"symbolic data":  described(sym8("amqp:data:binary"), bin8("data")),
		"empty data":     described(ulong1(0x75), bin8("")),
		"many data":      join(text("one"), described(ulong1(0x75), bin8("")), described(ulong8(0x75), bin8("three"))),
		"sequence":       described(ulong1(0x76), list8(uint1(1), null)),
		"empty sequence": described(ulong1(0x76), list0),
		"many sequences": join(described(ulong1(0x76), list0), described(ulong8(0x76), list32(yes)),
			described(sym8("amqp:amqp-sequence:list"), list8())),
		"symbolic value":   described(sym8("amqp:amqp-value:*"), uint4(1)),
		"wide value":       described(ulong8(0x77), map32()),
		"with a footer":    join(text("x"), described(ulong1(0x78), map8(sym8("x-opt-hash"), bin8("hash")))),
		"with wide footer": join(text("x"), described(ulong8(0x78), map32(sym32("x-opt-hash"), bin32("hash"), ulong8(5), null))),
	} {
		t.Run(name, func(t *testing.T) { wantBareUnchanged(t, body) })
	}
}

// 3.2.4: properties are preserved, including defaults and trailing nulls.
func TestS3_2_4_Properties(t *testing.T) {
	all := []enc{str8("id"), bin8(*userFlag), str8("to"), str8("subject"), str8("reply-to"),
		str8("correlation"), sym8("text/plain"), sym8("gzip"),
		join(enc{0x83}, be64(4102444800000)), join(enc{0x83}, be64(0)), str8("group"), uint1(7), str8("reply group")}
	uuid := join(enc{0x98}, []byte("0123456789abcdef"))
	for name, properties := range map[string][]byte{
		"none set":            described(ulong1(0x73), list0),
		"empty list8":         described(ulong1(0x73), list8()),
		"empty list32":        described(ulong8(0x73), list32()),
		"all nulls":           described(ulong1(0x73), list8(null, null, null, null, null, null, null, null, null, null, null, null, null)),
		"everything":          described(ulong1(0x73), list8(all...)),
		"everything, wide":    described(ulong8(0x73), list32(all...)),
		"symbolic descriptor": described(sym8("amqp:properties:list"), list8(all...)),
		"some nulls":          described(ulong1(0x73), list32(str32("id"), null, null, str32("subject"), null, null)),
		"id of ulong":         described(ulong1(0x73), list8(ulong8(1), null, null, null, null, enc{0x44})),
		"id of small ulong":   described(ulong1(0x73), list8(ulong1(1), null, null, null, null, ulong1(200))),
		"id of uuid":          described(ulong1(0x73), list8(uuid, null, null, null, null, uuid)),
		"id of binary":        described(ulong1(0x73), list8(bin32("\x00\xff"), null, null, null, null, bin8(""))),
		"wide sequence": described(ulong1(0x73),
			list8(null, null, null, null, null, null, sym32("a/b"), null, null, null, str32("g"), uint4(1))),
	} {
		t.Run(name, func(t *testing.T) { wantBareUnchanged(t, join(properties, text("body"))) })
	}
}

// 3.2.5: application-properties keep their order and encodings.
func TestS3_2_5_ApplicationProperties(t *testing.T) {
	for name, properties := range map[string][]byte{
		"empty":               described(ulong1(0x74), map8()),
		"empty map32":         described(ulong8(0x74), map32()),
		"order":               described(ulong1(0x74), map8(str8("z"), uint1(1), str8("a"), uint4(1), str32("m"), ulong8(1))),
		"symbolic descriptor": described(sym8("amqp:application-properties:map"), map32(str8("k"), null)),
		"empty key":           described(ulong1(0x74), map8(str8(""), str8(""))),
	} {
		t.Run(name, func(t *testing.T) {
			wantBareUnchanged(t, join(properties, text("body")))
			wantBareUnchanged(t, join(described(ulong1(0x73), list8(str8("id"))), properties, text("body")))
		})
	}
}

// 3.2: an intermediary inserts no section into the bare message.
func TestS3_2_NothingInserted(t *testing.T) {
	snd, rcv := pair(newSession(t), 1)
	got := roundTrip(t, snd, rcv, text("only a body"))
	for _, s := range sections(t, got) {
		if s.code > 0x72 && s.code != 0x75 {
			t.Fatalf("a section 0x%x was inserted: %x", s.code, got)
		}
	}
}

// 3.2.1 durable: a durable message must be rejected by a node that does not store it.
func TestS3_2_1_DurableMessageWithoutStorage(t *testing.T) {
	deviation(t, "a topic stores messages only for durable subscribers. Many libraries, including JMS, mark messages durable by default and could not use topics otherwise; other brokers accept them too",
		"accepted", func(t testing.TB) {
			snd := newSession(t).attach(amqp.RoleSender, freshAddress(), func(a *amqp.Attach) { a.Target.Capabilities = []amqp.Symbol{"topic"} })
			id := snd.send(described(ulong1(0x70), list8(yes)), text("message"))
			switch state := snd.outcome(id).State.(type) {
			case amqp.Rejected:
				if state.Error == nil || state.Error.Condition != amqp.ErrCondPreconditionFailed {
					t.Fatalf("rejected with %v, want %v", state.Error, amqp.ErrCondPreconditionFailed)
				}
			case amqp.Accepted:
				if foreign() {
					t.Skip("the target claims to store the message")
				}
				t.Fatalf("accepted")
			default:
				t.Fatalf("got %T", state)
			}
		})
}

// 3.2.1: the header's values are propagated, whatever its encoding.
func TestS3_2_1_Header(t *testing.T) {
	for name, h := range map[string]struct {
		sent     []byte
		durable  bool
		priority uint8
		ttl      bool
	}{
		"none":                {nil, false, 4, false},
		"empty":               {described(ulong1(0x70), list0), false, 4, false},
		"nulls":               {described(ulong1(0x70), list8(null, null, null, null, null)), false, 4, false},
		"durable":             {described(ulong1(0x70), list8(yes)), true, 4, false},
		"priority 0":          {described(ulong1(0x70), list8(no, ubyte(0))), false, 0, false},
		"priority 9, wide":    {described(ulong8(0x70), list32(enc{0x56, 1}, ubyte(9))), true, 9, false},
		"ttl":                 {described(ulong1(0x70), list8(null, null, uint4(3_600_000))), false, 4, true},
		"symbolic descriptor": {described(sym8("amqp:header:list"), list8(yes, ubyte(7), uint4(3_600_000), yes, uint1(0))), true, 7, true},
	} {
		t.Run(name, func(t *testing.T) {
			snd, rcv := pair(newSession(t), 1)
			m, err := amqp.DecodeMessage(roundTrip(t, snd, rcv, join(h.sent, text("body"))))
			if err != nil {
				t.Fatal(err)
			}
			got := amqp.DefaultHeader()
			if m.Header != nil {
				got = *m.Header
			}
			if got.Durable != h.durable || got.Priority != h.priority || got.TTL.Set != h.ttl || got.DeliveryCount != 0 {
				t.Fatalf("got header %+v", got)
			}
			if ttl := got.TTL.Value; h.ttl && (ttl == 0 || ttl > 3_600_000) {
				t.Fatalf("got ttl %d ms, want at most the hour that was sent", ttl)
			}
		})
	}
}

// 3.2.3: message annotations are propagated unchanged.
func TestS3_2_3_MessageAnnotations(t *testing.T) {
	annotations := []enc{sym8("x-opt-one"), uint4(1), sym32("x-opt-two"), list8(null, yes),
		sym8("x-opt-three"), described(sym8("a"), map8())}
	for name, section := range map[string][]byte{
		"map8":                described(ulong1(0x72), map8(annotations...)),
		"map32":               described(ulong8(0x72), map32(annotations...)),
		"symbolic descriptor": described(sym8("amqp:message-annotations:map"), map8(annotations...)),
	} {
		t.Run(name, func(t *testing.T) {
			snd, rcv := pair(newSession(t), 1)
			m, err := amqp.DecodeMessage(roundTrip(t, snd, rcv, join(section, text("body"))))
			if err != nil {
				t.Fatal(err)
			}
			for i := 0; i < len(annotations); i += 2 {
				key, _, _ := amqp.DecodeValue(annotations[i])
				value, _, _ := amqp.DecodeValue(annotations[i+1])
				got, ok := m.MessageAnnotations.Get(string(key.(amqp.Symbol)))
				if !ok || fmt.Sprintf("%#v", got) != fmt.Sprintf("%#v", value) {
					t.Fatalf("%s is %#v, want %#v", key, got, value)
				}
			}
		})
	}
}

// 3.2: a header and annotations do not affect the bare message.
func TestS3_2_AllSections(t *testing.T) {
	tail := join(described(ulong1(0x73), list8(str8("id"))), described(ulong1(0x74), map8(str8("k"), uint4(1))), text("one"), text("two"),
		described(ulong1(0x78), map8(sym8("x-opt-f"), no)))
	for name, head := range map[string][]byte{
		"none":           nil,
		"header":         described(ulong1(0x70), list8(yes)),
		"delivery":       described(ulong1(0x71), map8(sym8("x-opt-d"), uint1(1))),
		"empty delivery": described(ulong1(0x71), map8()),
		"message":        described(ulong1(0x72), map8(sym8("x-opt-m"), uint1(1))),
		"all": join(described(ulong1(0x70), list0), described(ulong1(0x71), map32(sym8("x-opt-d"), list0)),
			described(ulong1(0x72), map8())),
	} {
		t.Run(name, func(t *testing.T) {
			snd, rcv := pair(newSession(t), 1)
			if got := roundTrip(t, snd, rcv, join(head, tail)); !sameBare(got, tail) {
				t.Fatalf("3.2: %x arrived as %x", tail, got)
			}
		})
	}
}

// 2.6.11, 2.8.11: a message in another format is opaque. The target must either forward it unchanged with its format,
// or refuse it.
func TestS2_8_11_MessageFormat(t *testing.T) {
	for name, c := range map[string]struct {
		format  uint32
		payload []byte
	}{
		"opaque":                     {0x00000100, []byte("\xff\xfe not AMQP at all")},
		"empty":                      {0x00000100, nil},
		"highest":                    {0xffffffff, []byte{0}},
		"like delivery sections":     {0x4d594601, join(described(ulong1(0x71), map8(sym8("x-opt-d"), uint1(1))), text("body"))},
		"like sections out of order": {0x00000200, join(text("body"), described(ulong1(0x70), list0))},
		"a later format version":     {1, text("body")},
		"like a header with a ttl":   {0x00000300, join(described(ulong1(0x70), list8(null, null, uint1(1))), text("body"))},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			snd, _ := pair(s, 1)
			snd.waitCredit()
			d := snd.delivery()
			d.MessageFormat = amqp.Some(c.format)
			snd.transfer(d, c.payload)
			s.wantForwardedOrRefused(c.format, c.payload)
		})
	}
}

// wantForwardedOrRefused expects the message to arrive unchanged or to be refused.
func (s *session) wantForwardedOrRefused(format uint32, payload []byte) {
	s.p.t.Helper()
	f := s.p.find("a transfer", func(f frame) bool {
		switch b := f.body.(type) {
		case *amqp.Transfer, *amqp.Detach:
			return true
		case *amqp.Disposition:
			_, rejected := b.State.(amqp.Rejected)
			return rejected
		}
		return false
	})
	if b, ok := f.body.(*amqp.Transfer); ok && (b.MessageFormat.Value != format || !bytes.Equal(f.payload, payload)) {
		s.p.t.Fatalf("%x of format %#x arrived as %x of format %#x", payload, format, f.payload, b.MessageFormat.Value)
	}
}

// 2.8.11: the format also survives storage.
func TestS2_8_11_MessageFormatOfStoredMessage(t *testing.T) {
	k := attachDurable(t, nil)
	k.grant(1)
	snd := k.s.attach(amqp.RoleSender, k.remote.Source.Address, func(a *amqp.Attach) { a.Target.Durable = amqp.DurabilityUnsettledState })
	snd.waitCredit()
	d := snd.delivery()
	d.MessageFormat = amqp.Some(uint32(0x4d594601))
	snd.transfer(d, text("a future message format"))
	k.s.wantForwardedOrRefused(0x4d594601, text("a future message format"))
}
