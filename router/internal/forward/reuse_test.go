package forward

import (
	"testing"

	"github.com/posthouse/posthouse/router/endpoint"
)

func TestDeliveryIsReusedOnlyAfterItsLastUnpin(t *testing.T) {
	var open openDeliveries
	for _, test := range []struct {
		name       string
		meanwhile  func(d *Delivery)
		wantReused bool
	}{
		{"it passes through", func(*Delivery) {}, true},
		{"a copy has its outcome", func(d *Delivery) { d.pin(); d.unpin() }, true},
		{"a copy is unsettled", (*Delivery).pin, false},
		{"a copy has waited", func(d *Delivery) { d.retainBuffered(nil); d.Release() }, false},
		{"a path switch has held it", func(d *Delivery) { d.Retain(); d.Release() }, false},
		{"its sender has settled it", func(d *Delivery) { open.add(d); open.find(d.source.ref) }, false},
		{"it is stored", func(d *Delivery) { d.pins.passedThrough = false }, false},
	} {
		d := newDelivery(noOrigin{}, &endpoint.Delivery{Message: endpoint.NewMessage(nil, nil)}, 0)
		d.pins.passedThrough = true
		test.meanwhile(d)
		d.Distributed(nil)
		open.remove(d)
		d.endRead(&open)
		if reused := d.source.origin == nil; reused != test.wantReused {
			t.Errorf("%s: reused is %v", test.name, reused)
		}
	}
}
