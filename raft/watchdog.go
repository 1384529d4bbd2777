package raft

import (
	"fmt"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/raft/internal/raftstore"
	"github.com/posthouse/posthouse/storage/tick"
)

// watchdogState is the watchdog's state for one group. Each Operation times one kind of call, such as a log write or an Apply,
// and the goroutine that makes the call begins and ends the Operation. Only the Node.watchdog goroutine writes the other fields.
// All fields are atomic, so there is no lock.
type watchdogState struct {
	logOp, applyOp raftstore.Operation
	handoverOp     raftstore.Operation // a stalled leader is handing over
	suspended      atomic.Bool         // the watchdog has disconnected the replica from its peers
	allowance      atomic.Int64        // nanoseconds added to timeouts while a quorum's disks are slow
}

func (w *watchdogState) operations() []*raftstore.Operation {
	return []*raftstore.Operation{&w.logOp, &w.applyOp, &w.handoverOp}
}

// watchdog times the groups' log writes and Apply calls. After StallLimit (1 s by default) the watchdog disconnects the replica,
// so that the other replicas elect a leader. After HangLimit (10 s) the watchdog ends the process.
//
// Some time counts towards StallLimit, but is exempt from HangLimit:
//
//   - Time spent waiting for disk space.
//   - Time during which the process was paused.
//   - For an Apply, the time before its latest write to the state, because an Apply that keeps writing is slow rather than hung.
//     Ending the process would not help, because every replica has to apply the entry, and would apply it again after a restart.
//
// StallLimit grows if a quorum's disks are slow (slow_disks.go). HangLimit grows with the duration of this node's completed
// syncs, because a restart does not help a disk that is merely slow.
//
// The watchdog also times handovers. A leader that makes no progress with the work sent to it hands leadership over to a follower
// (stall.go). If that handover gets stuck, the watchdog disconnects the leader.
func (n *Node) watchdog() {
	interval := max(min(n.cfg.StallLimit/10, 100*time.Millisecond), time.Millisecond)
	// While no operation runs, check less often. An operation that begins in between is still seen well before StallLimit.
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
			// Exempt a handover from HangLimit, because it has its own timeout and must never end the process.
			g.watchdog.handoverOp.Advance()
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

// exemptTime returns how much of the time since the watchdog's last tick is exempt from HangLimit. All of it is exempt if writers
// are waiting for space, or if the tick is so late that the process must have been paused.
func exemptTime(passed, stall time.Duration, waiting bool) time.Duration {
	if waiting || passed >= stall {
		return passed
	}
	return 0
}

// slowTime extends HangLimit by a slow disk's allowance, by exempting a part of the time since the last tick. With a limit of
// 10 s and an allowance of 30 s, three quarters of the time is exempt, so the limit is reached after 40 s.
//
// Simply raising the limit to 40 s would not work. If the disk became fast again 20 s into an operation, the limit would drop
// back to 10 s, and the watchdog would end the process at once.
func slowTime(passed, hang, allowance time.Duration) time.Duration {
	return time.Duration(float64(passed) * float64(allowance) / float64(hang+allowance))
}

// health is the watchdog's assessment of a group's operations.
type health int

// The assessments, from best to worst.
const (
	healthy health = iota
	stalled        // disconnect the replica, so that the other replicas elect a leader
	hung           // end the process
)

// assessHealth returns the worst health among ops. Exempt time counts toward the stall limit, but not toward the hang limit.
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
