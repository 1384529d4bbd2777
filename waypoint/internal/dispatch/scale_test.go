package dispatch

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Blockers of each kind lie before and among the good messages. Each must cost a constant number of operations, and not some
// for every delivery.
func TestG14BlockersCostOnce(t *testing.T) {
	testenv.Slow(t)
	const hour = 3_600_000
	blockers := testenv.Size(10_000, 100_000)
	kinds := map[string]func(w *world, i int){
		"delayed":        func(w *world, _ int) { w.publish("", "good", hour, 0) },
		"unselected":     func(w *world, _ int) { w.publish("", "other", 0, 0) },
		"failing":        func(w *world, _ int) { w.publish("", "good", 0, 0).Failures = 1 },
		"one busy group": func(w *world, _ int) { w.publish("busy", "other", 0, 0) },
		"many groups":    func(w *world, i int) { w.publish(fmt.Sprint(i), "other", 0, 0) },
	}
	for name, publishBlocker := range kinds {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, false, model.Limits{MaxInFlight: 1000, RedeliveryDelayMS: hour})
			w.onDisk = true
			w.Mark = 1 << 40
			w.join("busy", "", 0)
			worker := w.join("worker", "good", 1<<40)
			done, next := 0, 0
			work := func() {
				for w.stepUntilIdle(w.step); worker.held > 0; w.stepUntilIdle(w.step) {
					for ; worker.held > 0; next++ {
						switch m := w.messages[next]; {
						case m.holder == nil:
						case m.Failures > 0:
							w.settle(m, scriptOutcomes["fail"])
						default:
							w.settle(m, scriptOutcomes["accept"])
							done++
						}
					}
				}
			}
			for i := range blockers {
				publishBlocker(w, i)
				if i >= blockers/2 {
					w.publish("", "good", 0, 0)
					work()
				}
			}
			if done != blockers/2 {
				t.Errorf("%d of %d good messages are done", done, blockers/2)
			}
			if perMessage := w.steps / len(w.messages); perMessage > 20 {
				t.Errorf("%d operations per message", perMessage)
			}
		})
	}
}

// Whether a message holds its group depends on the selectors of all consumers. Each is asked once, however many consumers
// need the answer, and world.Selects checks that no Step asks many.
func TestG15ManySelectorsAreAskedInTurn(t *testing.T) {
	const consumers = 1000
	w := newWorld(t, false, model.Limits{MaxInFlight: 10})
	w.Mark = 1 << 40
	for i := range consumers {
		w.join(fmt.Sprint(i), "red", 1)
	}
	w.join("busy", "blue", 0)
	w.publish("group", "green", 0, 0)
	w.publish("group", "blue", 0, 0)
	w.publish("group", "red", 0, 0)
	w.stepUntilIdle(w.step)

	// No consumer wants the green message, so it holds nothing. The blue one waits for its consumer, and the red one for that.
	if x := w.cursor.Explain(); x.Unselected.Count != 1 || x.Grouped.Count != 2 {
		t.Errorf("got %+v, want one unselected message and two that wait for their group", x)
	}
	if perConsumer := w.steps / consumers; perConsumer > 20 {
		t.Errorf("%d operations per consumer", perConsumer)
	}
}

// More entries become available behind a consumer's position than it remembers one by one.
func TestG14ConsumerMissesNothingWhenRechecksOverflow(t *testing.T) {
	const count = 3 * maxRecheck
	w := newWorld(t, false, model.Limits{MaxInFlight: count})
	w.Mark = 1 << 40
	for range count {
		w.publish("", "red", 0, 0)
	}
	w.publish("", "blue", 0, 0)
	first := w.join("first", "", count)
	w.stepUntilIdle(w.step)
	second := w.join("second", "red", count)
	w.stepUntilIdle(w.step)
	w.leave(first)
	w.stepUntilIdle(w.step)
	if second.held != count {
		t.Errorf("the second consumer got %d of %d messages", second.held, count)
	}
}

// Each of many messages fails whenever it is sent, without a delay. A slow consumer still gets the good ones behind them.
func TestG14EndlessRetriesStarveNothing(t *testing.T) {
	const bad, good = 50, 50
	w := newWorld(t, false, model.Limits{MaxInFlight: 1})
	for range bad + good {
		w.publish("", "", 0, 0)
	}
	w.join("idle", "", 0)
	w.join("worker", "", 1<<40)
	for range 2 * (bad + good) {
		w.stepUntilIdle(w.step)
		if e := w.cursor.OldestUnacked(); e.Seq <= bad {
			w.settle(w.message(e.Seq), scriptOutcomes["fail"])
		} else {
			w.settle(w.message(e.Seq), scriptOutcomes["accept"])
		}
	}
	w.commit()
	if !w.message(bad + good).Settled {
		t.Error("the last good message is not done")
	}
}

