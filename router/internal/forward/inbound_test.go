package forward

import (
	"bytes"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/multicast"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

func unscanned(encoded []byte, format uint32) *delivery.Delivery {
	return delivery.NewLocal(nil, delivery.Envelope{}, content.New(endpoint.NewMessage(encoded, nil), format))
}

// sentToPeer returns the delivery that the next router gets for a copy of d. Package neighbor tests that it sends this label.
func sentToPeer(d *delivery.Delivery) *delivery.Delivery {
	label := wire.Label{
		Address: d.Address, User: uint64(d.User), Publisher: d.Publisher, Format: d.Content.Format(),
		Priority: d.Priority, ToQueue: d.ToQueue, OnEnqueue: d.OnEnqueue, Presettled: d.Presettled,
	}
	head, tail := d.Content.ForClient()
	return unscanned(slices.Concat(label.Append(nil), head, tail), wire.FormatLabeled)
}

// noNetwork knows no other router.
type noNetwork struct{ multicast.Network }

func (noNetwork) Topology() *mesh.Table                     { return nil }
func (noNetwork) OrderGuards(string) *multicast.OrderGuards { return nil }

// A message with a non-standard format comes back unchanged from the store, and reaches peers unchanged.
func TestWrappedFormatsUnwrapToTheOriginalBytes(t *testing.T) {
	for _, text := range []string{"", "x", "\x00\x53\x71\xd1 no message at all", string(make([]byte, 70_000))} {
		d := unscanned([]byte(text), 0x4d594601)
		var s amqp.Sections
		if err := d.Scan(&s); err != nil {
			t.Fatal(err)
		}
		d.Address = "news"
		if d.Content.Size() != len(d.Content.ForStore()) {
			t.Errorf("payload has %d bytes, size() = %d", len(d.Content.ForStore()), d.Content.Size())
		}
		head, tail, format, err := content.StoredHead(nil,
			&store.Delivery{Payload: d.Content.ForStore(), Redelivered: true, Gap: &store.GapReport{Messages: 1}})
		if err != nil || len(head) > 0 || string(tail) != text || format != d.Content.Format() {
			t.Errorf("StoredHead = %q, %q, format %#x, %v", head, tail, format, err)
		}
		in := sentToPeer(d)
		err = new(Inbound).parse(in)
		name := in.Address
		head, tail = in.Content.ForClient()
		if err != nil || name != "news" || in.Content.Format() != d.Content.Format() || string(tail) != text || len(head) > 0 {
			t.Errorf("peer parsed address %q, head %q, body %q, format %#x, %v", name, head, tail, in.Content.Format(), err)
		}
	}
}

func TestG13OnlyATrustedRouterNamesASite(t *testing.T) {
	guard := auth.NewGuard(auth.Config{Members: []string{"member"}})
	claim := amqp.Message{MessageAnnotations: amqp.Map{{Key: wire.AnnotationSite, Value: "plant7"}}, Data: [][]byte{nil}}
	label := wire.Label{Address: "tele"}
	for from, want := range map[string]bool{"member": true, "": true, "granted": false} {
		d := unscanned(claim.Append(label.Append(nil)), wire.FormatLabeled)
		if err := (&Inbound{guard: guard, from: from}).parse(d); err != nil {
			t.Fatal(err)
		}
		if got := bytes.Contains(slices.Concat(d.Content.ForClient()), []byte("plant7")); got != want {
			t.Errorf("a copy from %q names its site: got %t, want %t", from, got, want)
		}
	}
}

// FuzzHead checks that any accepted message can be sent to clients, peers and durable subscribers with its bare message
// intact.
func FuzzHead(f *testing.F) {
	for _, costly := range testenv.CostlyMessages() {
		f.Add(costly)
	}
	batch := amqp.Message{Header: &amqp.Header{Durable: true, TTL: amqp.Some(uint32(7))},
		DeliveryAnnotations: amqp.Map{{Key: amqp.Symbol("a"), Value: "b"}},
		MessageAnnotations:  amqp.Map{{Key: amqp.Symbol("x-opt-posthouse-gap"), Value: uint64(1)}},
		Properties:          &amqp.Properties{Subject: "s"}, Data: [][]byte{[]byte("body")}}
	f.Add(batch.Append(nil))
	f.Add((&amqp.Message{Value: "x"}).Append(nil))
	f.Add([]byte{0, 0x53, 0x70, 0xc0, 1, 0})
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, payload []byte) {
		testenv.LimitCost(t, len(payload))
		d := unscanned(bytes.Clone(payload), wire.FormatAMQP)
		var head amqp.Sections
		if d.Scan(&head) != nil {
			return
		}
		atPeer := sentToPeer(d)
		if err := new(Inbound).parse(atPeer); err != nil {
			t.Fatalf("a peer refuses an accepted message: %v", err)
		}
		var in, payloadSections, sent, stored amqp.Sections
		for _, x := range []struct {
			s *amqp.Sections
			b []byte
		}{{&in, payload}, {&payloadSections, d.Content.ForStore()}, {&sent, atPeer.Content.Encoded()}} {
			if err := content.ScanHead(x.s, x.b); err != nil {
				t.Fatalf("scan an accepted message: %v", err)
			}
		}
		if !bytes.Equal(in.Tail(), payloadSections.Tail()) || !bytes.Equal(in.Tail(), sent.Tail()) {
			t.Fatal("the bare message changed")
		}
		annotations := amqp.AppendState(nil, amqp.Modified{MessageAnnotations: map[amqp.Symbol]any{"a": "b", "x-opt-a": nil}})
		front, tail, _, err := content.StoredHead(nil, &store.Delivery{Payload: d.Content.ForStore(), Redelivered: true,
			DeliveryCount: 3, StoredAt: time.Now(), Gap: &store.GapReport{Messages: 1}, Annotations: annotations})
		if err != nil {
			t.Fatalf("StoredHead of an accepted message: %v", err)
		}
		if err := content.ScanHead(&stored, append(front, tail...)); err != nil || !bytes.Equal(tail, in.Tail()) {
			t.Fatalf("scan the stored delivery: %v", err)
		}
	})
}

