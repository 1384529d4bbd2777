package publisher

import (
	"testing"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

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
		m := message{Delivery: new(delivery.Delivery), expects: test.expects}
		m.admitted(test.queue)
		if m.expects != test.want || m.ToQueue != test.queue {
			t.Errorf("%+v: got %v, and ToQueue is %v", test, m.expects, m.ToQueue)
		}
	}
}

func TestOnlyModeSecondHoldsCreditUntilThePublisherSettles(t *testing.T) {
	for _, test := range []struct{ second, settledEarly, wantHeld bool }{
		{second: true, wantHeld: true},
		{second: true, settledEarly: true},
		{second: false},
		{second: false, settledEarly: true},
	} {
		p := &Publisher{awaiting: map[endpoint.DeliveryRef]bool{}, settledEarly: map[endpoint.DeliveryRef]struct{}{}}
		m := &message{settleSecond: test.second}
		if test.settledEarly {
			p.clientSettled(m.ref, nil)
		}
		held := !p.awaitSettlement(m, false)
		if held {
			p.clientSettled(m.ref, nil)
		}
		if remembered := len(p.awaiting) + len(p.settledEarly); held != test.wantHeld || remembered > 0 {
			t.Errorf("%+v: held is %v, and %d deliveries are remembered in the end", test, held, remembered)
		}
	}
}
