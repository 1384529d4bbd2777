package storeclient

import (
	"slices"
	"testing"
	"time"
)

// An outcome that is never committed is a stall, although deliveries flow. A delivery that the client keeps is not.
func TestUncommittedOutcomeCountsAsWaitingForTheLeader(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders().noOutcomeAcks = true
		s, c := w.subscribe(request())
		c.allow(s, 10, false)
		waiting := func() bool {
			w.client.Waiting()
			w.shard.fill(100, 1)
			advance(time.Second)
			return slices.Contains(w.client.Waiting(), 1)
		}
		if waiting() {
			t.Error("an unsettled delivery counts as waiting for the leader")
		}
		accept(s, c.deliveries()[0])
		advance(time.Millisecond)
		if !waiting() {
			t.Error("an uncommitted outcome does not count as waiting")
		}
		w.shard.lead("c", 2)
		advance(time.Second)
		if waiting() {
			t.Error("the agent still waits after a new leader has committed the outcome")
		}
	})
}

// A consumer that runs a job only after its outcome is confirmed must not run one that the leader has given to another.
func TestLateOutcomeIsNotConfirmed(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		s, c := w.subscribe(request())
		c.allow(s, 10, false)
		w.shard.fill(100, 2)
		advance(time.Millisecond)
		c.take()
		deliveries := c.deliveries()

		delete(w.shard.cursors[100].open, 1) // another consumer has accepted it
		accept(s, deliveries[0])
		accept(s, deliveries[1])
		advance(time.Millisecond)
		calls := c.take()
		slices.Sort(calls)
		want(t, calls, "settled 2", "unconfirmed 1")
	})
}
