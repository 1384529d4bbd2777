package raftstore

import (
	"sync/atomic"
	"time"
)

// Operation times a call that must not block for long, such as a log write or an Apply. One goroutine calls Begin and End. The
// watchdog of package raft reads the elapsed time, and ends the process if a call reaches the hang limit (raft.Config.HangLimit).
// Raft cannot detect such a stall, because heartbeats continue while Raft's main loop is blocked (hashicorp/raft#503). Operation
// takes no lock, so timing a call is cheap. The zero value is idle.
type Operation struct {
	start  atomic.Int64 // nanoseconds since processStart, or 0 if idle
	exempt atomic.Int64 // nanoseconds that do not count towards the hang limit; see Exempt
}

var processStart = time.Now()

// sinceStart returns a positive monotonic time that fits in an atomic integer.
func sinceStart() int64 { return int64(time.Since(processStart)) + 1 }

// Begin starts timing a call.
func (o *Operation) Begin() {
	o.exempt.Store(0)
	o.start.Store(sinceStart())
}

// End marks the operation as idle.
func (o *Operation) End() { o.start.Store(0) }

// Idle reports whether no call is being timed.
func (o *Operation) Idle() bool { return o.start.Load() == 0 }

// Advance records progress, which resets the time that counts towards the hang limit.
func (o *Operation) Advance() { o.exempt.Store(sinceStart() - o.start.Load()) }

// Running returns the duration of the current call, with and without exempt time. Both are 0 if o is idle.
func (o *Operation) Running() (total, counted time.Duration) {
	b := o.start.Load()
	if b == 0 {
		return 0, 0
	}
	total = time.Duration(sinceStart() - b)
	return total, max(total-time.Duration(o.exempt.Load()), 0)
}

// Exempt keeps d of the current call's time, such as a wait for disk space, from counting towards the hang limit.
func (o *Operation) Exempt(d time.Duration) {
	if o.start.Load() != 0 {
		o.exempt.Add(int64(d))
	}
}