// FuzzInbound checks that any copy accepted from a peer is forwarded unchanged, to the same address.
func FuzzInbound(f *testing.F) {
	add := func(label wire.Label, message []byte) { f.Add(append(label.Append(nil), message...)) }
	for _, costly := range testenv.CostlyMessages() {
		add(wire.Label{Address: "orders"}, costly)
	}
	message := (&amqp.Message{Data: [][]byte{[]byte("body")}}).Append(nil)
	add(wire.Label{Address: "orders"}, message)
	add(wire.Label{Address: "orders", Path: "c/x/1 a b / /d x / / /", User: 7, ToQueue: true, OnEnqueue: true, Presettled: true}, message)
	add(wire.Label{Address: "orders", Path: "a  /9999999999999 / b", Format: 7}, []byte("body"))
	add(wire.Label{Address: "orders", Publisher: 8, Priority: endpoint.PriorityHigh}, message)
	paths := multicast.New(multicast.Config{Node: "a", Guard: auth.NewGuard(auth.Config{})})
	paths.Connect(noNetwork{})
	for _, node := range []string{"b", "d"} {
		paths.SetLink(node, &neighbor.Link{Node: node})
	}
	f.Fuzz(func(t *testing.T, payload []byte) {
		testenv.LimitCost(t, len(payload))
		var here, there Inbound
		d := unscanned(bytes.Clone(payload), wire.FormatLabeled)
		if here.parse(d) != nil {
			return
		}
		paths.Transit(here.label.Path) // any path must be cheap to parse
		next := sentToPeer(d)
		if err := there.parse(next); err != nil {
			t.Fatalf("parse the forwarded copy: %v", err)
		}
		want := here.label
		want.Path = wire.NoPath
		want.Presettled = want.Presettled && want.OnEnqueue // otherwise the transfer says so
		sent := slices.Concat(d.Content.ForClient())
		forwarded := slices.Concat(next.Content.ForClient())
		if there.label != want || !bytes.Equal(forwarded, sent) {
			t.Fatalf("%q with %+v was forwarded as %q with %+v", sent, want, forwarded, there.label)
		}
	})
}
