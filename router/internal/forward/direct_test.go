package forward_test

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/internal/clients"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

func TestMulticastReachesEverySubscriberOnceAtEveryNode(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain, Plain)
		var receivers []*goamqp.Receiver
		for i := range 6 {
			receivers = append(receivers, Receiver(t, routers[i%3], "news", 100))
		}
		for _, r := range routers {
			Reaches(t, r, "news", 4) // two local subscribers and two nodes
		}
		publishers := []*goamqp.Sender{Sender(t, routers[0], "news", nil), Sender(t, routers[2], "news", nil)}
		const each = 20
		var wg sync.WaitGroup
		for p, s := range publishers {
			wg.Go(func() {
				for i := range each {
					if _, ok := Send(t, s, fmt.Sprintf("%d/%d", p, i)).(*goamqp.StateAccepted); !ok {
						t.Errorf("message %d/%d was not accepted", p, i)
					}
				}
			})
		}
		for i, r := range receivers {
			wg.Go(func() {
				next := [2]int{}
				for range each * len(publishers) {
					m := Receive(t, r)
					var p, n int
					fmt.Sscanf(Text(m), "%d/%d", &p, &n)
					if n != next[p] {
						t.Errorf("receiver %d: got %s, want number %d", i, Text(m), next[p])
					}
					next[p]++
					if err := r.AcceptMessage(Background(t), m); err != nil {
						t.Error(err)
					}
				}
			})
		}
		wg.Wait()
		for i, r := range receivers {
			if m := r.Prefetched(); m != nil {
				t.Errorf("receiver %d got the extra message %s", i, Text(m))
			}
		}
	})
}

func TestEndToEndPublisherGetsTheSubscribersOutcome(t *testing.T) {
	for _, placement := range []struct {
		name string
		at   int // the subscriber's router
	}{{"here", 0}, {"at another node", 1}} {
		t.Run(placement.name, func(t *testing.T) {
			routers := Start(t, EndToEnd, EndToEnd)
			r := Receiver(t, routers[placement.at], "a", 10)
			Reaches(t, routers[0], "a", 1)
			s := Sender(t, routers[0], "a", nil)
			for name, test := range map[string]struct {
				answer func(m *goamqp.Message) error
				check  func(goamqp.DeliveryState) bool
			}{
				"accepted": {func(m *goamqp.Message) error { return r.AcceptMessage(Background(t), m) },
					func(s goamqp.DeliveryState) bool { _, ok := s.(*goamqp.StateAccepted); return ok }},
				"rejected": {func(m *goamqp.Message) error {
					return r.RejectMessage(Background(t), m, &goamqp.Error{Condition: "test:bad", Description: "no"})
				}, func(s goamqp.DeliveryState) bool {
					x, ok := s.(*goamqp.StateRejected)
					return ok && x.Error != nil && x.Error.Condition == "test:bad"
				}},
				"released": {func(m *goamqp.Message) error { return r.ReleaseMessage(Background(t), m) },
					func(s goamqp.DeliveryState) bool { _, ok := s.(*goamqp.StateReleased); return ok }},
				"modified": {func(m *goamqp.Message) error {
					return r.ModifyMessage(Background(t), m, &goamqp.ModifyMessageOptions{DeliveryFailed: true})
				}, func(s goamqp.DeliveryState) bool {
					x, ok := s.(*goamqp.StateModified)
					return ok && x.DeliveryFailed
				}},
			} {
				t.Run(name, func(t *testing.T) {
					receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte(name)), nil)
					if err != nil {
						t.Fatal(err)
					}
					if err := test.answer(Receive(t, r)); err != nil {
						t.Fatal(err)
					}
					state, err := receipt.Wait(Background(t))
					if err != nil || !test.check(state) {
						t.Errorf("got %T %v, %v", state, state, err)
					}
				})
			}
		})
	}
}

// A publish without subscribers gets the outcome that the policy sets, and counts as unrouted.
func TestUnroutedPublishGetsTheOutcomeThatThePolicySets(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, WithStore(&FakeStore{Release: map[string]bool{"b": true}}))[0]
		if state := Send(t, Sender(t, r, "a", nil), "x"); !Is[*goamqp.StateAccepted](state) {
			t.Errorf("default policy: got %T, want accepted", state)
		}
		b := Sender(t, r, "b", nil)
		if state := Send(t, b, "x"); !Is[*goamqp.StateReleased](state) {
			t.Errorf("policy release: got %T, want released", state)
		}
		rcv := Receiver(t, r, "b", 1)
		Reaches(t, r, "b", 1)
		receipt, err := b.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("x")), nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := rcv.AcceptMessage(Background(t), Receive(t, rcv)); err != nil {
			t.Fatal(err)
		}
		if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
			t.Errorf("with a subscriber: got %T, %v, want accepted", state, err)
		}
		if n := Metric(t, r, "unrouted_total"); n != 2 {
			t.Errorf("got %v unrouted messages, want 2", n)
		}
	})
}

