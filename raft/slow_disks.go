package raft

// Timeouts exist to replace a replica that is slower than the others. If a quorum's disks are slow, no replacement would do
// better, and each election only adds syncs. So the nodes report how long their syncs take, and every timeout that spans a sync
// is extended by an allowance: the time of syncsPerStep syncs, rounded down to a multiple of the heartbeat timeout (600 ms by
// default). The allowance is based on the slowest disk that the group needs for a quorum:
//
//	syncs at a, b, c       deciding sync time   allowance
//	1 ms, 1 ms, hung       1 ms                 0
//	1 ms, 2 s, 3 s         2 s                  15.6 s
//	1 ms, 2 s, down        2 s                  15.6 s
//
// The heartbeat timeout and the leader's lease get no allowance, because heartbeats do not wait for syncs; see Transport.submit.
// So a dead leader is detected as quickly as on fast disks, and safety does not depend on the allowance.

import (
	"maps"
	"slices"
	"time"
)

// syncsPerStep is the number of consecutive syncs that a timeout must allow for. An election takes four: the candidate's term and
// vote, and then a voter's term and vote. An append that starts a segment also takes four. The number is doubled because each
// sync can wait for a sync of another group.
const syncsPerStep = 8

// maxSyncTime caps the sync time from which the allowance is computed. A process that was paused during a sync can report an
// arbitrarily long time. Timers started from that report would run far too long, even after the disk looks normal again.
const maxSyncTime = 5 * time.Second

// allowanceFor returns the allowance for syncs that take the given time. The result is 0 if syncsPerStep syncs take less than a
// heartbeat timeout, which by default means less than 75 ms each.
func (c *Config) allowanceFor(sync time.Duration) time.Duration {
	return (syncsPerStep * min(sync, maxSyncTime)).Truncate(c.HeartbeatTimeout)
}

// syncTime returns how long this node's syncs take. A sync that is still running counts too, so that the peers learn of a slow
// sync before their timeouts expire.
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
		// Skip the reports while all disks are fast, because building them on every watchdog tick would cost an idle node too
		// much.
		if anySlow {
			allowance = quorumAllowance(g.reportsOrSurvey(), byNode, n.Name())
		}
		g.watchdog.allowance.Store(int64(allowance))
	}
}

// quorumAllowance picks the quorum of live voters with the fastest disks, and returns the allowance of the slowest among them. If
// too few voters are live for a quorum, it uses the slowest live voter. A voter that is receiving a snapshot cannot acknowledge
// entries, and does not count as live.
func quorumAllowance(reports []Report, byNode map[string]time.Duration, self string) time.Duration {
	voters := slices.DeleteFunc(reports, func(r Report) bool { return !r.Voter })
	var live []time.Duration
	for _, r := range voters {
		if r.Live && r.Transfer.Received == 0 {
			live = append(live, byNode[r.Node])
		}
	}
	if len(live) == 0 {
		return byNode[self] // this replica knows no voters yet
	}
	slices.Sort(live)
	return live[min(len(voters)/2, len(live)-1)]
}

// DiskAllowance returns the time to add to a timeout that spans syncs, which is 0 while a quorum's disks are fast. It does not
// block.
func (g *Group) DiskAllowance() time.Duration { return time.Duration(g.watchdog.allowance.Load()) }

// stallLimit returns how long a log write or Apply may take before the watchdog disconnects the replica.
func (g *Group) stallLimit() time.Duration { return g.cfg.StallLimit + g.DiskAllowance() }
