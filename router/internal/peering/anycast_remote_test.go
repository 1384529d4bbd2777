package peering_test

import (
	"bytes"
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/anycast"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// receiveJob receives one message and leaves it unsettled.
func receiveJob(t *testing.T, rcv *goamqp.Receiver) *goamqp.Message {
	t.Helper()
	m, err := rcv.Receive(Background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// A job does not wait for a busy or creditless consumer on one node while a consumer on another node is idle.
func TestNoJobWaitsAtABusyNode(t *testing.T) {
	for name, d := range map[string]store.Distribution{"closest": store.Closest, "balanced": store.Balanced} {
		for _, idle := range []int{0, 2} { // the publisher's node, then a remote node
			SimulateSubtest(t, fmt.Sprint(name, " ", idle), func(t *testing.T) {
				routers := Start(t, WithJobs(d), WithJobs(d), WithJobs(d))
				busy := Receiver(t, routers[1], "jobs", 1)
				Receiver(t, routers[1], "jobs", -1)
				Reaches(t, routers[0], "jobs", 1)
				s := Sender(t, routers[0], "jobs", nil)
				first := PublishJobs(t, s, 0, 1)
				long := receiveJob(t, busy) // held until the end of the test
				rest := PublishJobs(t, s, 1, 300)
				waitForBacklog(t, routers[0], "jobs", 299)
				w := StartWorker(t, Receiver(t, routers[idle], "jobs", 1), 0)
				WantAllAccepted(t, rest)
				WantAllAccepted(t, PublishJobs(t, s, 300, 320))
				for i, got := range w.Got {
					if got != fmt.Sprint(i+1) {
						t.Fatalf("got job %s, want %d", got, i+1)
					}
				}
				if err := busy.AcceptMessage(Background(t), long); err != nil {
					t.Fatal(err)
				}
				WantAllAccepted(t, first)
			})
		}
	}
}

// The oldest job goes first, on whichever node it waits. A busy publisher on the consumer's node cannot starve the
// others.
func TestOldestJobGoesFirst(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, WithJobs(store.Balanced), WithJobs(store.Balanced), WithJobs(store.Balanced))
		rcv := Receiver(t, routers[1], "jobs", 1)
		for _, r := range routers {
			Reaches(t, r, "jobs", 1)
		}
		near := Sender(t, routers[1], "jobs", nil)
		all := PublishJobs(t, near, 1000, 1020)
		m := receiveJob(t, rcv)
		for i, r := range []*Router{routers[0], routers[2]} {
			all = append(all, PublishJobs(t, Sender(t, r, "jobs", nil), 10*i, 10*i+10)...)
		}
		for came, others := 0, 0; others < 20; came++ {
			if came == 500 {
				t.Fatalf("got %d of 20 remote jobs and %d local ones", others, came-others)
			}
			all = append(all, PublishJobs(t, near, 1020+came, 1021+came)...)
			if err := rcv.AcceptMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
			if m = receiveJob(t, rcv); len(m.GetData()) < 4 {
				others++
			}
		}
		if err := rcv.AcceptMessage(Background(t), m); err != nil {
			t.Fatal(err)
		}
		StartWorker(t, rcv, 0)
		WantAllAccepted(t, all)
	})
}

// A consumer that polls with drain gets the jobs that wait on another node.
func TestDrainFetchesRemoteJobs(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, WithJobs(store.Balanced), WithJobs(store.Balanced))
		w := DialRaw(t, routers[1], amqp.RoleReceiver, "jobs", 1000)
		count := uint32(10)
		drain := func(credit uint32) {
			w.Write(&amqp.Flow{NextIncomingID: amqp.Some(uint32(0)), IncomingWindow: 1000, OutgoingWindow: 1000, Handle: amqp.Some(uint32(0)),
				DeliveryCount: amqp.Some(count), LinkCredit: amqp.Some(credit), Drain: true})
			count += credit
		}
		Reaches(t, routers[0], "jobs", 1)
		count = 0
		drain(10)
		if f, _ := NextFrame[*amqp.Flow](w); f.DeliveryCount.Value != count || f.LinkCredit.Value != 0 {
			t.Fatalf("flow after drain = %+v, want all credit used", f)
		}
		receipts := PublishJobs(t, Sender(t, routers[0], "jobs", nil), 0, 5)
		for i := range receipts {
			waitForBacklog(t, routers[1], "jobs", 1)
			drain(1)
			if _, payload := NextFrame[*amqp.Transfer](w); !bytes.HasSuffix(payload, fmt.Append(nil, i)) {
				t.Fatalf("got %q, want job %d", payload, i)
			}
			if f, _ := NextFrame[*amqp.Flow](w); f.DeliveryCount.Value != count || f.LinkCredit.Value != 0 {
				t.Fatalf("flow after job %d = %+v, want all credit used", i, f)
			}
			w.Write(&amqp.Disposition{Role: amqp.RoleReceiver, First: uint32(i), Last: uint32(i), Settled: true, State: amqp.Accepted{}})
		}
		drain(1)
		if f, _ := NextFrame[*amqp.Flow](w); f.DeliveryCount.Value != count || f.LinkCredit.Value != 0 {
			t.Fatalf("flow after draining an empty address = %+v, want all credit used", f)
		}
		WantAllAccepted(t, receipts)
	})
}

