package forward

import (
	"bytes"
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

// A message with a non-standard format is wrapped for the store and for peers, and unwraps to the original bytes.
func TestWrappedFormatsUnwrapToTheOriginalBytes(t *testing.T) {
	to := amqp.Set(annotationTo, "news")
	for _, text := range []string{"", "x", "\x00\x53\x71\xd1 no message at all", string(make([]byte, 70_000))} {
		d := &Delivery{content: content.New(endpoint.NewMessage([]byte(text), nil), 0x4d594601, false)}
		var s amqp.Sections
		if err := d.scan(&s); err != nil {
			t.Fatal(err)
		}
		if err := d.encodeRemoteHead(&s, &to, nil); err != nil {
			t.Fatal(err)
		}
		if d.content.Size() != len(d.content.ForStore()) {
			t.Errorf("payload has %d bytes, size() = %d", len(d.content.ForStore()), d.content.Size())
		}
		head, tail, format, err := content.StoredHead(nil,
			&store.Delivery{Payload: d.content.ForStore(), Redelivered: true, Gap: &store.GapReport{Gap: model.Gap{Messages: 1}}})
		if err != nil || len(head) > 0 || string(tail) != text || format != d.content.Format() {
			t.Errorf("StoredHead = %q, %q, format %#x, %v", head, tail, format, err)
		}
		in := unscanned(bytes.Join([][]byte{d.content.RemoteHead(), d.content.Body()}, nil))
		arrived, _, err := in.parseInbound(false)
		name, _ := arrived.Value.Text()
		head, tail = in.content.ForClient()
		if err != nil || string(name) != "news" || in.content.Format() != d.content.Format() || string(tail) != text || len(head) > 0 {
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
	to := amqp.Set(annotationTo, "orders")
	f.Fuzz(func(t *testing.T, payload []byte) {
		testenv.LimitCost(t, len(payload))
		d := unscanned(bytes.Clone(payload))
		var head amqp.Sections
		if d.scan(&head) != nil || d.encodeRemoteHead(&head, &to, nil) != nil {
			return
		}
		var in, payloadSections, sent, stored amqp.Sections
		for _, x := range []struct {
			s *amqp.Sections
			b []byte
		}{{&in, payload}, {&payloadSections, d.content.ForStore()}, {&sent, append(d.content.RemoteHead(), d.content.Body()...)}} {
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
	for _, costly := range testenv.CostlyMessages() {
		f.Add(costly)
	}
	message := func(annotations ...amqp.Change) []byte {
		d := unscanned((&amqp.Message{Data: [][]byte{[]byte("body")}}).Append(nil))
		var s amqp.Sections
		if err := d.scan(&s); err != nil {
			f.Fatal(err)
		}
		head, err := d.content.EncodeHead(&s, annotations...)
		if err != nil {
			f.Fatal(err)
		}
		return append(head, d.content.Body()...)
	}
	f.Add(message(amqp.Set(annotationTo, "orders")))
	f.Add(message(amqp.Set(annotationTo, "orders"), amqp.Set(annotationPath, "c/x/1 a b / /d x / / /")))
	f.Add(append(wire.AppendWrapper(nil, 7, 4, amqp.Set(annotationTo, "orders"), amqp.Set(annotationPath, "a  /9999999999999 / b")),
		"body"...))
	t := newTestForwarder("a", fakeNetwork{}).Table
	for _, name := range []string{"b", "d"} {
		t.SetPeerQueue(name, &SendQueue{Node: name})
	}
	f.Fuzz(func(tt *testing.T, payload []byte) {
		testenv.LimitCost(tt, len(payload))
		d := unscanned(bytes.Clone(payload))
		to, path, err := d.parseInbound(false)
		if err != nil {
			return
		}
		for _, w := range t.transit(string(path)).hops {
			head, err := d.content.EncodeHead(nil, to, *w.path)
			if err != nil {
				tt.Fatalf("encode an accepted copy: %v", err)
			}
			next := unscanned(append(head, d.content.Body()...))
			again, then, err := next.parseInbound(false)
			if err != nil {
				tt.Fatalf("parse the forwarded copy: %v", err)
			}
			label, _ := w.path.Value.Text()
			was, _ := to.Value.Text()
			is, _ := again.Value.Text()
			_, sent := d.content.ForClient()
			_, forwarded := next.content.ForClient()
			sameContent := next.content.Format() == d.content.Format() && bytes.Equal(forwarded, sent)
			if !bytes.Equal(was, is) || !bytes.Equal(then, label) || !sameContent {
				tt.Fatalf("%q (format %d, address %q) was forwarded as %q (format %d, address %q)",
					sent, d.content.Format(), was, forwarded, next.content.Format(), is)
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
