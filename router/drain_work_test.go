package router

import (
	"fmt"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

// patient gives a router a drain period that no test reaches, and applies the other changes.
func patient(changes ...func(*Config)) func(*Config) {
	return func(c *Config) {
		c.Drain = time.Hour
		for _, change := range changes {
			change(c)
		}
	}
}

// staysOpen checks that r keeps n connections for longer than any pause of a drain. The test must be simulated.
func staysOpen(t *testing.T, r *Router, n int) {
	t.Helper()
	time.Sleep(2 * maxReplyGrace)
	if _, open := r.Drained(); open != n {
		t.Fatalf("node %s has %d connections, want %d", r.cfg.Node, open, n)
	}
}

func allLeave(t *testing.T, r *Router) {
	t.Helper()
	eventually(t, "all connections have closed", func() bool {
		_, open := r.Drained()
		return open == 0
	})
}

func (s *fakeSubscription) hasCredit(t *testing.T, want string) {
	t.Helper()
	s.has(t, "credit", want, func() string { return fmt.Sprint(s.credit) })
}

// takeStoredJob attaches a durable consumer to r, and has it receive one message.
func takeStoredJob(t *testing.T, r *Router, sub *fakeSubscription) (accept func()) {
	t.Helper()
	_, consumer := durableReceiver(t, r, 10)
	sub.hasCredit(t, "10")
	sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: payload("job")})
	job := receive(t, consumer)
	return func() {
		t.Helper()
		if err := consumer.AcceptMessage(background(t), job); err != nil {
			t.Fatal(err)
		}
		sub.has(t, "outcomes", "[1 amqp.Accepted]", func() string { return fmt.Sprint(sub.outcomes) })
		sub.consumer.Settled([]store.Handle{{Seq: 1}})
	}
}

// A consumer of stored messages gets no more, and stays connected until it has settled those that it has.
func TestG12DrainWaitsForStoredJobs(t *testing.T) {
	for _, name := range []string{"interior", "edge", "parent of an edge"} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				st, sub := durableStore()
				drained := start(t, patient(withStore(st)))[0]
				clientsRouter := drained
				if name != "interior" {
					clientsRouter = buildEdgeWith(t, "e", nil, patient(), drained)
					runEdge(t, clientsRouter)
				}
				if name == "edge" {
					drained = clientsRouter
				}
				accept := takeStoredJob(t, clientsRouter, sub)

				drained.SetDrained(true)
				sub.hasCredit(t, "0")
				staysOpen(t, drained, 1)

				drained.SetDrained(false)
				sub.hasCredit(t, "9")

				drained.SetDrained(true)
				sub.hasCredit(t, "0")
				accept()
				allLeave(t, drained)
			})
		})
	}
}

func TestDrainClosesStuckConsumerAtDeadline(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, sub := durableStore()
		r := start(t, patient(withStore(st), func(c *Config) { c.Drain = 200 * time.Millisecond }))[0]
		takeStoredJob(t, r, sub)
		r.SetDrained(true)
		allLeave(t, r)
	})
}

// An edge that returns to its preferred router lets its consumers finish first.
func TestG12EdgeFailbackWaitsForJobs(t *testing.T) {
	simulate(t, func(t *testing.T) {
		preferredStore, _ := durableStore()
		st, sub := durableStore()
		routers := start(t, withStore(preferredStore), withStore(st))
		network := newCutter()
		e := buildEdgeWith(t, "e", network, patient(), routers...)
		e.uplink.Testing().SetFailbackInterval(50 * time.Millisecond)
		network.set(e, routers[0], true)
		runEdge(t, e)
		accept := takeStoredJob(t, e, sub)

		network.set(e, routers[0], false)
		sub.hasCredit(t, "0")
		staysOpen(t, routers[1], 1)
		accept()
		eventually(t, "the edge has failed back", func() bool { return e.Parent() == "a" })
	})
}

// A server on a drained node gets requests only while no other node has one.
func TestG12DrainSendsRequestsElsewhere(t *testing.T) {
	for name, d := range map[string]store.Distribution{"closest": store.Closest, "balanced": store.Balanced} {
		simulateSubtest(t, name, func(t *testing.T) {
			routers := start(t, patient(withJobs(d)), withJobs(d), withJobs(d))
			a, b, c := routers[0], routers[1], routers[2]
			server := session(t, a)
			leaving, err := server.NewReceiver(background(t), "jobs", &goamqp.ReceiverOptions{Credit: 100})
			if err != nil {
				t.Fatal(err)
			}
			local := senderIn(t, server, "jobs")
			reaches(t, c, "jobs", 1)
			remote := sender(t, c, "jobs", nil)
			request := func() *goamqp.Message {
				if _, err := remote.SendWithReceipt(background(t), goamqp.NewMessage(nil), nil); err != nil {
					t.Fatal(err)
				}
				return receive(t, leaving)
			}
			first := request()
			a.SetDrained(true)
			second := request()

			staying := startWorker(t, receiver(t, b, "jobs", 100), 0)
			reaches(t, a, "jobs", 2)
			for range 10 {
				send(t, local, "local")
				send(t, remote, "remote")
			}
			if n := staying.count(); n != 20 {
				t.Errorf("the server that stays got %d of 20 requests", n)
			}
			for _, m := range []*goamqp.Message{first, second} {
				if err := leaving.AcceptMessage(background(t), m); err != nil {
					t.Fatal(err)
				}
			}
			allLeave(t, a)
		})
	}
}

