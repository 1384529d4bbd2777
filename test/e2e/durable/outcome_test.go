//go:build e2e

package durable

import (
	"context"
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Outcomes follow AMQP section 3.4. Released and modified messages are redelivered before new ones, with the right
// header. Accepted and rejected ones are not, and a rejected one counts as dropped.
func TestOutcomeDecidesWhetherAMessageIsRedelivered(t *testing.T) {
	t.Parallel()
	ctx := context.Background()
	type redelivery struct {
		redelivered, fresh bool // fresh is first-acquirer
		count              uint32
	}
	for _, test := range []struct {
		name    string
		outcome func(*actor.ManualLink, *goamqp.Message) error
		want    redelivery
		lost    map[string]uint64
	}{
		{"accepted", func(h *actor.ManualLink, m *goamqp.Message) error { return h.AcceptMessage(ctx, m) }, redelivery{}, nil},
		{"released", func(h *actor.ManualLink, m *goamqp.Message) error { return h.ReleaseMessage(ctx, m) }, redelivery{redelivered: true}, nil},
		{"modified", func(h *actor.ManualLink, m *goamqp.Message) error { return h.ModifyMessage(ctx, m, nil) }, redelivery{redelivered: true}, nil},
		{"modified, failed", func(h *actor.ManualLink, m *goamqp.Message) error {
			return h.ModifyMessage(ctx, m, &goamqp.ModifyMessageOptions{DeliveryFailed: true})
		}, redelivery{redelivered: true, count: 1}, nil},
		{"rejected", func(h *actor.ManualLink, m *goamqp.Message) error {
			return h.RejectMessage(ctx, m, &goamqp.Error{Condition: "app:unreadable"})
		}, redelivery{}, map[string]uint64{"rejected": 1}},
	} {
		t.Run(test.name, func(t *testing.T) {
			s := beginBalanced(t)
			nodes := s.Cluster.Nodes
			orders := s.Name("orders")
			sub := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders})
			sub.Leave()
			s.Publish("shop", nodes[1], orders, actor.Load{Count: 5}).Wait()
			h := s.AttachManual(sub, nodes[2])
			wantMessage(t, h.Next(), "shop/0", true, 0)
			held := h.Next()
			wantMessage(t, held, "shop/1", true, 0)
			wantMessage(t, h.Next(), "shop/2", true, 0)
			if err := test.outcome(h, held); err != nil {
				t.Fatal(err)
			}
			if test.want.redelivered {
				m := h.Next()
				wantMessage(t, m, "shop/1", test.want.fresh, test.want.count)
				if err := h.AcceptMessage(ctx, m); err != nil {
					t.Fatal(err)
				}
				sub.Record.MayRepeat()
			}
			wantMessage(t, h.Next(), "shop/3", true, 0)
			h.Leave() // unsettled messages come again with a higher delivery-count
			sub.Record.MayRepeat()
			h = s.AttachManual(sub, nodes[0])
			for _, want := range []struct {
				id    string
				count uint32
			}{{"shop/0", 1}, {"shop/2", 1}, {"shop/3", 1}, {"shop/4", 0}} {
				m := h.Next()
				wantMessage(t, m, want.id, want.count == 0, want.count)
				if err := h.AcceptMessage(ctx, m); err != nil {
					t.Fatal(err)
				}
			}
			h.Leave()
			if test.lost != nil {
				sub.Record.MayMiss()
				awaitCounts(t, s, sub.Name(), 5, 4, 1, 0, test.lost)
			} else {
				awaitCounts(t, s, sub.Name(), 5, 5, 0, 0, nil)
			}
			s.End()
		})
	}
}

