package delivery

import (
	"testing"
	"unsafe"

	"github.com/posthouse/posthouse/router/endpoint"
)

// Each buffered message is charged for its Delivery, so a larger one lets fewer small messages wait.
func TestDeliveryStaysSmall(t *testing.T) {
	const limit = 448 // a size class of Go's allocator
	if size := unsafe.Sizeof(Delivery{}); size > limit {
		t.Errorf("a Delivery has %d bytes, want at most %d", size, limit)
	}
}

func TestG07DeliveryIsChargedOnceUntilItsLastReference(t *testing.T) {
	pool := endpoint.NewBudget(1 << 20)
	sender, first, second := pool.For("sender"), pool.For("first"), pool.For("second")
	d, _ := withCopies(0)
	d.ChargeStoring(sender)
	d.ChargeStoring(sender)
	d.RetainBuffered(first)
	d.RetainBuffered(second)
	d.Distributed(nil)

	d.Release()
	if sender.Held() != StoringOverhead || first.Held() != BufferedOverhead || second.Held() != 0 {
		t.Errorf("with one reference left, the users hold %d, %d and %d bytes", sender.Held(), first.Held(), second.Held())
	}
	d.Release()
	if pool.Used() != 0 {
		t.Errorf("%d bytes are charged after the last reference", pool.Used())
	}
}

func TestUserIDIsTheSameAtEveryRouter(t *testing.T) {
	const alice = 0x508b2abb65a03907 // FNV-1a, which has no seed
	if IDOf("alice") != alice || IDOf("bob") == alice || IDOf("") != NoUser {
		t.Errorf("alice is %#x, bob is %#x, and no user is %#x", IDOf("alice"), IDOf("bob"), IDOf(""))
	}
}

func TestG15ReportedMessageLetsGoOfItsPublisher(t *testing.T) {
	var open Index
	d, _ := withCopies(2)
	d.Distributed(nil)
	open.Add(d)
	if d.Origin() == nil || open.Len() != 1 {
		t.Fatal("the publisher is dropped before it has its outcome")
	}
	d.Finish(Accepted, nil, nil)
	if d.source != (source{shared: true}) || open.Len() != 0 {
		t.Error("the publisher is kept after it has its outcome")
	}
}

func TestDeliveryIsReusedOnlyAfterItsLastUnpin(t *testing.T) {
	var open Index
	for _, test := range []struct {
		name       string
		meanwhile  func(d *Delivery)
		wantReused bool
	}{
		{"it passes through", func(*Delivery) {}, true},
		{"a copy has its outcome", func(d *Delivery) { d.Pin(); d.Unpin() }, true},
		{"a copy is unsettled", (*Delivery).Pin, false},
		{"a copy has waited", func(d *Delivery) { d.RetainBuffered(nil); d.Release() }, false},
		{"it had a second reference", func(d *Delivery) { d.Retain(); d.Release() }, false},
		{"its sender has settled it", func(d *Delivery) { open.Add(d); open.Find(d.source.ref) }, false},
		{"a balancer had it", func(d *Delivery) { d.Assign(nil); d.Finish(Accepted, nil, nil) }, false},
		{"it is being stored", (*Delivery).AwaitStore, false},
	} {
		d, _ := withCopies(0)
		d.Conn = 1 // only reuse clears this
		test.meanwhile(d)
		d.Distributed(nil)
		d.Unpin()
		if reused := d.Conn == 0; reused != test.wantReused {
			t.Errorf("%s: reused is %v", test.name, reused)
		}
	}
}
