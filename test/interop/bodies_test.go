//go:build external

package interop

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/admin"
)

var goReplyTo = "go-amqp"

// goKind returns m's key in goKinds, or "" if m is not one of those messages.
func goKind(m *goamqp.Message) string {
	if p := m.Properties; p != nil && p.ReplyTo != nil && *p.ReplyTo == goReplyTo && p.Subject != nil && goKinds[*p.Subject] != nil {
		return *p.Subject
	}
	return ""
}

// goKinds maps a name to a constructor for each kind of message that go-amqp can encode.
var goKinds = func() map[string]func() *goamqp.Message {
	kinds := map[string]func() *goamqp.Message{
		"data-many": func() *goamqp.Message {
			return &goamqp.Message{Data: [][]byte{[]byte("one"), pattern(300), []byte("three")}}
		},
		"sequences": func() *goamqp.Message {
			return &goamqp.Message{Sequence: [][]any{{int64(1), "two"}, {[]byte("three")}}}
		},
		"sections": func() *goamqp.Message {
			return &goamqp.Message{
				Value:                 "body",
				ApplicationProperties: map[string]any{"a": uint32(1)}, // one entry, since go-amqp encodes maps in random order
				Annotations:           goamqp.Annotations{"x-opt-a": int64(7)},
				Footer:                goamqp.Annotations{"x-opt-checksum": []byte{1, 2, 3}},
			}
		},
	}
	for name, v := range map[string]any{
		"true": true, "ubyte": uint8(255), "ushort": uint16(65535), "uint": uint32(1<<32 - 1), "ulong": uint64(1<<64 - 1),
		"byte": int8(-128), "short": int16(-32768), "int": int32(-1 << 31), "long": int64(-5), "float": float32(1.5), "double": -2.25e300,
		"timestamp": time.UnixMilli(1700000000123).UTC(), "uuid": goamqp.UUID{1, 2, 3},
		"binary": pattern(300), "string": "Grüße", "symbol": goamqp.Symbol("a-symbol"),
		"list": []any{int64(1), "two", []any{}}, "map": map[string]any{"a": map[string]any{"b": []any{int64(1)}}},
		"array-int": []int32{1, -2, 300}, "array-string": []string{"", "b"},
	} {
		kinds[name] = func() *goamqp.Message { return &goamqp.Message{Value: v} }
	}
	return kinds
}()

// TestEveryKindOfMessageArrivesUnchanged checks that every kind of message a library can encode arrives unchanged at other nodes, both directly and
// through a durable subscription. The sending library must decode an equal message, and a raw receiver must see the
// same bytes in each section.
func TestEveryKindOfMessageArrivesUnchanged(t *testing.T) {
	a, b, c := sharedNodes(t)
	forEachLibrary(t, func(t *testing.T, l library) {
		container, address := unique("bodies"), unique("bodies.topic")
		p := l.start(t, container)
		p.connect("pub", a)
		p.sender("pub", "to", address)
		p.connect("1", b)
		p.receiver("1", "durable", address, "durable=1")
		p.connect("2", c)
		p.receiver("2", "direct", address)
		durable := receiveRaw(t, c, container,
			"durable raw", amqp.Source{Address: address, Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever})
		direct := receiveRaw(t, b, container, "direct raw", amqp.Source{Address: address})
		p.probe("to", p, "direct")
		waitSubscription(t, b, container, "durable",
			"probes acknowledged", func(s admin.Subscription) bool { return s.Messages == 0 && s.Acknowledged > 0 })

		p.do("kinds")
		kinds := p.await("kinds", func(e event) bool { return e.Event == "kinds" }).Kinds
		if len(kinds) < 20 {
			t.Fatalf("got kinds %v, want at least 20", kinds)
		}
		for _, kind := range kinds {
			sent := p.send("to", kind, "kind="+kind)
			if o := p.outcome("to", kind); o.State != "accepted" {
				t.Errorf("%s: %s", kind, o)
			}
			for _, link := range []string{"durable", "direct"} {
				if m := p.messages(link, 1)[0]; m.ID != kind || m.Kind != kind {
					t.Errorf("%s link: got %s of kind %q, want %s", link, m.ID, m.Kind, kind)
				}
			}
			payload, err := hex.DecodeString(sent.Hex)
			if err != nil || len(payload) != sent.Size {
				t.Fatalf("%s: decode the sent bytes: %v", kind, err)
			}
			if got := direct.nextWithID(t, kind); !bytes.Equal(got.Payload(), payload) {
				t.Errorf("%s, direct:\nsent     %x\nreceived %x", kind, payload, got.Payload())
			}
			compareStored(t, kind, payload, durable.nextWithID(t, kind))
		}
		p.close("durable")
		p.disconnect("1")
		p.disconnect("2")
		p.disconnect("pub")
		p.finish()
	})
}

// nextWithID returns the next message that is not a probe, which must have the given ID.
func (r *rawReceiver) nextWithID(t *testing.T, id string) *amqp.Sections {
	t.Helper()
	for {
		s := r.next(t)
		p, err := s.Properties()
		if err != nil {
			t.Fatalf("decode properties of %s: %v", id, err)
		}
		if got := fmt.Sprint(p.MessageID); !strings.HasPrefix(got, probeID) {
			if got != id {
				t.Fatalf("raw receiver got %s, want %s", got, id)
			}
			return s
		}
	}
}

// compareStored checks that a stored message differs from the sent payload only in the header's first-acquirer flag,
// and in the annotations with its sequence and time.
func compareStored(t *testing.T, kind string, payload []byte, got *amqp.Sections) {
	t.Helper()
	var sent amqp.Sections
	if err := sent.Scan(payload); err != nil {
		t.Fatalf("%s: scan the sent message: %v", kind, err)
	}
	// The same edit of both also gives their annotation maps the same size encoding.
	edit := amqp.Edit{MessageAnnotations: []amqp.Change{amqp.Remove(annotationSequence), amqp.Remove(annotationTime)}}
	for _, s := range []*amqp.Sections{&sent, got} {
		head, err := edit.AppendHead(nil, s)
		if err == nil {
			err = s.Scan(append(head, s.Tail()...))
		}
		if err != nil {
			t.Fatalf("%s: remove the annotations: %v", kind, err)
		}
	}
	for x := amqp.SectionDeliveryAnnotations; x <= amqp.SectionFooter; x++ {
		if !bytes.Equal(got.Bytes(x), sent.Bytes(x)) {
			t.Errorf("%s, durable: %v:\nsent     %x\nreceived %x", kind, x, sent.Bytes(x), got.Bytes(x))
		}
	}
	before, _ := sent.Header()
	after, err := got.Header()
	if err != nil {
		t.Errorf("%s, durable: decode header: %v", kind, err)
	}
	before.FirstAcquirer = true
	if after != before {
		t.Errorf("%s, durable: header = %+v, want %+v", kind, after, before)
	}
}