// The delivery-count survives changes of link, node and leader.
func TestDeliveryCountPersists(t *testing.T) {
	testenv.SoakOnly(t)
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	sub := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders})
	sub.Record.MayRepeat()
	sub.Leave()
	s.Publish("shop", nodes[1], orders, actor.Load{Count: 1}).Wait()
	for i := range 6 {
		if i == 3 {
			leader := s.LeaderOf(sub.Name())
			s.Step("restart the leader, node %s", leader.Name)
			leader.Kill()
			leader.Restart()
			s.Cluster.WaitReady(actor.Timeout)
		}
		h := s.AttachManual(sub, nodes[i%3])
		m := h.Next()
		wantMessage(t, m, "shop/0", i == 0, uint32(i))
		if err := h.ModifyMessage(context.Background(), m, &goamqp.ModifyMessageOptions{DeliveryFailed: true}); err != nil {
			t.Fatal(err)
		}
		h.Leave()
	}
	sub.Attach(nodes[0])
	sub.CatchUp()
	s.End()
}

// With undeliverable-here, a message skips this link but goes to the next.
func TestUndeliverableHereSkipsOnlyThatLink(t *testing.T) {
	t.Parallel()
	s := beginBalanced(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	sub := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders})
	sub.Record.MayRepeat()
	sub.Leave()
	s.Publish("shop", nodes[1], orders, actor.Load{Count: 3}).Wait()
	h := s.AttachManual(sub, nodes[1])
	m := h.Next()
	wantMessage(t, m, "shop/0", true, 0)
	if err := h.ModifyMessage(context.Background(), m, &goamqp.ModifyMessageOptions{DeliveryFailed: true, UndeliverableHere: true}); err != nil {
		t.Fatal(err)
	}
	h.Take(2) // messages 1 and 2
	wantDrained(t, h)
	h.Leave()
	h = s.AttachManual(sub, nodes[2])
	m = h.Next()
	wantMessage(t, m, "shop/0", false, 1)
	if err := h.AcceptMessage(context.Background(), m); err != nil {
		t.Fatal(err)
	}
	h.Leave()
	awaitCounts(t, s, sub.Name(), 3, 3, 0, 0, nil)
}

// A drain gets the available messages within its credit, and then a response.
func TestDrainDeliversWhatIsAvailableAndUsesUpCredit(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	c := dialRaw(t, nodes[0], s.Name("client"))
	l := c.durable("billing", orders, 0, nil)
	l.wantAttached()
	var waiting []string
	for round := range 50 {
		publisher := fmt.Sprint("shop", round)
		s.Publish(publisher, nodes[1], orders, actor.Load{Count: 1 + round%3}).Wait()
		for i := range 1 + round%3 {
			waiting = append(waiting, fmt.Sprint(publisher, "/", i))
		}
		credit := 2 * (round % 3)
		if credit == 0 {
			continue
		}
		l.Link.Grant(uint32(credit), nil)
		if l.Link.Drain(nil) { // false if the credit is already used up
			l.wantDrained()
		}
		for range min(credit, len(waiting)) {
			for _, m := range l.take(waiting[0]) {
				m.Settle(amqp.Accepted{})
			}
			waiting = waiting[1:]
		}
		if n := l.Link.Credit(); n != 0 {
			t.Fatalf("round %d: credit %d is left after the drain", round, n)
		}
	}
	l.detach(true, nil)
}

// go-amqp's drain also revokes its credit, so it may or may not get messages. The drain completes, and nothing is lost.
func TestDrainWithGoAMQPCompletesAndLosesNothing(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	sub := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders})
	sub.Record.MayRepeat() // prefetched messages
	sub.Leave()
	h := s.AttachManual(sub, nodes[1])
	wantDrained(t, h)
	for round := range 20 {
		s.Publish(fmt.Sprint("shop", round), nodes[2], orders, actor.Load{Count: 3}).Wait()
		h.Take(1)
		if err := h.IssueCredit(10); err != nil {
			t.Fatal(err)
		}
		if err := h.DrainCredit(t.Context(), nil); err != nil {
			t.Fatal(err)
		}
	}
	h.Leave()
	sub.Attach(nodes[2])
	sub.CatchUp()
	s.End()
}

