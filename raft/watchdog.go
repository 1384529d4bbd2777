package raft

import (
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/storage/tick"
)

var errStalled = errors.New("the group's disk or state machine has stalled")

// watchdog times the groups' log writes and Apply calls. After StallLimit it disconnects the replica, so that the
// others elect a leader. After HangLimit it ends the process. Time spent waiting for disk space or while the process
// was paused counts only towards StallLimit. So does the time up to an Apply's latest writes: ending the process
// would not help a slow entry, which every replica has to apply, and again after a restart.
//
// stall.go handles stalls higher up the data path, and falls back on the same disconnection.
func (n *Node) watchdog() {
	interval := max(min(n.cfg.StallLimit/10, 100*time.Millisecond), time.Millisecond)
	last := time.Now()
	tick.Every(n.ctx, interval, func() {
		now := time.Now()
		excused := excusedTime(now.Sub(last), n.cfg.StallLimit, n.space().Waiting)
		last = now
		for _, g := range n.allGroups() {
			ops := []*operation{&g.logOp, &g.applyOp, &g.handoverOp}
			for _, o := range ops {
				o.excuse(excused)
			}
			n.handleHealth(g, assess(ops, n.cfg.StallLimit, n.cfg.HangLimit))
		}
	})
}

// excusedTime returns how much of the time since the watchdog's last tick is not the disk's fault. That is all of it if
// writers are waiting for space, or if the tick is so late that the process must have been paused.
func excusedTime(passed, stall time.Duration, waiting bool) time.Duration {
	if waiting || passed >= stall {
		return passed
	}
	return 0
}

func (n *Node) handleHealth(g *Group, j health) {
	switch j {
	case healthHung:
		op := "an Apply"
		if _, counted := g.logOp.running(); counted > n.cfg.HangLimit {
			op = "a log write"
		}
		n.fatal("the disk is not responding", fmt.Errorf("group %d: %s has made no progress for %v", g.id, op, n.cfg.HangLimit))
	case healthStalled:
		g.suspend()
	case healthOK:
		g.unsuspend()
	}
}

// suspend disconnects the replica, unless it is already suspended.
func (g *Group) suspend() {
	if g.suspended.Swap(true) {
		return
	}
	g.counts.suspensions.Add(1)
	g.logger.Warn("a log write, Apply or handover is too slow; disconnecting the replica", "limit", g.cfg.StallLimit)
	g.streams.suspend()
}

// unsuspend undoes suspend. A disconnection for any other reason stays in effect.
func (g *Group) unsuspend() {
	if g.suspended.Swap(false) {
		g.logger.Info("the stall has ended; reconnecting the replica")
		g.streams.unsuspend()
	}
}

// operation times a call that must not block for long, such as a log write or an Apply. One goroutine calls begin and
// end, and the watchdog reads the elapsed time. Raft cannot detect such a stall, because its heartbeats continue while
// the main loop is blocked (hashicorp/raft#503).
type operation struct {
	start   atomic.Int64 // nanoseconds since processStart, or 0 if idle
	excused atomic.Int64 // nanoseconds that do not count towards HangLimit; see excusedTime
}

var processStart = time.Now()

// sinceStart returns a positive monotonic time that fits in an atomic integer.
func sinceStart() int64 { return int64(time.Since(processStart)) + 1 }

func (o *operation) begin() {
	o.excused.Store(0)
	o.start.Store(sinceStart())
}

func (o *operation) end() { o.start.Store(0) }

// advance records progress, after which HangLimit starts again.
func (o *operation) advance() { o.excused.Store(sinceStart() - o.start.Load()) }

// running returns the duration of the current operation, with and without excused time. Both are 0 if it is idle.
func (o *operation) running() (total, counted time.Duration) {
	b := o.start.Load()
	if b == 0 {
		return 0, 0
	}
	total = time.Duration(sinceStart() - b)
	return total, max(total-time.Duration(o.excused.Load()), 0)
}

// excuse excludes d from the counted time of the current operation.
func (o *operation) excuse(d time.Duration) {
	if o.start.Load() != 0 {
		o.excused.Add(int64(d))
	}
}

// health is the watchdog's assessment of a group's operations.
type health int

const (
	healthOK      health = iota
	healthStalled        // disconnect the replica, so that the others elect a leader
	healthHung           // end the process
)

func assess(ops []*operation, stall, hang time.Duration) health {
	worst := healthOK
	for _, o := range ops {
		total, counted := o.running()
		switch {
		case counted > hang:
			return healthHung
		case total > stall:
			worst = healthStalled
		}
	}
	return worst
}
