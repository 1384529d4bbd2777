package raft

// A timeout should replace a replica that is slower than the others. If a quorum's disks are slow, no replacement would do
// better, and each election only adds syncs. So the nodes report how long their syncs take, and every timeout that spans a
// sync is extended by an allowance. It follows the slowest disk that the group cannot do without:
//
//	syncs at a, b, c       allowance for syncs of
//	1 ms, 1 ms, hung       1 ms, which is none
//	1 ms, 2 s, 3 s         2 s
//	1 ms, 2 s, down        2 s
//
// The heartbeat timeout and the leader's lease get no allowance, because heartbeats do not wait for syncs; see
// Transport.submit. So a dead leader is noticed as soon as on fast disks, and safety does not depend on the allowance.

import (
	"maps"
	"slices"
	"time"
)

// syncsPerStep is the number of syncs in a row that a timeout must allow for. An election takes four: the candidate's term
// and vote, and then a voter's. Each can wait for one of another group. An append that starts a segment takes four too.
const syncsPerStep = 8

// maxSyncTime bounds the allowance. A timer keeps the allowance that it began with, and a paused process can measure any time.
const maxSyncTime = 5 * time.Second

// allowanceFor returns the allowance for syncs that take the given time. It is 0 if a step fits in a heartbeat timeout.
func (c *Config) allowanceFor(sync time.Duration) time.Duration {
	return (syncsPerStep * min(sync, maxSyncTime)).Truncate(c.HeartbeatTimeout)
}

// syncTime returns how long this node's syncs take. A running one counts, so that the peers learn of it before their
// timeouts end.
func (n *Node) syncTime() time.Duration {
	completed, running := n.cfg.Store.SyncTimes()
	return max(completed, running)
}

// updateAllowances sets the allowance of each group from the latest reports.
func (n *Node) updateAllowances() {
	byNode := map[string]time.Duration{n.Name(): n.cfg.allowanceFor(n.syncTime())}
	for _, p := range n.peers.Live() {
		byNode[p.Name] = n.cfg.allowanceFor(p.Last.SyncTime)
	}
	anySlow := slices.Max(slices.Collect(maps.Values(byNode))) > 0
	for _, g := range n.allGroups() {
		var allowance time.Duration
		if anySlow { // the reports are too much work for an idle node
			allowance = quorumAllowance(g.reportsOrSurvey(), byNode, n.Name())
		}
		g.watchdog.allowance.Store(int64(allowance))
	}
}

// quorumAllowance returns the highest allowance in the fastest quorum of the live voters, or among all of them if they are
// no quorum. A voter that is receiving a snapshot cannot acknowledge entries, and does not count as live.
func quorumAllowance(reports []Report, byNode map[string]time.Duration, self string) time.Duration {
	voters := slices.DeleteFunc(reports, func(r Report) bool { return !r.Voter })
	var live []time.Duration
	for _, r := range voters {
		if r.Live && r.Transfer.Received == 0 {
			live = append(live, byNode[r.Node])
		}
	}
	if len(live) == 0 {
		return byNode[self] // the replica has no configuration yet
	}
	slices.Sort(live)
	return live[min(len(voters)/2, len(live)-1)]
}

// DiskAllowance returns the time to add to a timeout that spans syncs. It is 0 while a quorum's disks are fast. It does
// not block.
func (g *Group) DiskAllowance() time.Duration { return time.Duration(g.watchdog.allowance.Load()) }

// stallLimit returns how long a log write or Apply may take before the watchdog disconnects the replica.
func (g *Group) stallLimit() time.Duration { return g.cfg.StallLimit + g.DiskAllowance() }
