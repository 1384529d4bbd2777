package deadletter

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// Unwrap restores the header and the bare message that Wrap was given.
func TestWrapUnwrap(t *testing.T) {
	for name, m := range map[string]amqp.Message{
		"plain":     {Data: [][]byte{[]byte("body")}},
		"annotated": {MessageAnnotations: amqp.Map{{Key: amqp.Symbol("x-opt-a"), Value: "b"}}, Data: [][]byte{[]byte("body")}},
		"with a ttl": {Header: &amqp.Header{Durable: true, Priority: 7,
			TTL: amqp.Optional[uint32]{Value: 5000, Set: true}, DeliveryCount: 3},
			Properties: &amqp.Properties{MessageID: "id"}, Data: [][]byte{[]byte("body")}},
	} {
		before := m.Append(nil)
		origin := Origin{Reason: "rejected", Error: "no such customer", Address: "orders",
			Shard: 2, Sequence: 77, Subscription: "billing", Owner: "anna", ID: 1 << 40, Deliveries: 3,
			Time: time.UnixMilli(1_800_000_000_000).UTC()}
		head, body, err := Wrap(nil, before, []amqp.Change{amqp.Set("x-opt-note", "seen")}, origin)
		if err != nil {
			t.Fatal(err)
		}
		dead := append(head, body...)
		var s amqp.Sections
		if err := s.Scan(dead); err != nil {
			t.Fatal(err)
		}
		if h, err := s.Header(); err != nil || h.TTL.Set {
			t.Errorf("%s: got header %+v, %v; want no ttl", name, h, err)
		}
		if v, err := s.MessageAnnotation("x-opt-note"); err != nil || v == nil {
			t.Errorf("%s: the subscriber's annotation is missing: %v", name, err)
		}
		got, head, body, err := Unwrap(nil, dead)
		if err != nil {
			t.Fatal(err)
		}
		if name == "with a ttl" {
			origin.TTL = 5000
		}
		if got != origin {
			t.Errorf("%s:\n got %+v\nwant %+v", name, got, origin)
		}
		after, errAfter := amqp.DecodeMessage(append(head, body...))
		original, errOriginal := amqp.DecodeMessage(before)
		if err := errors.Join(errAfter, errOriginal); err != nil {
			t.Fatal(err)
		}
		if name == "with a ttl" && *after.Header != *original.Header {
			t.Errorf("%s:\n got %+v\nwant %+v", name, after.Header, original.Header)
		}
		if !bytes.HasSuffix(before, body) {
			t.Errorf("%s: the bare message was modified", name)
		}
		if _, err := Read(before); !errors.Is(err, ErrNotDeadLetter) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestMalformedAnnotation(t *testing.T) {
	for _, v := range []any{"text", amqp.Map{{Key: "shard", Value: "two"}}, amqp.Map{{Key: "time", Value: uint32(1)}}} {
		m := amqp.Message{MessageAnnotations: amqp.Map{{Key: Annotation, Value: v}}, Data: [][]byte{nil}}
		if origin, err := Read(m.Append(nil)); err == nil {
			t.Errorf("Read with annotation %v = %+v, want an error", v, origin)
		}
	}
}
