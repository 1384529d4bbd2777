package router

import (
	"bytes"
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/store"
)

// job receives one message and keeps it.
func job(t *testing.T, rcv *goamqp.Receiver) *goamqp.Message {
	t.Helper()
	m, err := rcv.Receive(background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// publishJobs sends without waiting for outcomes.
func publishJobs(t *testing.T, s *goamqp.Sender, from, to int) (receipts []goamqp.SendReceipt) {
	t.Helper()
	for i := from; i < to; i++ {
		receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage(fmt.Append(nil, i)), nil)
		if err != nil {
			t.Fatal(err)
		}
		receipts = append(receipts, receipt)
	}
	return receipts
}

func allAccepted(t *testing.T, receipts []goamqp.SendReceipt) {
	t.Helper()
	for i, r := range receipts {
		if state, err := r.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
			t.Fatalf("%d is answered %T, %v", i, state, err)
		}
	}
}

// No job waits for a consumer that is busy, or gives no credit, at one node, while one at another has nothing to do.
func TestNoJobWaitsAtABusyNode(t *testing.T) {
	for name, d := range map[string]store.Distribution{"closest": store.Closest, "balanced": store.Balanced} {
		for _, idle := range []int{0, 2} { // the publisher's own node, and another
			t.Run(fmt.Sprint(name, " ", idle), func(t *testing.T) {
				routers := start(t, distributes(d), distributes(d), distributes(d))
				busy := receiver(t, routers[1], "jobs", 1)
				receiver(t, routers[1], "jobs", -1)
				reaches(t, routers[0], "jobs", 1)
				s := sender(t, routers[0], "jobs", nil)
				first := publishJobs(t, s, 0, 1)
				long := job(t, busy) // until the end of the test
				rest := publishJobs(t, s, 1, 300)
				waitingFor(t, routers[0], "jobs", 299)
				w := work(t, receiver(t, routers[idle], "jobs", 1), 0)
				allAccepted(t, rest)
				allAccepted(t, publishJobs(t, s, 300, 320))
				for i, got := range w.got {
					if got != fmt.Sprint(i+1) {
						t.Fatalf("%s came in place of %d", got, i+1)
					}
				}
				if err := busy.AcceptMessage(background(t), long); err != nil {
					t.Fatal(err)
				}
				allAccepted(t, first)
			})
		}
	}
}

// Who has waited for longest is next, whichever node the message waits at: a publisher at the consumer's node, who always has more, starves nobody.
func TestTheOldestJobIsNext(t *testing.T) {
	routers := start(t, distributes(store.Balanced), distributes(store.Balanced), distributes(store.Balanced))
	rcv := receiver(t, routers[1], "jobs", 1)
	for _, r := range routers {
		reaches(t, r, "jobs", 1)
	}
	near := sender(t, routers[1], "jobs", nil)
	all := publishJobs(t, near, 1000, 1020)
	m := job(t, rcv)
	for i, r := range []*Router{routers[0], routers[2]} {
		all = append(all, publishJobs(t, sender(t, r, "jobs", nil), 10*i, 10*i+10)...)
	}
	for came, others := 0, 0; others < 20; came++ {
		if came == 500 {
			t.Fatalf("of 20 jobs from other nodes %d came, of this one %d", others, came-others)
		}
		all = append(all, publishJobs(t, near, 1020+came, 1021+came)...)
		if err := rcv.AcceptMessage(background(t), m); err != nil {
			t.Fatal(err)
		}
		if m = job(t, rcv); len(m.GetData()) < 4 {
			others++
		}
	}
	if err := rcv.AcceptMessage(background(t), m); err != nil {
		t.Fatal(err)
	}
	work(t, rcv, 0)
	allAccepted(t, all)
}

// A consumer that asks now and then, and wants its credit back at once if there is nothing, gets what waits at another node.
func TestDrainGetsWhatWaitsElsewhere(t *testing.T) {
	routers := start(t, distributes(store.Balanced), distributes(store.Balanced))
	w := dialRaw(t, routers[1], amqp.RoleReceiver, "jobs", 1000)
	count := uint32(10)
	drain := func(credit uint32) {
		w.write(&amqp.Flow{NextIncomingID: amqp.Some(uint32(0)), IncomingWindow: 1000, OutgoingWindow: 1000, Handle: amqp.Some(uint32(0)),
			DeliveryCount: amqp.Some(count), LinkCredit: amqp.Some(credit), Drain: true})
		count += credit
	}
	reaches(t, routers[0], "jobs", 1)
	count = 0
	drain(10)
	if f, _ := next[*amqp.Flow](w); f.DeliveryCount.Value != count || f.LinkCredit.Value != 0 {
		t.Fatalf("drained: %+v", f)
	}
	receipts := publishJobs(t, sender(t, routers[0], "jobs", nil), 0, 5)
	for i := range receipts {
		waitingFor(t, routers[1], "jobs", 1)
		drain(1)
		if _, payload := next[*amqp.Transfer](w); !bytes.HasSuffix(payload, fmt.Append(nil, i)) {
			t.Fatalf("%q came in place of %d", payload, i)
		}
		if f, _ := next[*amqp.Flow](w); f.DeliveryCount.Value != count || f.LinkCredit.Value != 0 {
			t.Fatalf("after %d: %+v", i, f)
		}
		w.write(&amqp.Disposition{Role: amqp.RoleReceiver, First: uint32(i), Last: uint32(i), Settled: true, State: amqp.Accepted{}})
	}
	drain(1)
	if f, _ := next[*amqp.Flow](w); f.DeliveryCount.Value != count || f.LinkCredit.Value != 0 {
		t.Fatalf("with nothing there: %+v", f)
	}
	allAccepted(t, receipts)
}

