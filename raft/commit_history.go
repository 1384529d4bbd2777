package raft

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// commitHistory samples the commit index over time, to decide whether a replica is caught up. Status reports are always slightly
// old, so under steady load no replica would ever appear to reach the current commit index. It is therefore enough to have the
// entries that were committed a short time ago. For example, with the default lag of 600 ms and 1,000 entries per second, a
// replica may be about 600 entries behind.
type commitHistory struct {
	lag time.Duration

	mu      sync.Mutex
	samples []sample // oldest first; only the first can be older than lag
}

type sample struct {
	at     time.Time
	commit uint64
}

// newCommitHistory returns an empty history. The lag must exceed the age of a replica's status report, which can reach two
// reportIntervals: one before the report arrives, and another before the next report replaces it.
func newCommitHistory(cfg *Config) commitHistory {
	return commitHistory{lag: max(cfg.HeartbeatTimeout, 3*reportInterval)}
}

// minIndex samples the current commit index, and returns the index that a caught-up replica must have reached. Until the history
// spans p.lag, the result is commit itself.
func (p *commitHistory) minIndex(now time.Time, commit uint64) uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	// Space the samples, so that frequent calls do not grow the history.
	if n := len(p.samples); n == 0 || now.Sub(p.samples[n-1].at) >= p.lag/8 {
		p.samples = append(p.samples, sample{now, commit})
	}
	// Keep the newest sample that is at least p.lag old, and all later samples.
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

// catchUpState records how far a replica has caught up with the leader. The fields need no lock, and are independent of each other.
type catchUpState struct {
	reached        atomic.Bool   // the replica has caught up, and has not fallen behind since
	promotionIndex atomic.Uint64 // the latest result of instance.caughtUpIndex; written by instance.manageMembers
	committed      commitHistory // of Group.knownCommit; sampled by each status report
}

// CaughtUp reports whether this replica can stand in for any other, so that a rolling restart or replacement may proceed to the
// next node (G12). The replica must be intact and running. It must also have reached the leader's commit index as a voter (see
// isKnownVoter) at some point since it was opened or last fell behind.
//
// A replica falls behind when it refuses entries for lack of disk space, needs a snapshot, or is reseeded (discarded and copied
// again). Ordinary lag, which the leader can make up from the log, does not count as falling behind.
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
	// Only the leader of the current term counts. A deposed leader may report a commit index that is too low.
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

// maxVoterLag is how long a voter may lack a committed entry before it reports that it lags. When a quorum comes to need a
// voter, nothing is committed until that voter has made up its lag.
const maxVoterLag = 2500 * time.Millisecond

// knownCommit returns the highest commit index of this replica and the live peers.
func (g *Group) knownCommit() (commit uint64) {
	if inst := g.instance(); inst != nil {
		commit = inst.raft.CommitIndex()
	}
	for _, gs := range g.peerReplicas() {
		commit = max(commit, gs.Commit)
	}
	return commit
}

// isLagging reports whether this replica, whose log ends at last, lacks entries that were committed maxVoterLag ago. The other
// members then do not count on it (G18). Lag does not affect CaughtUp, and so readiness, because the node can still serve clients.
func (g *Group) isLagging(last uint64) bool {
	return last < g.catchUp.committed.minIndex(time.Now(), g.knownCommit())
}

func (n *Node) isCrashing() bool { return time.Now().Before(n.cfg.CrashingUntil) }

// LateVoters lists, by group ID, the nodes whose replicas lag without reporting it.
type LateVoters map[uint32][]string

// AwaitVoters waits until each live voter either has all that is committed now, or no longer reports that it has caught up.
// Without the wait, a slow voter would look healthy for maxVoterLag after a burst of publishes. A node of an earlier release never
// reports its lag, so the wait ends after 3.5 seconds at most, and returns the voters that have done neither.
func (n *Node) AwaitVoters(ctx context.Context) LateVoters {
	ctx, cancel := context.WithTimeout(ctx, maxVoterLag+5*reportInterval)
	defer cancel()
	commits := map[*Group]uint64{}
	for _, g := range n.allGroups() {
		commits[g] = g.knownCommit()
	}
	n.peers.PollAll()
	late := LateVoters{}
	n.peers.Await(ctx, func() bool {
		clear(late)
		for g, commit := range commits {
			for _, r := range g.Survey() {
				if r.Voter && r.Live && r.CaughtUp && max(r.LastIndex, r.Applied) < commit {
					late[g.id] = append(late[g.id], r.Node)
				}
			}
			if late[g.id] == nil {
				delete(commits, g)
			}
		}
		return len(late) == 0
	})
	return late
}

// isKnownVoter reports whether this replica is a committed voter, and every live voter knows that.
//
// The entry that promotes this replica to a voter can commit before it reaches every voter. A voter that lacks the entry neither
// asks this replica for a vote nor votes for it. That matters when this replica replaces another: the old replica is removed
// first (membership.GroupView.NextStep), so the group has one vote too few until every voter has the entry.
func (g *Group) isKnownVoter() bool {
	self := g.Replica()
	_, _, committed := g.fsm.current()
	usesPlacement := g.node.roster.current().Placement != nil
	for _, gs := range g.peerReplicas() {
		if usesPlacement && !gs.CaughtUp {
			// If shards are stored on only some of the members (Roster.Placement), do not wait for a peer that is behind. The
			// peer may lack disk space, and waiting could block the replica moves that would free some. The peer's own node
			// reports that it is not ready.
			continue
		}
		if committed.hasVoter(gs.Replica) && len(gs.Voters) > 0 && !slices.Contains(gs.Voters, self) {
			return false
		}
	}
	return committed.hasVoter(self)
}
