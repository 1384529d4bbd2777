package clients_test

import (
	"fmt"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/clients"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// patient gives a router a drain period that no test reaches, and applies the other changes.
func patient(changes ...func(*router.Config)) func(*router.Config) {
	return func(c *router.Config) {
		c.Drain = time.Hour
		for _, change := range changes {
			change(c)
		}
	}
}

// staysOpen checks that r keeps n connections for longer than any pause of a drain. The test must be simulated.
func staysOpen(t *testing.T, r *Router, n int) {
	t.Helper()
	time.Sleep(2 * clients.MaxReplyGrace)
	if _, open := r.Drained(); open != n {
		t.Fatalf("node %s has %d connections, want %d", r.Config.Node, open, n)
	}
}

func allLeave(t *testing.T, r *Router) {
	t.Helper()
	Eventually(t, "all connections have closed", func() bool {
		_, open := r.Drained()
		return open == 0
	})
}

// takeStoredJob attaches a durable consumer to r, and has it receive one message.
func takeStoredJob(t *testing.T, r *Router, sub *FakeSubscription) (accept func()) {
	t.Helper()
	_, consumer := DurableReceiver(t, r, 10)
	sub.HasCredit(t, "10")
	sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: Payload("job")})
	job := Receive(t, consumer)
	return func() {
		t.Helper()
		if err := consumer.AcceptMessage(Background(t), job); err != nil {
			t.Fatal(err)
		}
		sub.Has(t, "outcomes", "[1 amqp.Accepted]", func() string { return fmt.Sprint(sub.Outcomes) })
		sub.Consumer.Settled([]store.Handle{{Seq: 1}})
	}
}

// A consumer of stored messages gets no more, and stays connected until it has settled those that it has.
func TestG12DrainWaitsForStoredJobs(t *testing.T) {
	for _, name := range []string{"interior", "edge", "parent of an edge"} {
		t.Run(name, func(t *testing.T) {
			Simulate(t, func(t *testing.T) {
				st, sub := DurableStore()
				drained := Start(t, patient(WithStore(st)))[0]
				clientsRouter := drained
				if name != "interior" {
					clientsRouter = BuildEdgeWith(t, "e", nil, patient(), drained)
					RunEdge(t, clientsRouter)
				}
				if name == "edge" {
					drained = clientsRouter
				}
				accept := takeStoredJob(t, clientsRouter, sub)

				drained.SetDrained(true)
				sub.HasCredit(t, "0")
				staysOpen(t, drained, 1)

				drained.SetDrained(false)
				sub.HasCredit(t, "9")

				drained.SetDrained(true)
				sub.HasCredit(t, "0")
				accept()
				allLeave(t, drained)
			})
		})
	}
}

func TestDrainClosesStuckConsumerAtDeadline(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		r := Start(t, patient(WithStore(st), func(c *router.Config) { c.Drain = 200 * time.Millisecond }))[0]
		takeStoredJob(t, r, sub)
		r.SetDrained(true)
		allLeave(t, r)
	})
}

// An edge that returns to its preferred router lets its consumers finish first.
func TestG12EdgeFailbackWaitsForJobs(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		preferredStore, _ := DurableStore()
		st, sub := DurableStore()
		routers := Start(t, WithStore(preferredStore), WithStore(st))
		network := NewCutter()
		e := BuildEdgeWith(t, "e", network, patient(), routers...)
		e.Uplink.Testing().SetFailbackInterval(50 * time.Millisecond)
		network.Set(e, routers[0], true)
		RunEdge(t, e)
		accept := takeStoredJob(t, e, sub)

		network.Set(e, routers[0], false)
		sub.HasCredit(t, "0")
		staysOpen(t, routers[1], 1)
		accept()
		Eventually(t, "the edge has failed back", func() bool { return e.Parent() == "a" })
	})
}

