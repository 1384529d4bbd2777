package deadletter

import (
	"bytes"
	"errors"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// Unwrap restores the header and the bare message that Wrap was given.
func TestUnwrapRestoresWhatWrapWasGiven(t *testing.T) {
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
		got, head, body, err := Unwrap(nil, dead, origin.Time)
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

// Clients such as Qpid JMS discard a message whose absolute-expiry-time has passed.
func TestDeadLetterNeitherExpiresNorWaits(t *testing.T) {
	expiry := time.UnixMilli(1_800_000_000_000)
	properties := amqp.Properties{MessageID: "id", GroupID: strings.Repeat("g", 300), AbsoluteExpiryTime: amqp.Some(expiry.UnixMilli())}
	m := amqp.Message{Properties: &properties, Data: [][]byte{[]byte("body")}, MessageAnnotations: amqp.Map{
		{Key: amqp.AnnotationDeliveryDelay, Value: int64(5000)}, {Key: amqp.AnnotationDeliveryTime, Value: expiry}}}
	check := func(name string, payload []byte, at amqp.Optional[int64]) {
		t.Helper()
		var s amqp.Sections
		errScan := s.Scan(payload)
		got, errProperties := s.Properties()
		delay, errDelay := s.Delay()
		if err := errors.Join(errScan, errProperties, errDelay); err != nil {
			t.Fatal(name, err)
		}
		want := properties
		want.AbsoluteExpiryTime = at
		if !reflect.DeepEqual(got, want) || delay != (amqp.Delay{}) || !bytes.HasSuffix(payload, []byte("body")) {
			t.Errorf("%s: got %+v and delay %+v, want %+v and no delay", name, got, delay, want)
		}
	}
	head, body, err := Wrap(nil, m.Append(nil), nil, Origin{})
	if err != nil {
		t.Fatal(err)
	}
	dead := append(head, body...)
	check("dead letter", dead, amqp.Optional[int64]{})
	for now, want := range map[time.Time]amqp.Optional[int64]{expiry.Add(-time.Second): properties.AbsoluteExpiryTime, expiry: {}} {
		origin, head, body, err := Unwrap(nil, dead, now)
		if err != nil || !origin.ExpiryTime.Equal(expiry) {
			t.Fatalf("got %+v, %v; want the expiry time %v", origin, err, expiry)
		}
		check("requeued at "+now.String(), append(head, body...), want)
	}
}

func TestMalformedAnnotationIsAnError(t *testing.T) {
	for _, v := range []any{"text", amqp.Map{{Key: "shard", Value: "two"}}, amqp.Map{{Key: "time", Value: uint32(1)}}} {
		m := amqp.Message{MessageAnnotations: amqp.Map{{Key: Annotation, Value: v}}, Data: [][]byte{nil}}
		if origin, err := Read(m.Append(nil)); err == nil {
			t.Errorf("Read with annotation %v = %+v, want an error", v, origin)
		}
	}
}
