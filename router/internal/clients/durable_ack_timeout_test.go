package clients_test

import (
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/clients"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// Overdue deliveries fail, and the client's late outcomes are answered and reported. Unsent deliveries are released.
func TestOverdueDeliveriesFail(t *testing.T) {
	for _, mode := range []goamqp.ReceiverSettleMode{goamqp.ReceiverSettleModeFirst, goamqp.ReceiverSettleModeSecond} {
		SimulateSubtest(t, fmt.Sprint(mode), func(t *testing.T) {
			st, sub := DurableStore()
			r := Start(t, WithStore(st))[0]
			rcv, err := Session(t, r).NewReceiver(Background(t), "a", &goamqp.ReceiverOptions{
				Name: "sub", SourceDurability: goamqp.DurabilityUnsettledState,
				SourceExpiryPolicy: goamqp.ExpiryPolicyNever, Credit: 3, SettlementMode: &mode,
			})
			if err != nil {
				t.Fatal(err)
			}
			for i := range 3 {
				sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: uint64(i) + 1}, Payload: Payload(fmt.Sprint(i))})
			}
			late := []*goamqp.Message{Receive(t, rcv), Receive(t, rcv)}
			last := Receive(t, rcv)
			sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 4}, Payload: Payload("without credit")})
			sub.Consumer.Overdue([]store.Handle{{Seq: 1}, {Seq: 2}, {Seq: 4}, {Seq: 5}})
			const want = "[4 amqp.Released 1 amqp.Modified 2 amqp.Modified]"
			if got := sub.Get(func() string { return fmt.Sprint(sub.Outcomes) }); got != want {
				t.Errorf("got outcomes %s, want %s", got, want)
			}
			for _, m := range late {
				if err := rcv.AcceptMessage(Background(t), m); err != nil {
					t.Errorf("accept an overdue delivery: %v", err)
				}
			}
			Eventually(t, "the store knows of the late outcomes", func() bool { return sub.LateOutcomes.Load() == 2 })
			accepted := make(chan error, 1)
			go func() { accepted <- rcv.AcceptMessage(Background(t), last) }()
			Eventually(t, "the store has the outcome", func() bool {
				return sub.Get(func() string { return sub.Outcomes[len(sub.Outcomes)-1] }) == "3 amqp.Accepted"
			})
			sub.Consumer.Settled([]store.Handle{{Seq: 3}}) // the store confirms a timely outcome
			if err := <-accepted; err != nil {
				t.Errorf("accept: %v", err)
			}
			if n := Metric(t, r, "ack_timeouts_total"); n != 2 {
				t.Errorf("got %v overdue deliveries, want 2", n)
			}
		})
	}
}

// Overdue deliveries that never fit the session window return their credit, since the client has no reason to renew it.
func TestUnsentOverdueDeliveriesReturnCredit(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		w := DialDurable(t, Start(t, WithStore(st))[0], amqp.ReceiverFirst, 2)
		credit := func() string {
			return sub.Get(func() string { return fmt.Sprint(sub.DeliveryCount, " ", sub.LinkCredit) })
		}
		Eventually(t, "the store has the credit", func() bool { return credit() == "0 10" })
		var all []store.Handle
		for i := range uint64(10) {
			all = append(all, store.Handle{Seq: i + 1})
			sub.Consumer.Deliver(store.Delivery{Handle: all[i], Payload: Payload("x")})
		}
		NextFrame[*amqp.Transfer](w)
		NextFrame[*amqp.Transfer](w)
		sub.Consumer.Overdue(all)
		if got := credit(); got != "10 8" {
			t.Errorf("store has (deliveries, credit) %s, want 10 8", got)
		}
	})
}

// A client that never settles cannot make the node accumulate overdue deliveries. The link is detached, sooner when
// memory is low.
func TestG07OverdueDeliveriesDoNotAccumulate(t *testing.T) {
	for _, mode := range []amqp.ReceiverSettleMode{amqp.ReceiverFirst, amqp.ReceiverSecond} {
		SimulateSubtest(t, fmt.Sprint(mode), func(t *testing.T) {
			st, sub := DurableStore()
			r := Start(t, WithStore(st))[0]
			most := r.Forwarder.Budget.Limit() / 16 * 13
			r.Forwarder.Budget.Charge(most)
			t.Cleanup(func() { r.Forwarder.Budget.Release(most) })
			Eventually(t, "memory is low", func() bool { return Metric(t, r, "memory_pressure") >= float64(store.PressureLow) })
			w := DialDurable(t, r, mode, 1<<20)
			w.Write(&amqp.Flow{NextIncomingID: amqp.Some(uint32(0)), IncomingWindow: 1 << 20,
				OutgoingWindow: 1, Handle: amqp.Some(uint32(0)),
				DeliveryCount: amqp.Some(uint32(0)), LinkCredit: amqp.Some(uint32(1 << 20))})
			Eventually(t, "the store has the credit",
				func() bool { return sub.Get(func() string { return fmt.Sprint(sub.LinkCredit > 10) }) == "true" })
			var all []store.Handle
			for i := range uint64(MaxUnsettledLowMemory) {
				all = append(all, store.Handle{Seq: i + 1})
				sub.Consumer.Deliver(store.Delivery{Handle: all[i], Payload: Payload("x")})
			}
			for range all {
				NextFrame[*amqp.Transfer](w)
			}
			sub.Consumer.Overdue(all)
			if d, _ := NextFrame[*amqp.Detach](w); d.Error == nil || d.Error.Condition != amqp.ErrCondDetachForced {
				t.Errorf("got detach %+v, want amqp:link:detach-forced", d)
			}
			if out := clients.LinkOf(sub.Consumer).Conn().Stats().UnsettledOut; out > 0 {
				t.Errorf("got %d unsettled deliveries, want 0", out)
			}
		})
	}
}
