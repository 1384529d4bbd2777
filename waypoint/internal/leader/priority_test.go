package leader

import (
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

var byPriority = model.Limits{PriorityDelivery: model.On, MaxInFlight: 10_000}

// publishPriorities publishes a message to "jobs" for each priority, and repeats that.
func (a *fakeClient) publishPriorities(times int, priorities ...uint8) {
	var payloads []string
	for _, p := range priorities {
		m := amqp.Message{Header: &amqp.Header{Priority: p}, Value: "x"}
		payloads = append(payloads, string(m.Append(nil)))
	}
	a.publish("jobs", slices.Repeat(payloads, times)...)
}

func TestPriorityDeliverySortsAnExistingBacklog(t *testing.T) {
	for _, cacheBytes := range []int64{16 << 20, 1} {
		withShard(t, func(c *Config) { c.CacheBytes = cacheBytes }, func(t *testing.T, ts *testShard) {
			const times = 400 // more than one buffer of each priority
			ts.subs++
			sub := ts.subs
			ts.request(&pb.UpdateCursorsRequest{Start: []*pb.StartCursor{{Sub: sub, Address: "jobs", Owner: "me", Name: "s", Shared: true}}}, nil)
			a := ts.connect("r1", 1)
			a.publishPriorities(times, 0, 4, 200, 7)
			a.attachAll(attachments{sub: sub, links: 1, credit: 1})
			wantSeqs(t, a, "1")

			ts.setLimits(sub, byPriority)
			a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 4 * times})
			var got, want []uint64
			for _, first := range []uint64{3, 4, 2, 5} {
				for seq := first; seq <= 4*times; seq += 4 {
					want = append(want, seq)
				}
			}
			for _, d := range a.deliveries() {
				got = append(got, d.Seq)
			}
			if !slices.Equal(got, want) {
				t.Fatalf("got %v, want %v", got, want)
			}

			// New messages are sorted too, also after the subscription has moved to another feed.
			a.publishPriorities(1, 4, 4, 9)
			a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 4*times + 2})
			wantSeqs(t, a, "1603 1601")
			ts.subscribe("jobs", model.Limits{})
			ts.rebind(sub, "jobs", "JMSPriority > 0")
			a.publishPriorities(1, 5)
			a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 4*times + 4})
			wantSeqs(t, a, "1604 1602")
		})
	}
}

func TestG04FailoverFlagsUrgentMessagesButNotTheBacklog(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", byPriority)
		a := ts.connect("r1", 1)
		a.publishPriorities(3000, 4)
		a.publishPriorities(1, 9)
		a.attachAll(attachments{sub: sub, links: 1, credit: 2})
		wantSeqs(t, a, "3001 1")

		ts.restart()
		// While r1 is absent, others get only what it cannot hold.
		b := ts.connect("r2", 1)
		b.publishPriorities(1, 9)
		b.attachAll(attachments{sub: sub, links: 1, credit: 2})
		early := b.deliveries()

		ts.connect("r1", 2)
		ts.sleep(time.Second)
		b.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 5000})
		got := b.deliveries()
		if d := got[0]; d.Seq != 3001 || !d.Redelivered || d.Interrupted != 1 {
			t.Fatalf("got %+v, want the urgent message, flagged", d)
		}
		for _, d := range got[1:] {
			if d.Redelivered && d.Seq > 2*minMarkReserve {
				t.Fatalf("message %d is flagged, but was only overtaken", d.Seq)
			}
		}
		if len(got) != 3000 || early[0].Seq != 3002 || !got[1].Redelivered {
			t.Fatalf("got %+v, and then %d messages with %+v as the second", early, len(got), got[1])
		}
		b.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed, got[len(got)-1])
		if d := wantSeqs(t, b, "3000x1!")[0]; d.Attempts+d.Interrupted != 1 {
			t.Errorf("after one failure, an overtaken message comes as %+v", d)
		}
	})
}

// Each urgent message leaves a settled range. Together they would take more than the budget.
func TestG14MixedPrioritiesDrainWithinTheBudget(t *testing.T) {
	budget := NewDispatchBudget(512 << 10)
	withShard(t, func(c *Config) { c.DispatchBudget = budget }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{PriorityDelivery: model.On, MaxInFlight: 100})
		a := ts.connect("r1", 1)
		a.publishPriorities(5000, 4, 9)
		a.attachAll(attachments{sub: sub, links: 1, credit: 1 << 30})
		for round := range 100 {
			got := a.deliveries()
			if u := budget.Usage(); len(got) != 100 || u.Tracked+u.Entries > u.Limit {
				t.Fatalf("round %d has %d deliveries, want a full window; the usage is %+v", round, len(got), u)
			}
			a.accept(onLink{sub: sub, gen: 1}, got...)
		}
	})
}

