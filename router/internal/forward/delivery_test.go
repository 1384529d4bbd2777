package forward

import (
	"bytes"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/model"
)

// What is kept and what goes to other nodes of a message of another format is one of AMQP's, which is as long as is said, and gives it
// back as it came.
func TestWrapped(t *testing.T) {
	to := amqp.Set(annotationTo, "news")
	for _, content := range []string{"", "x", "\x00\x53\x71\xd1 no message at all", string(make([]byte, 70_000))} {
		d := &Delivery{format: 0x4d594601, msg: endpoint.NewMessage([]byte(content), nil)}
		var s amqp.Sections
		if err := d.scan(&s); err != nil {
			t.Fatal(err)
		}
		if err := d.encodeRemoteHead(&s, &to, nil); err != nil {
			t.Fatal(err)
		}
		if d.size() != len(d.payload()) {
			t.Errorf("%d bytes are said to be %d", len(d.payload()), d.size())
		}
		head, tail, format, err := StoredHead(nil, &store.Delivery{Payload: d.payload(), Redelivered: true, Gap: &store.GapReport{Gap: model.Gap{Messages: 1}}})
		if err != nil || len(head) > 0 || string(tail) != content || format != d.format {
			t.Errorf("kept: %q, %q of format %#x, %v", head, tail, format, err)
		}
		in := &Delivery{msg: endpoint.NewMessage(bytes.Join([][]byte{d.remoteHead, d.body}, nil), nil)}
		arrived, _, err := in.parseInbound(false)
		name, _ := arrived.Value.Text()
		if err != nil || string(name) != "news" || in.format != d.format || string(in.bare) != content || len(in.head) > 0 {
			t.Errorf("at the other node: %q, %q, %q of format %#x, %v", name, in.head, in.bare, in.format, err)
		}
	}
}

// FuzzHead has any message come in. What is taken can be handed to clients, to other nodes and, read back from a store, to a durable
// subscriber; and its bare message stays as it is.
func FuzzHead(f *testing.F) {
	batch := amqp.Message{Header: &amqp.Header{Durable: true, TTL: amqp.Some(uint32(7))}, DeliveryAnnotations: amqp.Map{{Key: amqp.Symbol("a"), Value: "b"}},
		MessageAnnotations: amqp.Map{{Key: annotationGap, Value: uint64(1)}}, Properties: &amqp.Properties{Subject: "s"}, Data: [][]byte{[]byte("body")}}
	f.Add(batch.Append(nil))
	f.Add((&amqp.Message{Value: "x"}).Append(nil))
	f.Add([]byte{0, 0x53, 0x70, 0xc0, 1, 0})
	f.Add([]byte{})
	to := amqp.Set(annotationTo, "orders")
	f.Fuzz(func(t *testing.T, payload []byte) {
		d := &Delivery{msg: endpoint.NewMessage(bytes.Clone(payload), nil)}
		var head amqp.Sections
		if d.scan(&head) != nil || d.encodeRemoteHead(&head, &to, nil) != nil {
			return
		}
		var in, remaining, sent, stored amqp.Sections
		for _, x := range []struct {
			s *amqp.Sections
			b []byte
		}{{&in, payload}, {&remaining, d.payload()}, {&sent, append(d.remoteHead, d.body...)}} {
			if err := scanHead(x.s, x.b); err != nil {
				t.Fatalf("what was taken can't be read: %v", err)
			}
		}
		if !bytes.Equal(in.Tail(), remaining.Tail()) || !bytes.Equal(in.Tail(), sent.Tail()) {
			t.Fatal("the bare message has changed")
		}
		annotations := amqp.AppendState(nil, amqp.Modified{MessageAnnotations: map[amqp.Symbol]any{"a": "b", "x-opt-a": nil}})
		front, tail, _, err := StoredHead(nil, &store.Delivery{Payload: d.payload(), Redelivered: true, DeliveryCount: 3, StoredAt: time.Now(), Gap: &store.GapReport{Gap: model.Gap{Messages: 1}}, Annotations: annotations})
		if err != nil {
			t.Fatalf("what was taken can't be delivered: %v", err)
		}
		if err := scanHead(&stored, append(front, tail...)); err != nil || !bytes.Equal(tail, in.Tail()) {
			t.Fatalf("what is delivered can't be read: %v", err)
		}
	})
}

// FuzzArrive has another node send any copy. One that is taken goes on as it came, for the same address.
func FuzzArrive(f *testing.F) {
	message := func(annotations ...amqp.Change) []byte {
		d := &Delivery{msg: endpoint.NewMessage((&amqp.Message{Data: [][]byte{[]byte("body")}}).Append(nil), nil)}
		var s amqp.Sections
		if err := d.scan(&s); err != nil {
			f.Fatal(err)
		}
		head, err := d.encodeHead(&s, annotations...)
		if err != nil {
			f.Fatal(err)
		}
		return append(head, d.body...)
	}
	f.Add(message(amqp.Set(annotationTo, "orders")))
	f.Add(message(amqp.Set(annotationTo, "orders"), amqp.Set(annotationPath, "c/x/1 a b / /d x / / /")))
	f.Add(append(wire.AppendWrapper(nil, 7, 4, amqp.Set(annotationTo, "orders"), amqp.Set(annotationPath, "a  /9999999999999 / b")), "body"...))
	t := newTestForwarder("a", fakeNetwork{}).Table
	for _, name := range []string{"b", "d"} {
		t.SetPeerQueue(name, &SendQueue{Node: name})
	}
	f.Fuzz(func(tt *testing.T, payload []byte) {
		d := &Delivery{msg: endpoint.NewMessage(bytes.Clone(payload), nil)}
		to, path, err := d.parseInbound(false)
		if err != nil {
			return
		}
		for _, w := range t.transit(string(path)).hops {
			head, err := d.encodeHead(nil, to, *w.path)
			if err != nil {
				tt.Fatalf("what was taken can't go on: %v", err)
			}
			next := &Delivery{msg: endpoint.NewMessage(append(head, d.body...), nil)}
			again, then, err := next.parseInbound(false)
			if err != nil {
				tt.Fatalf("what goes on can't be read: %v", err)
			}
			label, _ := w.path.Value.Text()
			was, _ := to.Value.Text()
			is, _ := again.Value.Text()
			if !bytes.Equal(was, is) || !bytes.Equal(then, label) || next.format != d.format || !bytes.Equal(next.bare, d.bare) {
				tt.Fatalf("%q of format %d for %q goes on as %q of format %d for %q", d.bare, d.format, was, next.bare, next.format, is)
			}
		}
	})
}

func TestReasonsAreShortened(t *testing.T) {
	long := make([]byte, 5000)
	for i := range long {
		long[i] = "\xc3\xa4"[i%2]
	}
	for _, x := range []struct {
		in   *amqp.Error
		most int
	}{{nil, 0}, {&amqp.Error{Condition: "a", Description: "b"}, 1}, {&amqp.Error{Condition: "a", Description: string(long), Info: map[amqp.Symbol]any{"k": string(long)}}, maxReasonBytes}} {
		out := truncateReason(x.in)
		if (out == nil) != (x.in == nil) || out != nil && (len(out.Description) > x.most || out.Condition != x.in.Condition || x.most == maxReasonBytes && out.Info != nil) {
			t.Errorf("%v becomes %v", x.in, out)
		}
	}
}