// waitForBacklog waits until r knows of at least n messages that wait for its consumers.
func waitForBacklog(t *testing.T, r *Router, address string, n int) {
	t.Helper()
	x := anycast.At(r.Forwarder.Table.Find(address))
	Eventually(t, fmt.Sprint(n, " messages are waiting"), func() bool { got, _ := x.Backlog(); return got >= n })
}

// While consumers attach and detach on any node, each accepted job is processed exactly once.
func TestJobsSurviveConsumerChurn(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, WithJobs(store.Balanced), WithJobs(store.Balanced), WithJobs(store.Balanced))
		stays := StartWorker(t, Receiver(t, routers[2], "jobs", 1), 0)
		Reaches(t, routers[0], "jobs", 1)
		s := Sender(t, routers[0], "jobs", nil)
		const all = 600
		receipts := PublishJobs(t, s, 0, all)
		x := anycast.At(routers[0].Forwarder.Table.Find("jobs"))
		for i := range 20 {
			rcv := Receiver(t, routers[i%2], "jobs", int32(1+i%5))
			var m *goamqp.Message
			Eventually(t, "the new consumer has a job", func() bool {
				if waiting, _ := x.Backlog(); waiting == 0 { // the consumer that stays may have done them all
					receipts = append(receipts, PublishJobs(t, s, len(receipts), len(receipts)+1)...)
				}
				m = rcv.Prefetched()
				return m != nil
			})
			if err := rcv.ReleaseMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
			if err := rcv.Close(Background(t)); err != nil {
				t.Fatal(err)
			}
			receipts = append(receipts, PublishJobs(t, s, len(receipts), len(receipts)+1)...)
		}
		accepted := 0
		for i, r := range receipts {
			switch state, err := r.Wait(Background(t)); {
			case err != nil:
				t.Fatal(i, err)
			case Is[*goamqp.StateAccepted](state):
				accepted++
			case !Is[*goamqp.StateReleased](state) && !Is[*goamqp.StateModified](state):
				t.Errorf("message %d: unexpected outcome %T", i, state)
			}
		}
		if accepted < all-20*5 || accepted != stays.Count() {
			t.Errorf("%d jobs were accepted and %d processed", accepted, stays.Count())
		}
		Eventually(t, "no job is in flight", func() bool {
			s := x.TestingState()
			waiting, _ := x.Backlog()
			return s.Tentative == 0 && s.Unsettled == 0 && waiting == 0
		})
	})
}

// A large message that is still streaming in returns to its origin if no consumer takes it, and reaches the next
// consumer intact.
func TestLargeJobReturnsToItsOrigin(t *testing.T) {
	testenv.Slow(t)
	Simulate(t, func(t *testing.T) {
		routers := Start(t, WithJobs(store.Balanced), WithJobs(store.Balanced), WithJobs(store.Balanced))
		Receiver(t, routers[1], "jobs", -1)
		Reaches(t, routers[0], "jobs", 1)
		s := Sender(t, routers[0], "jobs", nil)
		for _, r := range []*Router{routers[0], routers[2]} {
			body := string(Large(20 << 20))
			sent := make(chan error, 1)
			go func() { sent <- s.Send(Background(t), goamqp.NewMessage([]byte(body)), nil) }()
			waitForBacklog(t, routers[1], "jobs", 1)
			rcv := Receiver(t, r, "jobs", 1)
			m := receiveJob(t, rcv)
			if Text(m) != body {
				t.Errorf("node %s: the body differs from the one sent", r.Config.Node)
			}
			if err := rcv.AcceptMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
			if err := <-sent; err != nil {
				t.Error(err)
			}
			if err := rcv.Close(Background(t)); err != nil {
				t.Fatal(err)
			}
			Reaches(t, routers[0], "jobs", 1)
		}
		AwaitIdle(t, routers...)
	})
}

// The status of a consumer without credit counts the jobs waiting on other nodes, until other consumers take them.
func TestStatusCountsRemoteBacklog(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, WithJobs(store.Balanced), WithJobs(store.Balanced))
		Receiver(t, routers[1], "jobs", -1)
		Reaches(t, routers[0], "jobs", 1)
		receipts := PublishJobs(t, Sender(t, routers[0], "jobs", nil), 0, 3)
		WantStallReason(t, routers[1], "jobs", "the client gives no credit")
		if n := LinkOn(t, routers[1], "jobs").Waiting; n == 0 {
			t.Error("the consumer's backlog is empty")
		}
		StartWorker(t, Receiver(t, routers[0], "jobs", 1), 0)
		WantAllAccepted(t, receipts)
		Eventually(t, "the consumer's backlog is empty", func() bool { return LinkOn(t, routers[1], "jobs").Waiting == 0 })
	})
}