// The result of one search takes more than the budget.
func TestG14SearchBeyondTheBudgetDoesNotStopDelivery(t *testing.T) {
	configure := func(c *Config) {
		c.CacheBytes = 1
		c.DispatchBudget = NewDispatchBudget(40_000)
	}
	withShard(t, configure, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", byPriority)
		a := ts.connect("r1", 1)
		a.publishPriorities(1, 4)
		a.attachAll(attachments{sub: sub, links: 1, credit: 1})
		wantSeqs(t, a, "1")
		a.publishPriorities(300, 4, 9)
		a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 11})
		ts.sleep(3 * time.Second)
		if got := len(a.deliveries()); got != 10 {
			t.Errorf("got %d messages, want 10", got)
		}
	})
}

func TestUrgentMessageOvertakesLongAfterASearchWithoutDelivery(t *testing.T) {
	withShard(t, func(c *Config) { c.CacheBytes = 1 }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", byPriority)
		a := ts.connect("r1", 1)
		a.publish("jobs", delayedBy(t, time.Hour), delayedBy(t, time.Hour))
		a.attachAll(attachments{sub: sub, links: 1, credit: 1})
		a.send(&pb.Credit{Sub: sub, Gen: 1})
		a.publishPriorities(1, 4, 4, 9)
		ts.sleep(2 * time.Second)
		a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 1})
		wantSeqs(t, a, "5")
	})
}

func TestG08SlowSearchDelaysDeliveryOnlyBriefly(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", byPriority)
		a := ts.connect("r1", 1)
		a.attachAll(attachments{sub: sub, links: 1, credit: 0}) // so that the messages are cached
		a.publishPriorities(3000, 4)                            // too many to search on the loop
		a.publishPriorities(1, 9)
		ts.leader.searcher.Do("other", func(*shard.Machine) { time.Sleep(3 * time.Second) })
		a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 2})
		wantSeqs(t, a, "")
		ts.sleep(2 * time.Second)
		wantSeqs(t, a, "1 2")
		ts.sleep(1500 * time.Millisecond)
		a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 3})
		wantSeqs(t, a, "3001")
	})
}

func TestG06OvertakenMessagesAreNotDroppedAsInFlight(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", byPriority)
		a := ts.connect("r1", 1)
		a.publishPriorities(3000, 4)
		a.publishPriorities(1, 9, 4)
		a.attachAll(attachments{sub: sub, links: 1, credit: 1})
		wantSeqs(t, a, "3001")

		ts.restart()
		limits := byPriority
		limits.MaxBytes = 1
		ts.setLimits(sub, limits)
		cur := ts.cursor(sub)
		if got, want := cur.Causes[model.CauseInFlight].Messages, cur.HighWaterMark+1; got != want || cur.Backlog.Messages > 1 {
			t.Errorf("the drops are %s, want %d in flight", ts.dropCauses(sub), want)
		}
	})
}

func TestG15SearchesHoldUpNoRead(t *testing.T) {
	var jobs atomic.Int64
	var isBlocking atomic.Bool
	var gate chan struct{}
	configure := func(c *Config) {
		c.TestHook = func(step string) {
			if step == "read" && isBlocking.Load() {
				jobs.Add(1)
				<-gate
			}
		}
	}
	withShard(t, configure, func(t *testing.T, ts *testShard) {
		gate = make(chan struct{}) // inside the bubble
		defer close(gate)
		backlog := ts.subscribeOwned("news", "alice")
		alice := ts.connect("r1", 1)
		alice.publish("news", "1")
		bob := ts.connect("r2", 1)
		var subs []uint64
		for range 2 * message.ReaderGoroutines {
			sub := ts.subscribeShared("jobs", byPriority)
			bob.attachAll(attachments{sub: sub, links: 1, credit: 0}) // so that the messages are cached
			subs = append(subs, sub)
		}
		bob.publishPriorities(3000, 4) // too many to search on the loop

		isBlocking.Store(true)
		for _, sub := range subs {
			bob.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 1})
		}
		ts.wait()
		isBlocking.Store(false)
		if n := jobs.Load(); n != 1 {
			t.Errorf("%d searches run at once, want 1", n)
		}
		alice.attach(attachment{sub: backlog, gen: 1, credit: 1})
		wantSeqs(t, alice, "1")
	})
}
