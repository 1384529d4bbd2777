package dispatch

import (
	"fmt"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
)

// crashingPool is a set of workers, each of which handles eight messages at a time. A supervisor restarts them.
type crashingPool struct {
	exclusive   bool
	groups      int
	workers     int
	prefetch    uint64
	jobMillis   int64
	crashesLate bool // at the end of the job, and not at its start
}

func isolationLimits(prefetch uint64) model.Limits {
	return model.Limits{MaxInFlight: prefetch, MaxDeliveries: 5, RedeliveryDelayMS: 1000, MaxRedeliveryDelayMS: 60_000}
}

// run works until the poison message is dropped.
func (p crashingPool) run(w *world, poison *stored) (crashes int) {
	const concurrency, ticksPerJob = 8, 3
	progress := map[*client]map[*stored]int{}
	for ticks := 0; !poison.Settled; ticks++ {
		if ticks > 5000 {
			w.t.Fatalf("the message is still there after %d crashes", crashes)
		}
		w.Now += p.jobMillis / ticksPerJob
		w.stepUntilIdle(w.step)
		for len(w.clients) < p.workers {
			progress[w.join("worker", "", 1<<40)] = map[*stored]int{}
		}
		w.stepUntilIdle(w.step)
		for _, worker := range slices.Clone(w.clients) {
			held := w.unsettled(worker)
			for _, m := range held[:min(len(held), concurrency)] {
				progress[worker][m]++
				isDone := progress[worker][m] == ticksPerJob
				if m == poison && (isDone || !p.crashesLate) {
					w.crash(worker)
					crashes++
					break
				}
				if isDone {
					w.settle(m, scriptOutcomes["accept"])
				}
			}
		}
	}
	return crashes
}

func TestG16CrashesCountOnlyAgainstTheirCause(t *testing.T) {
	for _, p := range []crashingPool{
		{workers: 1, prefetch: 8, jobMillis: 300},
		{workers: 1, prefetch: 1000, jobMillis: 300},
		{workers: 1, prefetch: 1000, jobMillis: 300, exclusive: true},
		{workers: 1, prefetch: 100, jobMillis: 7000},
		{workers: 1, prefetch: 100, jobMillis: 90_000, crashesLate: true},
		{workers: 4, prefetch: 20, jobMillis: 300},
		{workers: 4, prefetch: 1000, jobMillis: 300},
		{workers: 4, prefetch: 100, jobMillis: 7000},
		{workers: 4, prefetch: 100, jobMillis: 300, groups: 20},
		{workers: 4, prefetch: 1000, jobMillis: 300, groups: 3},
	} {
		t.Run(fmt.Sprintf("%+v", p), func(t *testing.T) {
			w := newWorld(t, p.exclusive, isolationLimits(p.prefetch))
			for i := range 3000 {
				group := ""
				if p.groups > 0 {
					group = fmt.Sprint(i % p.groups)
				}
				w.publish(group, "", 0, 0)
			}
			poison := w.message(32)
			crashes := p.run(w, poison)
			t.Logf("%d crashes in %d s", crashes, w.Now/1000)
			if crashes > 10 {
				t.Errorf("one message has caused %d crashes", crashes)
			}
			for _, m := range w.messages {
				if m != poison && m.Failures > 0 {
					t.Errorf("the healthy message %d has %d failures", m.Seq, m.Failures)
				}
			}
		})
	}
}

func TestG14SuspectsDelayABatchConsumerOnlyOnce(t *testing.T) {
	const prefetch, batch = 1000, 100
	for _, flushesEachSecond := range []bool{false, true} {
		w := newWorld(t, false, isolationLimits(prefetch))
		for range prefetch {
			w.publish("", "", 0, 0)
		}
		for range suspectLosses {
			worker := w.join("worker", "", 1<<40)
			w.stepUntilIdle(w.step)
			w.crash(worker)
		}
		worker := w.join("worker", "", 1<<40)
		for end := w.Now + firstIsolationMillis; w.Now <= end; w.Now += 1000 {
			w.stepUntilIdle(w.step)
			if worker.held >= batch || flushesEachSecond {
				for _, m := range w.unsettled(worker) {
					w.settle(m, scriptOutcomes["accept"])
				}
			}
		}
		w.commit()
		if left := w.cursor.Len(); left > 0 {
			t.Errorf("flushesEachSecond=%v: %d messages are left after one isolation", flushesEachSecond, left)
		}
	}
}

// newBatchWorld returns a queue of 100 messages, whose consumers have crashed that often without settling any.
func newBatchWorld(t *testing.T, limits model.Limits, crashes int) *world {
	w := newWorld(t, false, limits)
	for range 100 {
		w.publish("", "", 0, 0)
	}
	for range crashes {
		worker := w.join("worker", "", 1<<40)
		w.stepUntilIdle(w.step)
		for worker.held < 100 {
			w.Now += 1000
			w.stepUntilIdle(w.step)
		}
		w.crash(worker)
		w.stepUntilIdle(w.step)
	}
	return w
}

func TestG14CrashesWithProgressBetweenThemMakeNoSuspects(t *testing.T) {
	const batch = 10
	w := newBatchWorld(t, isolationLimits(1000), 0)
	for left := 100; left > 0; left -= batch {
		worker := w.join("worker", "", 1<<40)
		w.stepUntilIdle(w.step)
		held := w.unsettled(worker)
		if len(held) != left {
			t.Fatalf("the worker gets %d of %d messages", len(held), left)
		}
		for _, m := range held[:batch] {
			w.settle(m, scriptOutcomes["accept"])
		}
		w.crash(worker)
	}
}

func TestG16IsolationLeavesHalfOfTheAckTimeout(t *testing.T) {
	limits := isolationLimits(1000)
	limits.AckTimeoutMS = 2000
	w := newBatchWorld(t, limits, suspectLosses)
	worker := w.join("worker", "", 1<<40)
	for _, want := range []int{1, 100} {
		w.stepUntilIdle(w.step)
		if got := len(w.unsettled(worker)); got != want {
			t.Fatalf("the worker has %d messages, want %d", got, want)
		}
		w.Now += 1000
	}
}

func TestCrashCountsAfterTheLongestIsolation(t *testing.T) {
	w := newBatchWorld(t, isolationLimits(1000), maxLosses+1)
	if oldest, next := w.message(1).Failures, w.message(2).Failures; oldest != 1 || next != 0 {
		t.Errorf("the first two messages have %d and %d failures, want 1 and 0", oldest, next)
	}
}

func TestOnlyTheFrontOfAPrefetchIsSuspected(t *testing.T) {
	w := newBatchWorld(t, isolationLimits(1000), suspectLosses)
	if front, back := w.cursor.Find(1).isSuspect(), w.cursor.Find(100).isSuspect(); !front || back {
		t.Errorf("suspected: the first message %v, the last %v; want only the first", front, back)
	}
}
