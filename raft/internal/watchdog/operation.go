package watchdog

import (
	"sync/atomic"
	"time"
)

// Operation times a call that must not block for long, such as a log write or an Apply. One goroutine calls begin and
// end, and the watchdog reads the elapsed time. Raft cannot detect such a stall, because its heartbeats continue while
// the main loop is blocked (hashicorp/raft#503). The zero value is idle.
type Operation struct {
	start   atomic.Int64 // nanoseconds since processStart, or 0 if idle
	excused atomic.Int64 // nanoseconds that do not count towards the hang limit; see ExcusedTime
}

var processStart = time.Now()

// sinceStart returns a positive monotonic time that fits in an atomic integer.
func sinceStart() int64 { return int64(time.Since(processStart)) + 1 }

// Begin starts timing a call.
func (o *Operation) Begin() {
	o.excused.Store(0)
	o.start.Store(sinceStart())
}

// End marks the operation as idle.
func (o *Operation) End() { o.start.Store(0) }

// Idle reports whether no call is being timed.
func (o *Operation) Idle() bool { return o.start.Load() == 0 }

// Advance records progress, after which the hang limit starts again.
func (o *Operation) Advance() { o.excused.Store(sinceStart() - o.start.Load()) }

// Running returns the duration of the current operation, with and without excused time. Both are 0 if it is idle.
func (o *Operation) Running() (total, counted time.Duration) {
	b := o.start.Load()
	if b == 0 {
		return 0, 0
	}
	total = time.Duration(sinceStart() - b)
	return total, max(total-time.Duration(o.excused.Load()), 0)
}

// Excuse excludes d from the counted time of the current operation.
func (o *Operation) Excuse(d time.Duration) {
	if o.start.Load() != 0 {
		o.excused.Add(int64(d))
	}
}

// ExcusedTime returns how much of the time since the watchdog's last tick is not the disk's fault. That is all of it if
// writers are waiting for space, or if the tick is so late that the process must have been paused.
func ExcusedTime(passed, stall time.Duration, waiting bool) time.Duration {
	if waiting || passed >= stall {
		return passed
	}
	return 0
}

// SlowTime returns how much of the time passed to excuse, so that the limit hang is reached later by allowance. A raised
// limit would instead end the process if the disk became fast again during a long operation.
func SlowTime(passed, hang, allowance time.Duration) time.Duration {
	return time.Duration(float64(passed) * float64(allowance) / float64(hang+allowance))
}

// Health is the watchdog's assessment of a group's operations.
type Health int

// The assessments, from best to worst.
const (
	OK      Health = iota
	Stalled        // disconnect the replica, so that the others elect a leader
	Hung           // end the process
)

// Assess returns the worst health among ops. The limit stall applies to the total time, and hang to the counted time.
func Assess(ops []*Operation, stall, hang time.Duration) Health {
	worst := OK
	for _, o := range ops {
		total, counted := o.Running()
		switch {
		case counted > hang:
			return Hung
		case total > stall:
			worst = Stalled
		}
	}
	return worst
}
