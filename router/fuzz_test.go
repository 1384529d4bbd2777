package router

import (
	"bytes"
	"encoding/json"
	"log/slog"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/model"
)

// FuzzHead has any message come in. What is taken can be handed to clients, to other nodes and, read back from a store, to a durable
// subscriber; and its bare message stays as it is.
func FuzzHead(f *testing.F) {
	some := amqp.Message{Header: &amqp.Header{Durable: true, TTL: amqp.Some(uint32(7))}, DeliveryAnnotations: amqp.Map{{Key: amqp.Symbol("a"), Value: "b"}},
		MessageAnnotations: amqp.Map{{Key: AnnotationGap, Value: uint64(1)}}, Properties: &amqp.Properties{Subject: "s"}, Data: [][]byte{[]byte("body")}}
	f.Add(some.Append(nil))
	f.Add((&amqp.Message{Value: "x"}).Append(nil))
	f.Add([]byte{0, 0x53, 0x70, 0xc0, 1, 0})
	f.Add([]byte{})
	to := amqp.Set(annotationTo, "orders")
	f.Fuzz(func(t *testing.T, payload []byte) {
		d := &delivery{msg: endpoint.NewMessage(bytes.Clone(payload), nil)}
		var head amqp.Sections
		if d.scan(&head) != nil || d.address(&head, &to, nil) != nil {
			return
		}
		var in, kept, sent, stored amqp.Sections
		for _, x := range []struct {
			s *amqp.Sections
			b []byte
		}{{&in, payload}, {&kept, d.payload()}, {&sent, append(d.remoteHead, d.behind...)}} {
			if err := scanHead(x.s, x.b); err != nil {
				t.Fatalf("what was taken can't be read: %v", err)
			}
		}
		if !bytes.Equal(in.Tail(), kept.Tail()) || !bytes.Equal(in.Tail(), sent.Tail()) {
			t.Fatal("the bare message has changed")
		}
		notes := amqp.AppendState(nil, amqp.Modified{MessageAnnotations: map[amqp.Symbol]any{"a": "b", "x-opt-a": nil}})
		front, tail, _, err := storedHead(nil, &store.Delivery{Payload: d.payload(), Redelivered: true, DeliveryCount: 3, StoredAt: time.Now(), Gap: &store.GapReport{Gap: model.Gap{Messages: 1}}, Annotations: notes})
		if err != nil {
			t.Fatalf("what was taken can't be delivered: %v", err)
		}
		if err := scanHead(&stored, append(front, tail...)); err != nil || !bytes.Equal(tail, in.Tail()) {
			t.Fatalf("what is delivered can't be read: %v", err)
		}
	})
}

// FuzzControl has another node tell anything.
func FuzzControl(f *testing.F) {
	f.Add([]byte(`{"full":true,"serve":{"$waypoint/1":3}}`))
	f.Add([]byte(`{"serve":{"x":-1}}`))
	f.Add([]byte(`{"ways":[null,{"hello":{"router":"b","boot":1,"has":{"a":{"v":{"b":9,"s":9}}}},"states":[{"router":"b","v":{"b":1,"s":1},"to":{"a":1,"c":0}},{"router":"a","v":{"b":9}}],"wants":[{"router":"b","boot":1,"seq":1,"set":{"x":1}}]}]}`))
	f.Fuzz(func(t *testing.T, body []byte) {
		var c control
		if json.Unmarshal(body, &c) != nil {
			return
		}
		r := &Router{cfg: Config{Node: "a", Logger: slog.New(slog.DiscardHandler), Peers: []Peer{{Name: "b"}}}}
		r.nodes = newNodes(r)
		ways := r.nodes.ways
		r.table = newTable("a", ways.want, ways.spread, func(*address) *anycast { return nil })
		other := r.nodes.named("b")
		in := &inbound{nodes: r.nodes, from: other}
		other.heardFrom(in)
		if !other.heard(in, &c) {
			t.Fatal("the newest connection is not heard")
		}
		again := c
		again.Full = true
		other.heard(in, &again)
		link, now := ways.up(other, 1), time.Now()
		for range 2 {
			ways.hear(link, c.Ways)
			now = now.Add(time.Minute)
			ways.turn(now, true)
		}
	})
}

// FuzzArrive has another node send any copy. One that is taken goes on as it came, for the same address.
func FuzzArrive(f *testing.F) {
	message := func(notes ...amqp.Change) []byte {
		d := &delivery{msg: endpoint.NewMessage((&amqp.Message{Data: [][]byte{[]byte("body")}}).Append(nil), nil)}
		var s amqp.Sections
		if err := d.scan(&s); err != nil {
			f.Fatal(err)
		}
		head, err := d.heading(&s, notes...)
		if err != nil {
			f.Fatal(err)
		}
		return append(head, d.behind...)
	}
	f.Add(message(amqp.Set(annotationTo, "orders")))
	f.Add(message(amqp.Set(annotationTo, "orders"), amqp.Set(annotationWay, "c/x/1 a b / /d x / / /")))
	f.Add(append(wrapped(nil, 7, 4, amqp.Set(annotationTo, "orders"), amqp.Set(annotationWay, "a  /9999999999999 / b")), "body"...))
	spread := func([]string) ([]mesh.Branch, []string) { return nil, nil }
	t := newTable("a", func(string, uint64) {}, spread, func(*address) *anycast { return nil })
	t.latest = func(string) *[urgencies]latest { return nil }
	for _, name := range []string{"b", "d"} {
		t.lead(name, &outlet{node: name})
	}
	f.Fuzz(func(tt *testing.T, payload []byte) {
		d := &delivery{msg: endpoint.NewMessage(bytes.Clone(payload), nil)}
		to, note, err := d.arrive(false)
		if err != nil {
			return
		}
		for _, w := range t.junction(string(note)).ways {
			head, err := d.heading(nil, to, *w.note)
			if err != nil {
				tt.Fatalf("what was taken can't go on: %v", err)
			}
			next := &delivery{msg: endpoint.NewMessage(append(head, d.behind...), nil)}
			again, then, err := next.arrive(false)
			if err != nil {
				tt.Fatalf("what goes on can't be read: %v", err)
			}
			label, _ := w.note.Value.Text()
			was, _ := to.Value.Text()
			is, _ := again.Value.Text()
			if !bytes.Equal(was, is) || !bytes.Equal(then, label) || next.format != d.format || !bytes.Equal(next.bare, d.bare) {
				tt.Fatalf("%q of format %d for %q goes on as %q of format %d for %q", d.bare, d.format, was, next.bare, next.format, is)
			}
		}
	})
}
