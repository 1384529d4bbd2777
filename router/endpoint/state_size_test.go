package endpoint

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

func TestG15DispositionRangesHaveBoundedCost(t *testing.T) {
	runScript(t, Config{}, false, &recorder{}, func(peer *testPeer) {
		s := peer.sender()
		peer.write(0, credits(0, 0, 2))
		peer.h.wantCalls("credit 2 drain false")
		for _, body := range []string{"one", "two"} {
			peer.send(s, body, false)
			next[*amqp.Transfer](peer)
		}
		large := amqp.Modified{DeliveryFailed: true, MessageAnnotations: map[amqp.Symbol]any{"x": make([]any, 400)}}
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, Last: 1, State: large})
		peer.want(0, &amqp.Disposition{Role: amqp.RoleSender, Last: 1, Settled: true, State: amqp.Modified{DeliveryFailed: true}})
	})
}

func TestRepeatedRangesAreThrottled(t *testing.T) {
	for _, progress := range []bool{true, false} {
		var work dispositionWork
		for range 10_000 {
			work.add(progress)
		}
		var flood floodLimiter
		if wait, _ := flood.spend(100*work.frames(amqp.Accepted{}), time.Now()); (wait == 0) != progress {
			t.Errorf("100 ranges with progress=%t wait for %v", progress, wait)
		}
	}
}