// Like Qpid JMS in a transacted session, a worker prefetches, handles one job at a time, and returns everything when a job
// fails. More jobs fail than it can try within their redelivery delay, so a retry is always due.
func TestG14RollbacksWithPrefetchStarveNothing(t *testing.T) {
	const bad, good, prefetch, jobMillis = 20, 50, 10, 100
	w := newWorld(t, false, model.Limits{MaxInFlight: prefetch, RedeliveryDelayMS: 200, MaxRedeliveryDelayMS: 200})
	w.Mark = 1 << 40
	for range bad + good {
		w.publish("", "", 0, 0)
	}
	worker := w.join("worker", "", 1<<40)
	done := 0
	for range 4 * (bad + good) {
		w.Now += jobMillis
		w.stepUntilIdle(w.step)
		var prefetched []*stored
		for e := range worker.consumer.Deliveries {
			prefetched = append(prefetched, w.message(e.Seq))
		}
		switch {
		case len(prefetched) == 0:
		case prefetched[0].Seq > bad:
			w.settle(prefetched[0], scriptOutcomes["accept"])
			done++
		default:
			w.settle(prefetched[0], scriptOutcomes["fail"])
			for _, m := range prefetched[1:] {
				w.settle(m, scriptOutcomes["release"])
			}
		}
	}
	if done != good {
		t.Errorf("%d of %d good jobs are done", done, good)
	}
}

// Retries take turns with other jobs, so each failing job may cost two attempts before the first good one.
func TestG14LoneWorkerGetsPastFailingJobs(t *testing.T) {
	const bad, mostAttempts = 2000, 2*2000 + 100
	for _, test := range []struct {
		prefetch   uint64
		reattaches bool // after each failure
	}{{1, false}, {10, false}, {100, false}, {1000, false}, {1, true}} {
		w := newWorld(t, false, model.Limits{MaxInFlight: test.prefetch, RedeliveryDelayMS: 10, MaxRedeliveryDelayMS: 5000})
		for range bad + 1 {
			w.publish("", "", 0, 0)
		}
		worker := w.join("worker", "", 1<<40)
		for attempts := 0; ; attempts++ {
			w.Now += 5
			w.stepUntilIdle(w.step)
			job := w.message(worker.consumer.deliveries.first.Seq)
			if job.Seq > bad {
				break
			}
			if attempts > mostAttempts {
				t.Fatalf("%+v: no good job after %d attempts", test, attempts)
			}
			w.settle(job, scriptOutcomes["fail"])
			if test.reattaches {
				w.leave(worker)
				worker = w.join("worker", "", 1<<40)
			}
		}
	}
}

// A cursor without memory sheds its delayed messages. What a consumer returns afterwards still comes again.
func TestG14ShedKeepsWhatWasSent(t *testing.T) {
	const hour, delayed = 3_600_000, 100
	w := newWorld(t, false, model.Limits{MaxInFlight: 10})
	w.Mark = 1 << 40
	publishDelayed := func() {
		for range delayed {
			w.publish("", "", hour, 0)
		}
	}
	publishDelayed()
	grouped := w.publish("group", "", 0, 0)
	publishDelayed()
	plain := w.publish("", "", 0, 0)
	worker := w.join("worker", "", 2)
	w.join("scanner", "other", 1)
	w.stepUntilIdle(w.step)
	w.settle(plain, scriptOutcomes["release"])

	w.MayGrow = false
	w.cursor.Shed(1<<30, 1000)
	if got, want := w.cursor.Len(), delayed+2; got != want {
		t.Errorf("%d entries are left, want %d", got, want)
	}
	w.settle(grouped, scriptOutcomes["release"])
	w.setCredit(worker, 10, false)
	w.stepUntilIdle(w.step)
	if worker.held != 2 {
		t.Errorf("the worker got %d of the 2 messages again", worker.held)
	}
}

func TestInOrderTrafficAllocatesNothing(t *testing.T) {
	const batch, runs = 100, 20
	for _, exclusive := range []bool{false, true} {
		w := newWorld(t, exclusive, model.Limits{MaxInFlight: batch})
		w.Mark = 1 << 40
		for range batch * (runs + 1) {
			w.publish("", "", 0, 0)
		}
		x := w.join("worker", "", 1<<40).consumer
		c := w.cursor
		c.Set(w.Conditions)
		allocations := testing.AllocsPerRun(runs, func() {
			for c.Step().Kind == Send {
			}
			for e := range x.Deliveries {
				c.Settle(e, Outcome{Result: Accepted})
			}
			c.Propose(func(*Entry) bool { return true })
			c.Committed(func(*Entry) {})
		})
		if allocations > 0 || c.index.tree != nil || c.Scanned().Seq != batch*(runs+1) {
			t.Errorf("exclusive=%v: %v allocations per batch up to message %d", exclusive, allocations, c.Scanned().Seq)
		}
	}
}