// A server acknowledges a request before it runs it. Both it and the caller stay connected until the reply has passed.
func TestG12DrainWaitsForReplies(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, patient(withJobs(store.Balanced)))[0]
		server, caller := session(t, r), session(t, r)
		requests, err := server.NewReceiver(background(t), "jobs", nil)
		if err != nil {
			t.Fatal(err)
		}
		replies, err := caller.NewReceiver(background(t), "replies", nil)
		if err != nil {
			t.Fatal(err)
		}
		replyTo := "replies"
		request := &goamqp.Message{Properties: &goamqp.MessageProperties{MessageID: "1", ReplyTo: &replyTo}, Value: "call"}
		if _, err := senderIn(t, caller, "jobs").SendWithReceipt(background(t), request, nil); err != nil {
			t.Fatal(err)
		}
		if err := requests.AcceptMessage(background(t), receive(t, requests)); err != nil {
			t.Fatal(err)
		}

		r.SetDrained(true)
		staysOpen(t, r, 2)
		reply := &goamqp.Message{Properties: &goamqp.MessageProperties{CorrelationID: "1"}, Value: "result"}
		if err := senderIn(t, server, "replies").Send(background(t), reply, nil); err != nil {
			t.Fatal(err)
		}
		receive(t, replies)
		allLeave(t, r)
	})
}

// OpenStack's reply addresses are closest ones. Their messages are not jobs, so a drain must not withhold them.
func TestG12DrainPassesRepliesOfAnAnycastAddress(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := start(t, patient(withJobs(store.Closest)), withJobs(store.Closest))
		drained, other := routers[0], routers[1]
		requests := receiver(t, other, "calls", 1)
		reaches(t, drained, "calls", 1)
		caller := session(t, drained)
		replies, err := caller.NewReceiver(background(t), "jobs", nil)
		if err != nil {
			t.Fatal(err)
		}
		reaches(t, other, "jobs", 1)
		replyTo := "jobs"
		request := &goamqp.Message{Properties: &goamqp.MessageProperties{MessageID: "1", ReplyTo: &replyTo}, Value: "call"}
		if _, err := senderIn(t, caller, "calls").SendWithReceipt(background(t), request, nil); err != nil {
			t.Fatal(err)
		}
		if err := requests.AcceptMessage(background(t), receive(t, requests)); err != nil {
			t.Fatal(err)
		}

		drained.SetDrained(true)
		staysOpen(t, drained, 1)
		reply := &goamqp.Message{Properties: &goamqp.MessageProperties{CorrelationID: "1"}, Value: "result"}
		if _, err := sender(t, other, "jobs", nil).SendWithReceipt(background(t), reply, nil); err != nil {
			t.Fatal(err)
		}
		receive(t, replies)
		allLeave(t, drained)
	})
}

// A publish that the node has taken gets its outcome. A later one is not taken, so sending it again makes no duplicate.
func TestG12DrainFinishesPublishes(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &fakeStore{admission: store.Admission{Kind: store.Durable}}
		r := start(t, patient(withStore(st)))[0]
		s := sender(t, r, "orders", nil)
		taken, err := s.SendWithReceipt(background(t), goamqp.NewMessage(nil), nil)
		if err != nil {
			t.Fatal(err)
		}
		eventually(t, "the store has the publish", func() bool { return st.len() == 1 })

		r.SetDrained(true)
		work := &r.connections.from(0)[0].client.work
		eventually(t, "the connection takes no more", func() bool { return work.stage.Load() == stageClosing })
		late, err := s.SendWithReceipt(background(t), goamqp.NewMessage(nil), nil)
		if err != nil {
			t.Fatal(err)
		}
		staysOpen(t, r, 1)
		st.published[0].Receipt.Done(store.Result{Kind: store.Committed})
		if state, err := taken.Wait(background(t)); !is[*goamqp.StateAccepted](state) {
			t.Errorf("the first publish got %T, %v", state, err)
		}
		if state, err := late.Wait(background(t)); err == nil || st.len() != 1 {
			t.Errorf("the late publish got %T, and the store has %d; want no outcome and 1", state, st.len())
		}
	})
}

// A transaction that has begun can still send and commit. One that is only declared holds nothing up.
func TestG12DrainWaitsForTransactions(t *testing.T) {
	for name, want := range map[string]string{"consumer": "q:first, q:second, 1 amqp.Accepted", "producer": "q:first, q:second"} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				f := newTxnFixture(t, func(c *Config) { c.Drain = time.Hour })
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
	simulate(t, func(t *testing.T) {
		r := start(t, patient())[0]
		ctx, caller := background(t), session(t, r)
		requests := receiver(t, r, "calls", 1)
		selectsNothing := []goamqp.LinkFilter{goamqp.NewSelectorFilter("JMSCorrelationID = 'other'")}
		owner, err := caller.NewReceiver(ctx, "", &goamqp.ReceiverOptions{DynamicAddress: true, Filters: selectsNothing})
		if err != nil {
			t.Fatal(err)
		}
		replyTo := owner.Address()
		request := &goamqp.Message{Properties: &goamqp.MessageProperties{MessageID: "1", ReplyTo: &replyTo}, Value: "call"}
		if err := senderIn(t, caller, "calls").Send(ctx, request, nil); err != nil {
			t.Fatal(err)
		}
		receive(t, requests)
		reply := &goamqp.Message{Properties: &goamqp.MessageProperties{CorrelationID: "1"}, Value: "result"}
		if err := sender(t, r, replyTo, nil).Send(ctx, reply, nil); err != nil {
			t.Fatal(err)
		}
		replies, err := caller.NewReceiver(ctx, replyTo, nil)
		if err != nil {
			t.Fatal(err)
		}
		receive(t, replies)

		callersCalls := &r.connections.from(0)[0].client.work.calls
		eventually(t, "the caller awaits no reply", func() bool { return !callersCalls.AwaitsReplies() })
	})
}
