package forward

import (
	"fmt"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/endpoint"
)

// Each step's result is the amount of credit that the link gets back.
func TestWindowShare(t *testing.T) {
	at := func(s float64) time.Time {
		return time.Unix(1000, 0).Add(time.Duration(s * float64(stuckTimeout)))
	}
	var s windowShare
	take := func(n int, now float64) (taken int) {
		for range n {
			if s.take(5, at(now)) {
				taken++
			}
		}
		return taken
	}
	answered := func(n int, now float64) (refunded int) {
		for range n {
			if s.finish(at(now)) {
				refunded++
			}
		}
		return refunded
	}
	for i, step := range []struct{ got, want int }{
		{take(20, 0), 20},
		{s.refundIfStuck(5, at(0.9)), 0}, // not stuck for long enough
		{answered(2, 0.95), 2},
		{s.refundIfStuck(5, at(1.9)), 0}, // an outcome restarted the timer
		{s.refundIfStuck(5, at(2)), 13},  // all but a quarter of the window
		{s.refundIfStuck(5, at(3)), 0},   // refunded only once
		{take(1, 3), 0},
		{answered(1, 3.5), 0}, // its credit was already refunded
		{take(1, 3.6), 0},     // still over its share
		{answered(12, 3.7), 0},
		{take(3, 3.8), 3}, // back within its quarter, and making progress
		{s.refundIfStuck(5, at(5)), 3},
		{answered(8, 5.1), 5},
		{s.refundIfStuck(5, at(9)), 0}, // nothing is outstanding
		{take(5, 9), 5},
		{s.refundIfStuck(5, at(10)), 0}, // a quarter may stay outstanding indefinitely
		{take(1, 10), 0},
	} {
		if step.got != step.want {
			t.Errorf("step %d: got %d, want %d", i, step.got, step.want)
		}
	}
}

// In settle mode second a delivery holds its credit until the publisher settles it. In mode first it does not.
func TestOnlyModeSecondHoldsCreditUntilThePublisherSettles(t *testing.T) {
	for name, x := range map[string]struct{ second, early, free bool }{
		"second": {true, false, false}, "second, settled early": {true, true, true},
		"first": {false, false, true}, "first, settled early": {false, true, true},
	} {
		p := &Publisher{awaiting: map[endpoint.DeliveryRef]bool{}, settledEarly: map[endpoint.DeliveryRef]struct{}{}}
		d := &Delivery{source: source{settleSecond: x.second}}
		if x.early {
			p.clientSettled(d.source.ref, nil)
		}
		if p.awaitSettlement(d, true) != x.free || len(p.settledEarly) != 0 || (len(p.awaiting) == 0) != x.free {
			t.Errorf("%s: %d deliveries await settlement and %d are marked as settled early", name, len(p.awaiting), len(p.settledEarly))
		}
	}
}

// In settle mode second, a delivery uses the publisher's window until the publisher settles it.
func TestModeSecondUsesWindowUntilSettled(t *testing.T) {
	withClients(t, func(t *testing.T, f *Forwarder) {
		f.cfg.LinkCredit = 10
		acceptAll(t, newReceiver(t, f, "news", goamqp.ReceiverOptions{Credit: 100}))
		second := &goamqp.SenderOptions{RequestedReceiverSettleMode: goamqp.ReceiverSettleModeSecond.Ptr()}
		publish(t, newSender(t, f, "news", second), 0, 100) // go-amqp settles, so its window opens again
		p := f.publishers.List()[0]
		p.mu.Lock()
		defer p.mu.Unlock()
		if n := len(p.awaiting) + len(p.settledEarly); n > 10 {
			t.Errorf("%d deliveries are remembered", n)
		}
	})
}

// A relay caches a bounded number of addresses, and releases them when it closes.
func TestRelayEvictsAddresses(t *testing.T) {
	withClients(t, func(t *testing.T, f *Forwarder) {
		s := newSender(t, f, "", nil)
		for i := range 3 * maxRoutes {
			m := goamqp.NewMessage([]byte("x"))
			m.Properties = &goamqp.MessageProperties{To: new(fmt.Sprint("news.", i))}
			if err := s.Send(limited(t), m, nil); err != nil {
				t.Fatal(err)
			}
		}
		addresses := func() int {
			f.Table.mu.Lock()
			defer f.Table.mu.Unlock()
			return len(f.Table.addresses)
		}
		if n := addresses(); n == 0 || n > maxRoutes {
			t.Errorf("%d addresses are cached, want 1 to %d", n, maxRoutes)
		}
		if err := s.Close(limited(t)); err != nil {
			t.Fatal(err)
		}
		if awaitIdle(); addresses() != 0 {
			t.Errorf("%d addresses are left", addresses())
		}
	})
}