// A server on a drained node gets requests only while no other node has one.
func TestG12DrainSendsRequestsElsewhere(t *testing.T) {
	for name, d := range map[string]store.Distribution{"closest": store.Closest, "balanced": store.Balanced} {
		SimulateSubtest(t, name, func(t *testing.T) {
			routers := Start(t, patient(WithJobs(d)), WithJobs(d), WithJobs(d))
			a, b, c := routers[0], routers[1], routers[2]
			server := Session(t, a)
			leaving, err := server.NewReceiver(Background(t), "jobs", &goamqp.ReceiverOptions{Credit: 100})
			if err != nil {
				t.Fatal(err)
			}
			local := SenderIn(t, server, "jobs")
			Reaches(t, c, "jobs", 1)
			remote := Sender(t, c, "jobs", nil)
			request := func() *goamqp.Message {
				if _, err := remote.SendWithReceipt(Background(t), goamqp.NewMessage(nil), nil); err != nil {
					t.Fatal(err)
				}
				return Receive(t, leaving)
			}
			first := request()
			a.SetDrained(true)
			second := request()

			staying := StartWorker(t, Receiver(t, b, "jobs", 100), 0)
			Reaches(t, a, "jobs", 2)
			for range 10 {
				Send(t, local, "local")
				Send(t, remote, "remote")
			}
			if n := staying.Count(); n != 20 {
				t.Errorf("the server that stays got %d of 20 requests", n)
			}
			for _, m := range []*goamqp.Message{first, second} {
				if err := leaving.AcceptMessage(Background(t), m); err != nil {
					t.Fatal(err)
				}
			}
			allLeave(t, a)
		})
	}
}

// A server acknowledges a request before it runs it. Both it and the caller stay connected until the reply has passed.
func TestG12DrainWaitsForReplies(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, patient(WithJobs(store.Balanced)))[0]
		server, caller := Session(t, r), Session(t, r)
		requests, err := server.NewReceiver(Background(t), "jobs", nil)
		if err != nil {
			t.Fatal(err)
		}
		replies, err := caller.NewReceiver(Background(t), "replies", nil)
		if err != nil {
			t.Fatal(err)
		}
		replyTo := "replies"
		request := &goamqp.Message{Properties: &goamqp.MessageProperties{MessageID: "1", ReplyTo: &replyTo}, Value: "call"}
		if _, err := SenderIn(t, caller, "jobs").SendWithReceipt(Background(t), request, nil); err != nil {
			t.Fatal(err)
		}
		if err := requests.AcceptMessage(Background(t), Receive(t, requests)); err != nil {
			t.Fatal(err)
		}

		r.SetDrained(true)
		staysOpen(t, r, 2)
		reply := &goamqp.Message{Properties: &goamqp.MessageProperties{CorrelationID: "1"}, Value: "result"}
		if err := SenderIn(t, server, "replies").Send(Background(t), reply, nil); err != nil {
			t.Fatal(err)
		}
		Receive(t, replies)
		allLeave(t, r)
	})
}

// OpenStack's reply addresses are closest ones. Their messages are not jobs, so a drain must not withhold them.
func TestG12DrainPassesRepliesOfAnAnycastAddress(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, patient(WithJobs(store.Closest)), WithJobs(store.Closest))
		drained, other := routers[0], routers[1]
		requests := Receiver(t, other, "calls", 1)
		Reaches(t, drained, "calls", 1)
		caller := Session(t, drained)
		replies, err := caller.NewReceiver(Background(t), "jobs", nil)
		if err != nil {
			t.Fatal(err)
		}
		Reaches(t, other, "jobs", 1)
		replyTo := "jobs"
		request := &goamqp.Message{Properties: &goamqp.MessageProperties{MessageID: "1", ReplyTo: &replyTo}, Value: "call"}
		if _, err := SenderIn(t, caller, "calls").SendWithReceipt(Background(t), request, nil); err != nil {
			t.Fatal(err)
		}
		if err := requests.AcceptMessage(Background(t), Receive(t, requests)); err != nil {
			t.Fatal(err)
		}

		drained.SetDrained(true)
		staysOpen(t, drained, 1)
		reply := &goamqp.Message{Properties: &goamqp.MessageProperties{CorrelationID: "1"}, Value: "result"}
		if _, err := Sender(t, other, "jobs", nil).SendWithReceipt(Background(t), reply, nil); err != nil {
			t.Fatal(err)
		}
		Receive(t, replies)
		allLeave(t, drained)
	})
}

