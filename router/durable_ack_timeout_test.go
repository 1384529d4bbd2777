package router

import (
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

// Overdue deliveries fail, and the client's late outcomes are answered and reported. Unsent deliveries are released.
func TestOverdueDeliveriesFail(t *testing.T) {
	for _, mode := range []goamqp.ReceiverSettleMode{goamqp.ReceiverSettleModeFirst, goamqp.ReceiverSettleModeSecond} {
		simulateSubtest(t, fmt.Sprint(mode), func(t *testing.T) {
			st, sub := durableStore()
			r := start(t, withStore(st))[0]
			rcv, err := session(t, r).NewReceiver(background(t), "a", &goamqp.ReceiverOptions{
				Name: "sub", SourceDurability: goamqp.DurabilityUnsettledState,
				SourceExpiryPolicy: goamqp.ExpiryPolicyNever, Credit: 3, SettlementMode: &mode,
			})
			if err != nil {
				t.Fatal(err)
			}
			for i := range 3 {
				sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: uint64(i) + 1}, Payload: payload(fmt.Sprint(i))})
			}
			late := []*goamqp.Message{receive(t, rcv), receive(t, rcv)}
			last := receive(t, rcv)
			sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 4}, Payload: payload("without credit")})
			sub.consumer.Overdue([]store.Handle{{Seq: 1}, {Seq: 2}, {Seq: 4}, {Seq: 5}})
			const want = "[4 amqp.Released 1 amqp.Modified 2 amqp.Modified]"
			if got := sub.get(func() string { return fmt.Sprint(sub.outcomes) }); got != want {
				t.Errorf("got outcomes %s, want %s", got, want)
			}
			for _, m := range late {
				if err := rcv.AcceptMessage(background(t), m); err != nil {
					t.Errorf("accept an overdue delivery: %v", err)
				}
			}
			eventually(t, "the store knows of the late outcomes", func() bool { return sub.lateOutcomes.Load() == 2 })
			accepted := make(chan error, 1)
			go func() { accepted <- rcv.AcceptMessage(background(t), last) }()
			eventually(t, "the store has the outcome", func() bool {
				return sub.get(func() string { return sub.outcomes[len(sub.outcomes)-1] }) == "3 amqp.Accepted"
			})
			sub.consumer.Settled([]store.Handle{{Seq: 3}}) // the store confirms a timely outcome
			if err := <-accepted; err != nil {
				t.Errorf("accept: %v", err)
			}
			if n := counter(t, r.metrics.overdue); n != 2 {
				t.Errorf("got %v overdue deliveries, want 2", n)
			}
		})
	}
}

// dialDurable attaches a raw client to a durable subscription, with a credit of 10.
func dialDurable(t *testing.T, r *Router, mode amqp.ReceiverSettleMode, window uint32) *rawConn {
	t.Helper()
	source := &amqp.Source{Address: "a", Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever}
	return dialRawAttach(t, r, &amqp.Attach{Role: amqp.RoleReceiver, Source: source, Target: &amqp.Target{}, RcvSettleMode: mode}, window)
}

// Overdue deliveries that never fit the session window return their credit, since the client has no reason to renew it.
func TestUnsentOverdueDeliveriesReturnCredit(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, sub := durableStore()
		w := dialDurable(t, start(t, withStore(st))[0], amqp.ReceiverFirst, 2)
		credit := func() string { return sub.get(func() string { return fmt.Sprint(sub.seen, " ", sub.credit) }) }
		eventually(t, "the store has the credit", func() bool { return credit() == "0 10" })
		var all []store.Handle
		for i := range uint64(10) {
			all = append(all, store.Handle{Seq: i + 1})
			sub.consumer.Deliver(store.Delivery{Handle: all[i], Payload: payload("x")})
		}
		next[*amqp.Transfer](w)
		next[*amqp.Transfer](w)
		sub.consumer.Overdue(all)
		if got := credit(); got != "10 8" {
			t.Errorf("store has (deliveries, credit) %s, want 10 8", got)
		}
	})
}

// A client that never settles cannot make the node accumulate overdue deliveries. The link is detached, sooner when
// memory is low.
func TestG07OverdueDeliveriesDoNotAccumulate(t *testing.T) {
	for _, mode := range []amqp.ReceiverSettleMode{amqp.ReceiverFirst, amqp.ReceiverSecond} {
		simulateSubtest(t, fmt.Sprint(mode), func(t *testing.T) {
			st, sub := durableStore()
			r := start(t, withStore(st))[0]
			most := r.fwd.Budget.Limit() / 16 * 13
			r.fwd.Budget.Charge(most)
			t.Cleanup(func() { r.fwd.Budget.Release(most) })
			eventually(t, "memory is low", func() bool { return metric(t, r, "memory_pressure") >= float64(store.PressureLow) })
			w := dialDurable(t, r, mode, 1<<20)
			w.write(&amqp.Flow{NextIncomingID: amqp.Some(uint32(0)), IncomingWindow: 1 << 20,
				OutgoingWindow: 1, Handle: amqp.Some(uint32(0)),
				DeliveryCount: amqp.Some(uint32(0)), LinkCredit: amqp.Some(uint32(1 << 20))})
			eventually(t, "the store has the credit",
				func() bool { return sub.get(func() string { return fmt.Sprint(sub.credit > 10) }) == "true" })
			var all []store.Handle
			for i := range uint64(maxUnsettledLowMemory) {
				all = append(all, store.Handle{Seq: i + 1})
				sub.consumer.Deliver(store.Delivery{Handle: all[i], Payload: payload("x")})
			}
			for range all {
				next[*amqp.Transfer](w)
			}
			sub.consumer.Overdue(all)
			if d, _ := next[*amqp.Detach](w); d.Error == nil || d.Error.Condition != amqp.ErrCondDetachForced {
				t.Errorf("got detach %+v, want amqp:link:detach-forced", d)
			}
			if out := sub.consumer.(*durableLink).link.Conn().Stats().UnsettledOut; out > 0 {
				t.Errorf("got %d unsettled deliveries, want 0", out)
			}
		})
	}
}