// Pre-settled deliveries are acknowledged when they are sent.
func TestPresettledDeliveriesAreAcknowledgedWhenSent(t *testing.T) {
	t.Parallel()
	s := beginBalanced(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	sub := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders})
	sub.Leave()
	s.Publish("shop", nodes[1], orders, actor.Load{Count: 10}).Wait()
	h := s.AttachManual(sub, nodes[2], func(o *goamqp.ReceiverOptions) { o.RequestedSenderSettleMode = goamqp.SenderSettleModeSettled.Ptr() })
	for i := range 10 {
		wantMessage(t, h.Next(), fmt.Sprint("shop/", i), true, 0)
	}
	h.Leave()
	s.Eventually(func() bool { return s.MustShow(nodes[0], sub.Name()).Acknowledged == 10 }, func() string { return "not all messages are acknowledged" })
	s.End()
}

// The source's default outcome is what a lost connection means for what was not settled. Without one the delivery-count rises.
// The oldest delivery has failed, unless the default outcome removes it.
func TestDefaultOutcomeAppliesWhenTheConnectionIsLost(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes := s.Cluster.Nodes
	for _, test := range []struct {
		name        string
		outcome     amqp.DeliveryState
		count       uint32
		redelivered bool
	}{
		{"none", nil, 1, true},
		{"released", amqp.Released{}, 0, true},
		{"modified", amqp.Modified{}, 0, true},
		{"modified and failed", amqp.Modified{DeliveryFailed: true}, 1, true},
		{"accepted", amqp.Accepted{}, 0, false},
	} {
		t.Run(test.name, func(t *testing.T) {
			orders, container := s.Name("orders "+test.name), s.Name("client "+test.name)
			c := dialRaw(t, nodes[0], container)
			l := c.durable("billing", orders, 10, func(src *amqp.Source) { src.DefaultOutcome = test.outcome })
			l.wantAttached()
			publisher := "shop " + test.name
			s.Publish(publisher, nodes[1], orders, actor.Load{Count: 2}).Wait()
			l.take(publisher+"/0", publisher+"/1")
			c.Abort()
			s.Eventually(func() bool { return s.MustShow(nodes[1], container+"/billing").InFlight == 0 },
				func() string { return "deliveries are still in flight" })

			l = dialRaw(t, nodes[2], container).durable("billing", orders, 10, nil)
			l.wantAttached()
			s.Publish(publisher, nodes[1], orders, actor.Load{Count: 1}).Wait()
			if test.redelivered {
				for i, m := range l.take(publisher+"/0", publisher+"/1") {
					if m.Header.FirstAcquirer || m.Header.DeliveryCount != []uint32{1, test.count}[i] {
						t.Errorf("%v comes again with %+v", m.Properties.MessageID, *m.Header)
					}
				}
			}
			l.take(publisher + "#2/0")
		})
	}
}

func wantMessage(t *testing.T, m *goamqp.Message, id string, fresh bool, count uint32) {
	t.Helper()
	if m.Properties.MessageID != id || m.Header.FirstAcquirer != fresh || m.Header.DeliveryCount != count {
		t.Errorf("got %v with first-acquirer %t, delivery-count %d; want %s with %t, %d",
			m.Properties.MessageID, m.Header.FirstAcquirer, m.Header.DeliveryCount, id, fresh, count)
	}
}

// wantDrained checks that no message is available.
func wantDrained(t *testing.T, h *actor.ManualLink) {
	t.Helper()
	if err := h.IssueCredit(1); err != nil {
		t.Fatal(err)
	}
	if err := h.DrainCredit(t.Context(), nil); err != nil {
		t.Fatal(err)
	}
	if m := h.Prefetched(); m != nil {
		t.Errorf("got %v, want nothing", m.Properties.MessageID)
	}
}
