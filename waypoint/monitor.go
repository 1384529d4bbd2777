package waypoint

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/storeclient"
)

// sampleInterval is how often the monitor measures progress.
const sampleInterval = 500 * time.Millisecond

// monitor detects a node that is alive but no longer gets work done. It measures progress on the data path, and reports stalls to
// the watchdog (raft/stall.go), which decides whether a leader must transfer its leadership. The monitor watches three things,
// and progress in one never cancels a stall in another:
//
//   - The requests that this node's store client has sent to each leader.
//   - The traffic between this node and each member. This reveals a stuck network path or router when there are no requests to
//     watch: a consumer that waits for deliveries sends none, and a node that leads no group receives none.
//   - The steps (loop iterations, commands and reads) that this node's leaders are executing. Only this node can see a stuck
//     read, because to a remote consumer it looks like an empty backlog.
//
// The measured length of a stall grows by at most one sampleInterval per sample, so that a pause of the whole process does not
// count. For example, a pause of 20 s adds only 500 ms, whereas a real stall reaches raft.StallTimeout (5 s) after ten samples.
type monitor struct {
	raft   *raft.Node
	hub    *rpc.Hub
	client *storeclient.Client
	log    *slog.Logger
	groups []*groupMonitor      // meta first
	paths  map[string]pathState // the state of the traffic with each member

	network Network
	// routerGrace is how much longer each member's router counts as reachable if its direct connection stops working.
	routerGrace map[string]time.Duration
}

type pathState struct {
	silent   time.Duration // time without progress
	recovery time.Duration // recovery is how much longer the path is reported as having recently stalled.
}

// groupMonitor is the monitor's state for one group.
type groupMonitor struct {
	group *raft.Group
	// busy returns the age of the local leader's oldest unfinished step: a loop iteration, a command or a read.
	busy func() time.Duration

	step time.Duration // the previous result of busy, not counting pauses of the process
	term uint64
	// waited is how long the store client has waited for each leader without progress. Earlier leaders stay in the map: if this
	// node stalls at every leader, the watchdog blames this node instead of changing the leader again.
	waited map[string]time.Duration
}

// startMonitor starts the monitor of a node that has replicas. stop ends the monitor and waits for its goroutine.
func (w *Waypoint) startMonitor() (stop func()) {
	m := &monitor{raft: w.cfg.Raft, hub: w.hub, client: w.client, network: w.cfg.Network, log: w.cfg.Logger.With("part", "monitor")}
	m.groups = append(m.groups, &groupMonitor{group: w.meta.group, busy: w.meta.leader.Busy})
	for _, s := range w.shards {
		m.groups = append(m.groups, &groupMonitor{group: s.group, busy: s.leader.Busy})
	}
	quorum := quorumWatch{log: m.log, delay: quorumLogDelay / time.Duration(max(w.cfg.TimeScale, 1))}
	cluster := clusterLog{log: m.log, leaders: map[uint32]groupLeader{}, leaderGap: m.leaderGap}
	return runUntilStopped(func(ctx context.Context) {
		tick.Every(ctx, sampleInterval, func() {
			m.raft.ReportStalls(append(m.samplePaths(), m.sampleGroups()...))
			m.raft.ReportRouters(m.sampleRouters())
			quorum.sample(w.QuorumProblem())
			// A node outside the cluster has no useful view to log, and quorumWatch already logs the reason.
			if w.JoinProblem() == "" && w.removalProblem() == "" {
				var c admin.Cluster
				w.DescribeCluster(&c)
				cluster.sample(c)
			}
		})
	})
}

func (m *monitor) leaderGap(group uint32) time.Duration {
	i := slices.IndexFunc(m.groups, func(g *groupMonitor) bool { return g.group.ID() == group })
	return m.groups[i].group.LeaderGap()
}

func (m *monitor) samplePaths() (stalls []raft.Stall) {
	paths := map[string]pathState{}
	for _, member := range m.groups[0].group.Members() {
		p, probed := m.paths[member.Node]
		progress, route := m.hub.Probe(member.Node)
		p.silent += sampleInterval
		if progress || !probed {
			p.silent = 0
		}
		p.recovery = max(p.recovery-sampleInterval, 0)
		if p.silent >= raft.StallTimeout/2 {
			p.recovery = raft.StallTimeout
		}
		paths[member.Node] = p
		if p != (pathState{}) || !route {
			stalls = append(stalls, raft.Stall{
				Node: member.Node, Group: raft.AllGroups, For: p.silent, NoRoute: !route, Recovered: p.recovery > 0,
			})
		}
	}
	m.paths = paths
	return stalls
}

// sampleRouters returns the members to whose routers this node has had a working, direct connection within raft.StallTimeout. A
// route through a third member does not count, because the route would fail together with that member.
func (m *monitor) sampleRouters() (reached []string) {
	roster, _ := m.raft.Roster()
	grace := map[string]time.Duration{}
	for _, p := range roster.Nodes {
		grace[p.Name] = m.routerGrace[p.Name] - sampleInterval
		if m.network.Direct(p.Name) {
			// If the connection is open but silent, the time of silence counts against the grace period.
			grace[p.Name] = raft.StallTimeout - m.paths[p.Name].silent
		}
		if grace[p.Name] > 0 {
			reached = append(reached, p.Name)
		}
	}
	m.routerGrace = grace
	return reached
}

func (m *monitor) sampleGroups() (stalls []raft.Stall) {
	waiting := m.client.Waiting()
	for _, g := range m.groups {
		id, before := g.group.ID(), g.step
		if g.step = min(g.busy(), before+sampleInterval); g.step >= sampleInterval {
			stalls = append(stalls, raft.Stall{Node: m.raft.Name(), Group: id, For: g.step})
		}
		if before < raft.StallTimeout && g.step >= raft.StallTimeout {
			m.log.Warn("the leader's loop, a commit or a read is stuck on this node", "group", id, "for", g.step)
		}
		// Use KnownLeader, which also works for a shard that this member does not store. This member's clients depend on that
		// shard's leader too.
		leader, term := g.group.KnownLeader()
		g.sampleWait(leader, term, slices.Contains(waiting, id))
		for node, d := range g.waited {
			stalls = append(stalls, raft.Stall{Node: node, Group: id, For: d})
		}
	}
	return stalls
}

// sampleWait charges one sampleInterval to the current leader if the store client is waiting. Time without a leader is not
// charged to any node.
func (g *groupMonitor) sampleWait(leader string, term uint64, waiting bool) {
	if !waiting || g.waited == nil {
		g.waited = map[string]time.Duration{}
	}
	if term != g.term {
		g.term = term
		maps.DeleteFunc(g.waited, func(node string, d time.Duration) bool {
			return d < raft.StallTimeout || node == leader
		})
	}
	if waiting && leader != "" {
		g.waited[leader] += sampleInterval
	}
}

// Stall describes a group that this node cannot serve because work is making no progress.
type Stall struct {
	Group  uint32
	Reason string
}

// Stalls returns the current stalls, for health checks. It does not block.
func (w *Waypoint) Stalls() (stalls []Stall) {
	for _, g := range w.raftGroups() {
		if reason := g.Stalled(); reason != "" {
			stalls = append(stalls, Stall{g.ID(), reason})
		}
	}
	return stalls
}