// A publish that the node has taken gets its outcome. A later one is not taken, so sending it again makes no duplicate.
func TestG12DrainFinishesPublishes(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Durable}}
		r := Start(t, patient(WithStore(st)))[0]
		s := Sender(t, r, "orders", nil)
		taken, err := s.SendWithReceipt(Background(t), goamqp.NewMessage(nil), nil)
		if err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the store has the publish", func() bool { return st.Len() == 1 })

		r.SetDrained(true)
		work := r.Clients.Testing().FirstConn()
		Eventually(t, "the connection takes no more", work.IsClosing)
		late, err := s.SendWithReceipt(Background(t), goamqp.NewMessage(nil), nil)
		if err != nil {
			t.Fatal(err)
		}
		staysOpen(t, r, 1)
		st.Published[0].Receipt.Done(store.Result{Kind: store.Committed})
		if state, err := taken.Wait(Background(t)); !Is[*goamqp.StateAccepted](state) {
			t.Errorf("the first publish got %T, %v", state, err)
		}
		if state, err := late.Wait(Background(t)); err == nil || st.Len() != 1 {
			t.Errorf("the late publish got %T, and the store has %d; want no outcome and 1", state, st.Len())
		}
	})
}

// A transaction that has begun can still send and commit. One that is only declared holds nothing up.
func TestG12DrainWaitsForTransactions(t *testing.T) {
	for name, want := range map[string]string{"consumer": "q:first, q:second, 1 amqp.Accepted", "producer": "q:first, q:second"} {
		t.Run(name, func(t *testing.T) {
			Simulate(t, func(t *testing.T) {
				f := newTxnFixture(t, func(c *router.Config) { c.Drain = time.Hour })
				f.declare()
				tx, s := f.declare(), f.sender("q")
				if name == "consumer" {
					_, messages := f.consume(1)
					tx.Settle(messages[0], amqp.Accepted{})
				}
				f.ok(f.send(tx, s, "", "first"))

				f.router.SetDrained(true)
				staysOpen(t, f.router, 1)
				f.ok(f.send(tx, s, "", "second"))
				f.ok(f.commit(tx, want, store.Result{Kind: store.Committed}))
				allLeave(t, f.router)
			})
		})
	}
}

// A reply that has waited in a temporary queue ends its call too. Otherwise a drain would wait for it until the deadline.
func TestG12DrainCountsAReplyThatWaitedForItsReceiver(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, patient())[0]
		ctx, caller := Background(t), Session(t, r)
		requests := Receiver(t, r, "calls", 1)
		selectsNothing := []goamqp.LinkFilter{goamqp.NewSelectorFilter("JMSCorrelationID = 'other'")}
		owner, err := caller.NewReceiver(ctx, "", &goamqp.ReceiverOptions{DynamicAddress: true, Filters: selectsNothing})
		if err != nil {
			t.Fatal(err)
		}
		replyTo := owner.Address()
		request := &goamqp.Message{Properties: &goamqp.MessageProperties{MessageID: "1", ReplyTo: &replyTo}, Value: "call"}
		if err := SenderIn(t, caller, "calls").Send(ctx, request, nil); err != nil {
			t.Fatal(err)
		}
		Receive(t, requests)
		reply := &goamqp.Message{Properties: &goamqp.MessageProperties{CorrelationID: "1"}, Value: "result"}
		if err := Sender(t, r, replyTo, nil).Send(ctx, reply, nil); err != nil {
			t.Fatal(err)
		}
		replies, err := caller.NewReceiver(ctx, replyTo, nil)
		if err != nil {
			t.Fatal(err)
		}
		Receive(t, replies)

		callersCalls := r.Clients.Testing().FirstConn()
		Eventually(t, "the caller awaits no reply", func() bool { return !callersCalls.AwaitsReplies() })
	})
}
