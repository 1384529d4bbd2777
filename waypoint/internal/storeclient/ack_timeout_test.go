package storeclient

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// startTimedLink attaches a link with an ack-timeout of 10 s, which gets three messages and has credit for many more.
func startTimedLink(t *testing.T, w *harness) (*subscription, *consumer) {
	w.shard.limits = model.Limits{AckTimeoutMS: 10_000}
	w.startLeaders()
	s, c := w.subscribe(request())
	c.allow(s, 100, false)
	w.shard.fill(100, 3)
	want(t, c.take(), "attached", "deliver 1", "deliver 2", "deliver 3")
	return s, c
}

// takeBack answers Consumer.Overdue as the router does.
func takeBack(s *subscription, list ...store.Delivery) {
	for _, d := range list {
		s.Outcome(d.Handle, amqp.Modified{DeliveryFailed: true})
	}
}

func wantTimeouts(t *testing.T, w *harness, want string) {
	t.Helper()
	synctest.Wait()
	cursor := w.shard.cursors[100]
	if got := fmt.Sprint("failures ", cursor.failures, " probation ", cursor.overdue); got != want {
		t.Errorf("the leader got %s, want %s", got, want)
	}
}

// Time in the prefetch of a consumer that settles steadily does not count.
func TestAckTimeoutRunsForTheOldestDelivery(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		s, c := startTimedLink(t, w)
		for _, d := range c.deliveries() {
			advance(9 * time.Second)
			accept(s, d)
		}
		want(t, c.take(), "settled 1", "settled 2", "settled 3")
	})
}

// If the consumer settles others, only the oldest delivery fails, even across a leader change.
func TestAckTimeoutFailsOnlyTheOldestIfOthersAreSettled(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		s, c := startTimedLink(t, w)
		got := c.deliveries()
		accept(s, got[1])
		want(t, c.take(), "settled 2")
		advance(6 * time.Second)
		w.shard.lead("c", 2) // the new leader has no timers
		advance(3900 * time.Millisecond)
		want(t, c.take())
		advance(200 * time.Millisecond)
		want(t, c.take(), "overdue 1")
		takeBack(s, got[0])
		wantTimeouts(t, w, "failures [1] probation []")
		c.take()
		advance(9 * time.Second)
		want(t, c.take()) // the time of message 3 began at the timeout
	})
}

// A consumer that settles nothing has one delivery at a time, also under a new leader, until it settles one in time.
func TestProbationAllowsOneDeliveryUntilOneIsSettledInTime(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		s, c := startTimedLink(t, w)
		advance(10 * time.Second)
		want(t, c.take(), "overdue 1", "overdue 2", "overdue 3")
		takeBack(s, c.deliveries()...)
		wantTimeouts(t, w, "failures [1] probation [1 2 3]")
		want(t, c.take(), "settled 1", "settled 2", "settled 3", "deliver 1")

		w.shard.lead("c", 2)
		s.LateOutcome(c.deliveries()[0].Handle, nil)
		advance(10 * time.Second)
		want(t, c.take(), "overdue 1")
		takeBack(s, c.deliveries()[3])
		wantTimeouts(t, w, "failures [1] probation [1 2 3 1]")
		want(t, c.take(), "settled 1")

		// The link is paused for as long as the consumer works through its stale copies.
		for _, d := range c.deliveries()[1:] {
			advance(90 * time.Second)
			want(t, c.take())
			s.LateOutcome(d.Handle, nil)
		}
		want(t, c.take(), "deliver 1")

		accept(s, c.deliveries()[4])
		calls := c.take()
		slices.Sort(calls)
		want(t, calls, "deliver 2", "deliver 3", "settled 1")
	})
}

// A delivery that crosses the withdrawal of the credit is returned unseen.
func TestProbationReturnsDeliveriesInTransit(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		s, c := startTimedLink(t, w)
		advance(10 * time.Second)
		c.take()
		s.handleDeliver(s.leader.session, &rpc.Deliver{Seq: 4})
		want(t, c.take())
		sent := w.shard.messages("Outcome")
		if o := sent[len(sent)-1].(*rpc.Outcome).Items[0]; o.Seq != 4 || o.State != rpc.Released || o.Flags != 0 {
			t.Errorf("got outcome %+v, want message 4 released", o)
		}
	})
}

func TestLongSilenceEndsTheProbation(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		s, c := startTimedLink(t, w)
		advance(10 * time.Second)
		c.take()
		takeBack(s, c.deliveries()...)
		c.take()
		advance(10 * time.Second)
		want(t, c.take(), "overdue 1")
		takeBack(s, c.deliveries()[3])
		advance(99 * time.Second)
		want(t, c.take(), "settled 1")
		advance(time.Second)
		want(t, c.take(), "deliver 1", "deliver 2", "deliver 3")
		wantTimeouts(t, w, "failures [1] probation [1 2 3 1]")
	})
}