// A subscriber without credit does not delay another subscriber, and receives only the messages that fit into its
// window.
func TestSlowSubscriberDoesNotBlockOthers(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) {
			c.SubscriberWindow = router.Window{Copies: 10, Bytes: 1 << 20, Timeout: time.Minute}
			c.LinkCredit = 5
		})[0]
		slow := Receiver(t, r, "a", -1) // manual credit, none yet
		fast := Receiver(t, r, "a", 100)
		Reaches(t, r, "a", 2)
		s := Sender(t, r, "a", nil)
		for i := range 100 {
			receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil)
			if err != nil {
				t.Fatal(err)
			}
			m := Receive(t, fast)
			if Text(m) != fmt.Sprint(i) {
				t.Fatalf("got %s, want %d", Text(m), i)
			}
			if err := fast.AcceptMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
			if _, err := receipt.Wait(Background(t)); err != nil {
				t.Fatal(err)
			}
		}
		if err := slow.IssueCredit(100); err != nil {
			t.Fatal(err)
		}
		for i := range 10 { // the size of its window
			if m := Receive(t, slow); Text(m) != fmt.Sprint(i) {
				t.Errorf("slow got %s, want %d", Text(m), i)
			}
		}
	})
}

func TestQueuedCopyTimesOut(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) {
			EndToEnd(c)
			c.SubscriberWindow = router.Window{Copies: 10, Bytes: 1 << 20, Timeout: 100 * time.Millisecond}
		})[0]
		Receiver(t, r, "a", -1)
		if state, ok := Send(t, Sender(t, r, "a", nil), "x").(*goamqp.StateReleased); !ok {
			t.Errorf("got %T", state)
		}
	})
}

func TestDetachReleasesQueuedCopies(t *testing.T) {
	for name, leave := range map[string]func(*goamqp.Receiver, *goamqp.Session){
		"detach": func(r *goamqp.Receiver, _ *goamqp.Session) { r.Close(context.Background()) },
		"end":    func(_ *goamqp.Receiver, s *goamqp.Session) { s.Close(context.Background()) },
	} {
		SimulateSubtest(t, name, func(t *testing.T) {
			r := Start(t, EndToEnd)[0]
			ses := Session(t, r)
			rcv, err := ses.NewReceiver(Background(t), "a", &goamqp.ReceiverOptions{Credit: -1})
			if err != nil {
				t.Fatal(err)
			}
			receipt, err := Sender(t, r, "a", nil).SendWithReceipt(Background(t), goamqp.NewMessage([]byte("x")), nil)
			if err != nil {
				t.Fatal(err)
			}
			Eventually(t, "the copy is queued", func() bool {
				all := r.Forwarder.Table.Find("a").Targets().Subscribers
				return len(all) == 1 && all[0].Status().Waiting == 1
			})
			leave(rcv, ses)
			if state, err := receipt.Wait(Background(t)); err != nil {
				t.Error(err)
			} else if _, ok := state.(*goamqp.StateReleased); !ok {
				t.Errorf("got %T", state)
			}
		})
	}
}

func TestPresettledMessagesReachEverySubscriberInOrder(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const n = 3000 // more than the link's credit
		largeWindow := func(c *router.Config) {
			c.SubscriberWindow = router.Window{Copies: n, Bytes: 1 << 20, Timeout: time.Minute}
		}
		routers := Start(t, largeWindow, largeWindow)
		local, remote := Receiver(t, routers[0], "a", 100), Receiver(t, routers[1], "a", 100)
		Reaches(t, routers[0], "a", 2)
		settled := goamqp.SenderSettleModeSettled
		s := Sender(t, routers[0], "a", &goamqp.SenderOptions{SettlementMode: &settled})
		go func() {
			for i := range n {
				if err := s.Send(Background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil); err != nil {
					t.Error(err)
					return
				}
			}
		}()
		for _, r := range []*goamqp.Receiver{local, remote} {
			for i := range n {
				m := Receive(t, r)
				if Text(m) != fmt.Sprint(i) {
					t.Fatalf("got %s, want %d", Text(m), i)
				}
				if err := r.AcceptMessage(Background(t), m); err != nil {
					t.Fatal(err)
				}
			}
		}
	})
}

func TestLargeMessagesCrossNodes(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain)
		r := Receiver(t, routers[1], "a", 10)
		Reaches(t, routers[0], "a", 1)
		body := make([]byte, 10<<20)
		for i := range body {
			body[i] = byte(i * 7)
		}
		receipt, err := Sender(t, routers[0], "a", nil).SendWithReceipt(Background(t), goamqp.NewMessage(body), nil)
		if err != nil {
			t.Fatal(err)
		}
		m := Receive(t, r)
		if Text(m) != string(body) {
			t.Error("the body has changed")
		}
		if err := r.AcceptMessage(Background(t), m); err != nil {
			t.Fatal(err)
		}
		if _, err := receipt.Wait(Background(t)); err != nil {
			t.Fatal(err)
		}
	})
}

// anyPublisher returns a snapshot of one of r's publishers. It is zero if there is none.
func anyPublisher(r *Router) clients.TestingPublisher {
	if all := PublishersOf(r); len(all) > 0 {
		return all[0]
	}
	return clients.TestingPublisher{}
}