// waitingFor waits until a node knows of so many messages that wait for its consumers.
func waitingFor(t *testing.T, r *Router, address string, n int) {
	t.Helper()
	x := anycast.At(r.fwd.Table.Find(address))
	eventually(t, fmt.Sprint(n, " messages wait"), func() bool { got, _ := x.Backlog(); return got >= n })
}

// Consumers come and go, at any node, and every job is done by one of them.
func TestJobsOfConsumersThatLeave(t *testing.T) {
	routers := start(t, distributes(store.Balanced), distributes(store.Balanced), distributes(store.Balanced))
	stays := work(t, receiver(t, routers[2], "jobs", 1), 0)
	reaches(t, routers[0], "jobs", 1)
	s := sender(t, routers[0], "jobs", nil)
	const all = 600
	receipts := publishJobs(t, s, 0, all)
	x := anycast.At(routers[0].fwd.Table.Find("jobs"))
	for i := range 20 {
		rcv := receiver(t, routers[i%2], "jobs", int32(1+i%5))
		var m *goamqp.Message
		eventually(t, "the new consumer has a job", func() bool {
			if waiting, _ := x.Backlog(); waiting == 0 { // the consumer that stays may have done them all
				receipts = append(receipts, publishJobs(t, s, len(receipts), len(receipts)+1)...)
			}
			m = rcv.Prefetched()
			return m != nil
		})
		if err := rcv.ReleaseMessage(background(t), m); err != nil {
			t.Fatal(err)
		}
		if err := rcv.Close(background(t)); err != nil {
			t.Fatal(err)
		}
		receipts = append(receipts, publishJobs(t, s, len(receipts), len(receipts)+1)...)
	}
	accepted := 0
	for i, r := range receipts {
		switch state, err := r.Wait(background(t)); {
		case err != nil:
			t.Fatal(i, err)
		case is[*goamqp.StateAccepted](state):
			accepted++
		case !is[*goamqp.StateReleased](state) && !is[*goamqp.StateModified](state):
			t.Errorf("%d is answered %T", i, state)
		}
	}
	if accepted < all-20*5 || accepted != stays.count() {
		t.Errorf("%d are accepted, and %d were done", accepted, stays.count())
	}
	eventually(t, "nothing is on its way", func() bool {
		s := x.TestingState()
		return s.Lent == 0 && s.Unsettled == 0 && s.Waiting == 0
	})
}

// A large message that is still coming in comes back, too, when nobody takes it where it went, and is whole where it goes then.
func TestALargeJobComesBack(t *testing.T) {
	routers := start(t, distributes(store.Balanced), distributes(store.Balanced), distributes(store.Balanced))
	receiver(t, routers[1], "jobs", -1)
	reaches(t, routers[0], "jobs", 1)
	s := sender(t, routers[0], "jobs", nil)
	for _, r := range []*Router{routers[0], routers[2]} {
		body := string(large(20 << 20))
		sent := make(chan error, 1)
		go func() { sent <- s.Send(background(t), goamqp.NewMessage([]byte(body)), nil) }()
		waitingFor(t, routers[1], "jobs", 1)
		rcv := receiver(t, r, "jobs", 1)
		m := job(t, rcv)
		if text(m) != body {
			t.Errorf("at %s another message came", r.cfg.Node)
		}
		if err := rcv.AcceptMessage(background(t), m); err != nil {
			t.Fatal(err)
		}
		if err := <-sent; err != nil {
			t.Error(err)
		}
		if err := rcv.Close(background(t)); err != nil {
			t.Fatal(err)
		}
		reaches(t, routers[0], "jobs", 1)
	}
	awaitIdle(t, routers...)
}

// A consumer that gives no credit is shown with what waits for it at other nodes, until others have had that.
func TestWhatWaitsElsewhereIsShown(t *testing.T) {
	mostlyWaits(t)
	routers := start(t, distributes(store.Balanced), distributes(store.Balanced))
	receiver(t, routers[1], "jobs", -1)
	reaches(t, routers[0], "jobs", 1)
	receipts := publishJobs(t, sender(t, routers[0], "jobs", nil), 0, 3)
	isStalled(t, routers[1], "jobs", "the client gives no credit")
	if n := linkOn(t, routers[1], "jobs").Waiting; n == 0 {
		t.Error("nothing waits for it")
	}
	work(t, receiver(t, routers[0], "jobs", 1), 0)
	allAccepted(t, receipts)
	eventually(t, "nothing waits for it", func() bool { return linkOn(t, routers[1], "jobs").Waiting == 0 })
}
