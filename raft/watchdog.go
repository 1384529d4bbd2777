package raft

import (
	"fmt"
	"time"

	"github.com/posthouse/posthouse/raft/internal/watchdog"
	"github.com/posthouse/posthouse/storage/tick"
)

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
		excused := watchdog.ExcusedTime(now.Sub(last), n.cfg.StallLimit, n.space().Waiting)
		completed, _ := n.cfg.Store.SyncTimes()
		excused = max(excused, watchdog.SlowTime(now.Sub(last), n.cfg.HangLimit, n.cfg.allowanceFor(completed)))
		last = now
		n.updateAllowances()
		idle = true
		for _, g := range n.allGroups() {
			g.handoverOp.Advance() // a handover has its own timeout, and never ends the process
			ops := []*watchdog.Operation{&g.logOp, &g.applyOp, &g.handoverOp}
			for _, o := range ops {
				o.Excuse(excused)
				idle = idle && o.Idle()
			}
			n.handleHealth(g, watchdog.Assess(ops, g.stallLimit(), n.cfg.HangLimit))
		}
		return idle
	})
}

func (n *Node) handleHealth(g *Group, j watchdog.Health) {
	switch j {
	case watchdog.Hung:
		op := "an Apply"
		if _, counted := g.logOp.Running(); counted > n.cfg.HangLimit {
			op = "a log write"
		}
		n.fatal("the disk is not responding", fmt.Errorf("group %d: %s has made no progress for %v", g.id, op, n.cfg.HangLimit))
	case watchdog.Stalled:
		g.suspend()
	case watchdog.OK:
		g.unsuspend()
	}
}

// suspend disconnects the replica, unless it is already suspended.
func (g *Group) suspend() {
	if g.suspended.Swap(true) {
		return
	}
	g.counts.suspensions.Add(1)
	g.mu.Lock()
	g.suspendedAt = [2]time.Time{time.Now(), g.suspendedAt[0]}
	g.mu.Unlock()
	g.logger.Warn("a log write, Apply or handover is too slow; disconnecting the replica", "limit", g.stallLimit())
	g.streams.Suspend()
}

// unsuspend undoes suspend. A disconnection for any other reason stays in effect.
func (g *Group) unsuspend() {
	if g.suspended.Swap(false) {
		g.logger.Info("the stall has ended; reconnecting the replica")
		g.streams.Unsuspend()
	}
}
