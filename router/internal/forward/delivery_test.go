package forward

import (
	"bytes"
	"slices"
	"testing"
	"time"
	"unsafe"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// unscanned returns a delivery of an encoded message in the standard format.
func unscanned(encoded []byte) *Delivery {
	return &Delivery{content: content.New(endpoint.NewMessage(encoded, nil), wire.FormatAMQP, false)}
}

// sentToPeer returns the delivery that the next router gets for a copy of d.
func sentToPeer(d *Delivery, path string) *Delivery {
	var out endpoint.Outgoing
	q := &SendQueue{Node: "peer"}
	q.setPayloadLocked(&out, d, path)
	return &Delivery{content: content.New(endpoint.NewMessage(slices.Concat(out.Prefix, out.Tail), nil), out.Format, false)}
}

// A message with a non-standard format comes back unchanged from the store, and reaches peers unchanged.
func TestWrappedFormatsUnwrapToTheOriginalBytes(t *testing.T) {
	for _, text := range []string{"", "x", "\x00\x53\x71\xd1 no message at all", string(make([]byte, 70_000))} {
		d := &Delivery{content: content.New(endpoint.NewMessage([]byte(text), nil), 0x4d594601, false)}
		var s amqp.Sections
		if err := d.scan(&s); err != nil {
			t.Fatal(err)
		}
		d.routing.address = "news"
		if d.content.Size() != len(d.content.ForStore()) {
			t.Errorf("payload has %d bytes, size() = %d", len(d.content.ForStore()), d.content.Size())
		}
		head, tail, format, err := content.StoredHead(nil,
			&store.Delivery{Payload: d.content.ForStore(), Redelivered: true, Gap: &store.GapReport{Gap: model.Gap{Messages: 1}}})
		if err != nil || len(head) > 0 || string(tail) != text || format != d.content.Format() {
			t.Errorf("StoredHead = %q, %q, format %#x, %v", head, tail, format, err)
		}
		in := sentToPeer(d, noPath)
		err = in.parseInbound(&wire.Label{})
		name := in.routing.address
		head, tail = in.content.ForClient()
		if err != nil || name != "news" || in.content.Format() != d.content.Format() || string(tail) != text || len(head) > 0 {
			t.Errorf("peer parsed address %q, head %q, body %q, format %#x, %v", name, head, tail, in.content.Format(), err)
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
		d := unscanned(bytes.Clone(payload))
		var head amqp.Sections
		if d.scan(&head) != nil {
			return
		}
		atPeer := sentToPeer(d, noPath)
		if err := atPeer.parseInbound(&wire.Label{}); err != nil {
			t.Fatalf("a peer refuses an accepted message: %v", err)
		}
		var in, payloadSections, sent, stored amqp.Sections
		for _, x := range []struct {
			s *amqp.Sections
			b []byte
		}{{&in, payload}, {&payloadSections, d.content.ForStore()}, {&sent, atPeer.content.Encoded()}} {
			if err := content.ScanHead(x.s, x.b); err != nil {
				t.Fatalf("scan an accepted message: %v", err)
			}
		}
		if !bytes.Equal(in.Tail(), payloadSections.Tail()) || !bytes.Equal(in.Tail(), sent.Tail()) {
			t.Fatal("the bare message changed")
		}
		annotations := amqp.AppendState(nil, amqp.Modified{MessageAnnotations: map[amqp.Symbol]any{"a": "b", "x-opt-a": nil}})
		front, tail, _, err := content.StoredHead(nil, &store.Delivery{Payload: d.content.ForStore(), Redelivered: true,
			DeliveryCount: 3, StoredAt: time.Now(), Gap: &store.GapReport{Gap: model.Gap{Messages: 1}}, Annotations: annotations})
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
	t := newTestForwarder("a", fakeNetwork{}).Table
	for _, name := range []string{"b", "d"} {
		t.SetPeerQueue(name, &SendQueue{Node: name})
	}
	f.Fuzz(func(tt *testing.T, payload []byte) {
		testenv.LimitCost(tt, len(payload))
		d := &Delivery{content: content.New(endpoint.NewMessage(bytes.Clone(payload), nil), wire.FormatLabeled, false)}
		var label wire.Label
		if d.parseInbound(&label) != nil {
			return
		}
		for _, w := range t.transit(label.Path).hops {
			next := sentToPeer(d, w.path)
			var got wire.Label
			if err := next.parseInbound(&got); err != nil {
				tt.Fatalf("parse the forwarded copy: %v", err)
			}
			want := label
			want.Path = w.path
			want.Presettled = label.Presettled && label.OnEnqueue // otherwise the transfer says so
			sent := slices.Concat(d.content.ForClient())
			forwarded := slices.Concat(next.content.ForClient())
			if got != want || !bytes.Equal(forwarded, sent) {
				tt.Fatalf("%q with %+v was forwarded as %q with %+v", sent, want, forwarded, got)
			}
		}
	})
}

func TestTruncateReason(t *testing.T) {
	long := make([]byte, 5000)
	for i := range long {
		long[i] = "\xc3\xa4"[i%2]
	}
	for _, x := range []struct {
		in   *amqp.Error
		most int
	}{{nil, 0}, {&amqp.Error{Condition: "a", Description: "b"}, 1},
		{&amqp.Error{Condition: "a", Description: string(long), Info: map[amqp.Symbol]any{"k": string(long)}}, maxReasonBytes}} {
		out := truncateReason(x.in)
		if (out == nil) != (x.in == nil) || (out != nil &&
			(len(out.Description) > x.most || out.Condition != x.in.Condition || (x.most == maxReasonBytes && out.Info != nil))) {
			t.Errorf("truncateReason(%v) = %v", x.in, out)
		}
	}
}

// Each buffered message is charged for its Delivery, so a larger one lets fewer small messages wait.
func TestDeliveryStaysSmall(t *testing.T) {
	const limit = 576 // a size class of Go's allocator
	if size := unsafe.Sizeof(Delivery{}); size > limit {
		t.Errorf("a Delivery has %d bytes, want at most %d", size, limit)
	}
}

func TestG07DeliveryIsChargedOnceUntilItsLastReference(t *testing.T) {
	pool := endpoint.NewBudget(1 << 20)
	publisher, first, second := pool.For("publisher"), pool.For("first"), pool.For("second")
	refs := references{count: 2}
	for range 2 {
		refs.chargeStoring(publisher)
		refs.chargeBuffered(first)
		refs.chargeBuffered(second)
	}
	if refs.release() || publisher.Held() != storingOverhead || first.Held() != bufferedOverhead || second.Held() != 0 {
		t.Errorf("with one reference left, the users hold %d, %d and %d bytes", publisher.Held(), first.Held(), second.Held())
	}
	if !refs.release() || pool.Used() != 0 {
		t.Errorf("%d bytes are charged after the last reference", pool.Used())
	}
}

func TestAdmissionDecidesWhetherAMessageGoesToAQueue(t *testing.T) {
	for _, test := range []struct {
		expects store.AddressType
		queue   bool
		want    store.AddressType
	}{
		{store.AnyType, true, store.QueueType},
		{store.QueueType, false, store.AnyType},
		{store.TopicType, false, store.TopicType},
	} {
		r := routing{expects: test.expects}
		if r.admitted(test.queue); r.expects != test.want || r.toQueue() != test.queue {
			t.Errorf("%+v: got %v", test, r.expects)
		}
	}
}

func TestUserIDIsTheSameAtEveryRouter(t *testing.T) {
	alice, bob, anonymous := envelope{user: "alice"}, envelope{user: "bob"}, envelope{}
	forwarded := envelope{remoteUser: alice.userID()}
	if forwarded.userID() != alice.userID() || alice.userID() == bob.userID() || anonymous.userID() != noUser {
		t.Errorf("alice is %d here and %d elsewhere, bob is %d, and no user is %d",
			alice.userID(), forwarded.userID(), bob.userID(), anonymous.userID())
	}
}

func TestG15ReportedMessageLetsGoOfItsPublisher(t *testing.T) {
	p := &Publisher{}
	d := newOwnDelivery(&route{p: p}, nil, nil)
	d.outcome.routed = true
	if d.dropSourceLocked(); d.source.publisher() != p {
		t.Fatal("the publisher is dropped before it has its outcome")
	}
	d.outcome.reported = true
	if d.dropSourceLocked(); d.source.publisher() != nil {
		t.Error("the publisher is kept after it has its outcome")
	}
}