// After an edge's failover, new deliveries wait behind the stale prefetch.
func TestLateOutcomeRestartsTheAckTimeout(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		s, c := startTimedLink(t, w)
		advance(9 * time.Second)
		s.LateOutcome(store.Handle{}, nil)
		advance(9 * time.Second)
		want(t, c.take())
	})
}

func TestExtendRestartsTheTimeOfItsOwnDelivery(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		s, c := startTimedLink(t, w)
		for range 3 {
			advance(9 * time.Second)
			s.Extend(c.deliveries()[0].Handle)
		}
		advance(9 * time.Second)
		want(t, c.take())
		s.Extend(c.deliveries()[1].Handle)
		advance(time.Second)
		want(t, c.take(), "overdue 1") // the consumer is at work on the others
	})
}

// ignoreThirdTwice returns a link whose consumer has accepted two messages, and let the third time out twice.
func ignoreThirdTwice(t *testing.T, w *harness) (*subscription, *consumer) {
	s, c := startTimedLink(t, w)
	accept(s, c.deliveries()[0])
	accept(s, c.deliveries()[1])
	for i := range 2 {
		advance(10 * time.Second)
		c.take()
		takeBack(s, c.deliveries()[2+i])
	}
	want(t, c.take(), "settled 3")
	return s, c
}

func TestG14IgnoredMessageStopsNoOther(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		s, c := ignoreThirdTwice(t, w)
		advance(35 * time.Second)
		want(t, c.take()) // a slow consumer gets no further copy
		w.shard.fill(100, 1)
		want(t, c.take(), "deliver 4")
		accept(s, c.deliveries()[4])
		want(t, slices.Sorted(slices.Values(c.take())), "deliver 3", "settled 4")
	})
}

func TestSlowJobThatFailsKeepsCountingFailures(t *testing.T) {
	for _, late := range []amqp.DeliveryState{amqp.Modified{DeliveryFailed: true}, amqp.TransactionalState{Outcome: amqp.Accepted{}}} {
		run(t, Config{}, func(t *testing.T, w *harness) {
			s, c := ignoreThirdTwice(t, w)
			for _, d := range c.deliveries()[2:] {
				s.LateOutcome(d.Handle, late)
			}
			want(t, c.take(), "deliver 3")
			advance(10 * time.Second)
			takeBack(s, c.deliveries()[4])
			wantTimeouts(t, w, "failures [3 3] probation [3 3 3]")
		})
	}
}

func TestChangedAckTimeoutAppliesToAnAttachedLink(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		s, c := w.subscribe(request())
		c.allow(s, 2, false)
		w.shard.fill(100, 1)
		want(t, c.take(), "attached", "deliver 1")
		advance(time.Hour)
		w.shard.setLimits(100, model.Limits{AckTimeoutMS: 10_000}) // starts now
		advance(9 * time.Second)
		want(t, c.take())
		w.shard.setLimits(100, model.Limits{AckTimeoutMS: 5_000})
		advance(100 * time.Millisecond)
		want(t, c.take(), "overdue 1")
		w.shard.fill(100, 1)
		want(t, c.take())
		w.shard.setLimits(100, model.Limits{}) // ends the probation
		want(t, c.take(), "deliver 2")
		advance(time.Hour)
		want(t, c.take())
	})
}

// A large delivery is not overdue while its tail is being read.
func TestLargeDeliveryIsNotOverdueWhileItIsRead(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.shard.limits = model.Limits{AckTimeoutMS: 10_000}
		w.startLeaders()
		s, c := w.subscribe(request())
		w.setTail(1, pattern(1<<20))
		c.allow(s, 1, false)
		w.shard.fill(100, 1)
		synctest.Wait()
		d := c.deliveries()[0]
		readTail(d, 1) // starts the fetch
		for range 5 {
			if b, _ := readTail(d, 200_000); len(b) != 200_000 {
				t.Fatalf("read %d bytes", len(b))
			}
			advance(9 * time.Second)
		}
		want(t, c.take(), "attached", "deliver 1")
		advance(11 * time.Second)
		want(t, c.take(), "overdue 1")
	})
}

func TestAckTimeoutForgetsSettledDeliveries(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.shard.limits = model.Limits{AckTimeoutMS: 3_600_000}
		w.startLeaders()
		s, c := w.subscribe(request())
		for range 100 {
			c.allow(s, 100, false)
			w.shard.fill(100, 100)
			synctest.Wait()
			list := c.deliveries()
			accept(s, list[max(1, len(list)-100):]...)
			synctest.Wait()
		}
		s.mu.Lock()
		defer s.mu.Unlock()
		if len(s.deliveries.unacked) != 1 || len(s.ackTimeout.timed) > 300 {
			t.Errorf("got %d unacknowledged and %d timed deliveries", len(s.deliveries.unacked), len(s.ackTimeout.timed))
		}
	})
}
