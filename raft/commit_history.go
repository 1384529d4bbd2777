package raft

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// commitHistory samples the commit index over time, to decide whether a replica is caught up. Reports lag, so under
// steady load no replica would ever reach the current commit index. A replica counts as caught up if it has reported
// the entries that were committed a short time ago.
type commitHistory struct {
	lag time.Duration // the allowed lag

	mu      sync.Mutex
	samples []sample // oldest first; only the first can be older than lag
}

type sample struct {
	at     time.Time
	commit uint64
}

// newCommitHistory allows for a report being one interval old on arrival, and aging by another before the next.
func newCommitHistory(cfg *Config) commitHistory {
	return commitHistory{lag: max(cfg.HeartbeatTimeout, 3*reportInterval)}
}

// MinIndex samples the current commit index, and returns the index that a caught-up replica must have. Until the
// history is long enough, that is commit itself.
func (p *commitHistory) minIndex(now time.Time, commit uint64) uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	// Space the samples, so that frequent calls do not grow the history.
	if n := len(p.samples); n == 0 || now.Sub(p.samples[n-1].at) >= p.lag/8 {
		p.samples = append(p.samples, sample{now, commit})
	}
	// Keep the newest sample that is at least lag old, and all later ones.
	old := 0
	for old+1 < len(p.samples) && now.Sub(p.samples[old+1].at) >= p.lag {
		old++
	}
	p.samples = append(p.samples[:0], p.samples[old:]...)
	if now.Sub(p.samples[0].at) < p.lag {
		return commit
	}
	return p.samples[0].commit
}

// caughtUpIndex returns the index that a replica needs to become a voter or the leader.
func (inst *instance) caughtUpIndex() uint64 {
	return inst.commits.minIndex(time.Now(), inst.raft.CommitIndex())
}

// catchUpState is how far a replica has caught up with its leader. Its fields are atomic and independent of each other.
type catchUpState struct {
	reached        atomic.Bool   // see Group.CaughtUp
	promotionIndex atomic.Uint64 // the latest result of instance.caughtUpIndex; written by instance.manageMembers
}

// CaughtUp reports whether this replica can stand in for any other, so that a rolling restart or replacement may proceed
// to the next node (G12). That requires an intact, running replica that has been a voter (see isKnownVoter) at its
// leader's commit index since it was opened or last fell behind. A replica falls behind when it refuses entries for
// lack of disk space, needs a snapshot, or is reseeded. A lag that the leader's log can close does not count.
func (g *Group) CaughtUp() bool {
	if g.Err() != nil || g.isDamaged() {
		return false
	}
	if g.catchUp.reached.Load() {
		return true
	}
	inst := g.instance()
	if inst == nil || !g.isKnownVoter() {
		return false
	}
	// Only the leader of the current term counts. A deposed one may report a commit index that is too low.
	reached := g.Leadership().Leader
	for _, gs := range g.peerReplicas() {
		if gs.Leader && gs.Term == inst.raft.CurrentTerm() && inst.raft.CommitIndex() >= gs.Commit {
			reached = true
		}
	}
	if reached {
		g.catchUp.reached.Store(true)
	}
	return reached
}

// isKnownVoter reports whether this replica is a voter in the committed configuration, and in the latest one of every
// live voter. A promotion can commit without one of the voters, which until it has the entry neither asks for this
// replica's vote nor grants its own. The replica's predecessor has been removed before; see NextStep.
func (g *Group) isKnownVoter() bool {
	self := g.Replica()
	_, _, committed := g.fsm.current()
	usesPlacement := g.node.roster.current().Placement != nil
	for _, gs := range g.peerReplicas() {
		if usesPlacement && !gs.CaughtUp {
			// That voter may be behind for lack of disk space, which only further moves can cure. Its own node is not ready.
			continue
		}
		if committed.hasVoter(gs.Replica) && len(gs.Voters) > 0 && !slices.Contains(gs.Voters, self) {
			return false
		}
	}
	return committed.hasVoter(self)
}
