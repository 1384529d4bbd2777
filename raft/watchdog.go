package raft

import (
	"fmt"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/raft/internal/raftstore"
	"github.com/posthouse/posthouse/storage/tick"
)

// watchdogState is a group's part of the watchdog. The goroutine that makes a call begins and ends its Operation. Only the
// goroutine of Node.watchdog writes the other fields. All are atomic, so there is no lock.
type watchdogState struct {
	logOp, applyOp raftstore.Operation
	handoverOp     raftstore.Operation // a stalled leader is handing over
	suspended      atomic.Bool         // the watchdog has disconnected the streams
	allowance      atomic.Int64        // see Group.DiskAllowance
}

func (w *watchdogState) operations() []*raftstore.Operation {
	return []*raftstore.Operation{&w.logOp, &w.applyOp, &w.handoverOp}
}

// watchdog times the groups' log writes and Apply calls. After StallLimit it disconnects the replica, so that the
// others elect a leader. After HangLimit it ends the process. Time spent waiting for disk space or while the process
// was paused counts only towards StallLimit. So does the time up to an Apply's latest writes: ending the process
// would not help a slow entry, which every replica has to apply, and again after a restart.
//
// StallLimit grows if a quorum's disks are slow (slow_disks.go). HangLimit grows with this node's completed syncs, because a
// restart does not help a disk that is merely slow.
//
// stall.go handles stalls higher up the data path, and falls back on the same disconnection.
func (n *Node) watchdog() {
	interval := max(min(n.cfg.StallLimit/10, 100*time.Millisecond), time.Millisecond)
	// An operation that begins during this longer wait is seen well before it reaches StallLimit.
	idleInterval := 4 * interval
	last := time.Now()
	tick.Poll(n.ctx, interval, idleInterval, func() (idle bool) {
		now := time.Now()
		exempt := exemptTime(now.Sub(last), n.cfg.StallLimit, n.space().Waiting)
		completed, _ := n.cfg.Store.SyncTimes()
		exempt = max(exempt, slowTime(now.Sub(last), n.cfg.HangLimit, n.cfg.allowanceFor(completed)))
		last = now
		n.updateAllowances()
		idle = true
		for _, g := range n.allGroups() {
			g.watchdog.handoverOp.Advance() // a handover has its own timeout, and never ends the process
			ops := g.watchdog.operations()
			for _, o := range ops {
				o.Exempt(exempt)
				idle = idle && o.Idle()
			}
			n.handleHealth(g, assessHealth(ops, g.stallLimit(), n.cfg.HangLimit))
		}
		return idle
	})
}

// exemptTime returns how much of the time since the watchdog's last tick is not the disk's fault. That is all of it if
// writers are waiting for space, or if the tick is so late that the process must have been paused.
func exemptTime(passed, stall time.Duration, waiting bool) time.Duration {
	if waiting || passed >= stall {
		return passed
	}
	return 0
}

// slowTime returns how much of the time passed to excuse, so that the limit hang is reached later by allowance. A raised
// limit would instead end the process if the disk became fast again during a long operation.
func slowTime(passed, hang, allowance time.Duration) time.Duration {
	return time.Duration(float64(passed) * float64(allowance) / float64(hang+allowance))
}

// health is the watchdog's assessment of a group's operations.
type health int

// The assessments, from best to worst.
const (
	healthy health = iota
	stalled        // disconnect the replica, so that the others elect a leader
	hung           // end the process
)

// assessHealth returns the worst health among ops. The limit stall applies to the total time, and hang to the counted time.
func assessHealth(ops []*raftstore.Operation, stall, hang time.Duration) health {
	worst := healthy
	for _, o := range ops {
		total, counted := o.Running()
		switch {
		case counted > hang:
			return hung
		case total > stall:
			worst = stalled
		}
	}
	return worst
}

func (n *Node) handleHealth(g *Group, j health) {
	switch j {
	case hung:
		op := "an Apply"
		if _, counted := g.watchdog.logOp.Running(); counted > n.cfg.HangLimit {
			op = "a log write"
		}
		n.fatal("the disk is not responding", fmt.Errorf("group %d: %s has made no progress for %v", g.id, op, n.cfg.HangLimit))
	case stalled:
		g.suspend()
	case healthy:
		g.unsuspend()
	}
}

// suspend disconnects the replica, unless it is already suspended.
func (g *Group) suspend() {
	if g.watchdog.suspended.Swap(true) {
		return
	}
	g.status.recordSuspension()
	g.logger.Warn("a log write, Apply or handover is too slow; disconnecting the replica", "limit", g.stallLimit())
	g.streams.Suspend()
}

// unsuspend undoes suspend. A disconnection for any other reason stays in effect.
func (g *Group) unsuspend() {
	if g.watchdog.suspended.Swap(false) {
		g.logger.Info("the stall has ended; reconnecting the replica")
		g.streams.Unsuspend()
	}
}
