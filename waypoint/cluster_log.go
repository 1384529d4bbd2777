package waypoint

import (
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A change of the leaders or of the cluster's health is logged once the new state has been stable for logSettleTime, so that all
// elections of one failover appear in one log line. A state that keeps changing is logged every logMaxDelay.
const (
	logSettleTime = 1500 * time.Millisecond
	logMaxDelay   = 10 * time.Second
)

// clusterLog logs changes of the leaders and of the cluster's health. One log line covers all groups.
type clusterLog struct {
	log *slog.Logger
	// leaderGap returns how long this node had no leader of the group before the current leader.
	leaderGap func(group uint32) time.Duration

	leaders     map[uint32]groupLeader // by group ID, as last logged
	leaderState debouncer
	healthState debouncer
	degradedFor time.Duration
}

type groupLeader struct {
	node string
	term uint64
}

// sample records this member's view of the cluster. The monitor calls sample once per sampleInterval.
func (l *clusterLog) sample(c admin.Cluster) {
	l.sampleLeaders(c.Groups)
	l.sampleHealth(c)
}

func (l *clusterLog) sampleLeaders(groups []admin.Group) {
	current := map[uint32]groupLeader{}
	for _, g := range groups {
		if g.Leader != "" {
			current[g.ID] = groupLeader{g.Leader, g.Term}
		}
	}
	if !l.leaderState.due(fmt.Sprint(current)) {
		return
	}
	won, previous := map[string][]uint32{}, map[string]bool{}
	var gap time.Duration
	for _, id := range slices.Sorted(maps.Keys(current)) {
		if now, before := current[id], l.leaders[id]; now != before {
			won[now.node] = append(won[now.node], id)
			if before.node != "" {
				previous[before.node] = true
			}
			gap, l.leaders[id] = max(gap, l.leaderGap(id)), now
		}
	}
	var leaders []string
	for _, node := range slices.Sorted(maps.Keys(won)) {
		leaders = append(leaders, node+": "+groupNames(won[node]))
	}
	switch {
	case len(previous) > 0:
		l.log.Info("leaders have changed", "leaders", strings.Join(leaders, "; "),
			"previous", strings.Join(slices.Sorted(maps.Keys(previous)), ","), "leaderless-for", gap.Round(time.Millisecond))
	case len(leaders) > 0:
		l.log.Info("leaders are known", "leaders", strings.Join(leaders, "; "))
	}
}

func (l *clusterLog) sampleHealth(c admin.Cluster) {
	var nodes []string
	for _, m := range c.Nodes {
		if m.State != admin.MemberVoter && m.State != admin.MemberDrained {
			nodes = append(nodes, m.Name+": "+string(m.State))
		}
	}
	var leaderless []uint32
	for _, g := range c.Groups {
		if g.Leader == "" {
			leaderless = append(leaderless, g.ID)
		}
	}
	var attrs []any
	if len(nodes) > 0 {
		attrs = append(attrs, "nodes", strings.Join(nodes, "; "))
	}
	if len(leaderless) > 0 {
		attrs = append(attrs, "leaderless", groupNames(leaderless))
	}
	if i := slices.IndexFunc(c.Conditions, func(x admin.Condition) bool { return x.Kind == admin.LinkBroken }); i >= 0 {
		attrs = append(attrs, "link", c.Conditions[i].Message)
	}
	attrs = append(attrs, "failures-tolerated", c.FailuresTolerated)
	noQuorum, reported := slices.ContainsFunc(c.Groups, lacksQuorum), l.degradedFor > 0
	if reported && c.Degraded {
		l.degradedFor += sampleInterval
	}
	if !l.healthState.due(fmt.Sprint(noQuorum, attrs)) {
		return
	}
	if !c.Degraded {
		if reported {
			attrs = append(attrs, "degraded-for", l.degradedFor)
		}
		l.log.Info("cluster is healthy: all members are up and have caught up", attrs...)
		l.degradedFor = 0
		return
	}
	l.degradedFor = max(l.degradedFor, logSettleTime)
	othersServe := c.Replicas != 0 && !lacksQuorum(c.Groups[MetaGroup])
	switch {
	case noQuorum && othersServe:
		l.log.Warn("some shards have no quorum", attrs...)
	case noQuorum:
		l.log.Warn("cluster has no quorum", attrs...)
	default:
		l.log.Warn("cluster is degraded", attrs...)
	}
}

// groupNames formats sorted group IDs, for example as "meta, shards 2,5".
func groupNames(ids []uint32) string {
	switch {
	case len(ids) == 1:
		return rpc.GroupName(ids[0])
	case ids[0] == rpc.MetaGroup:
		return "meta, " + groupNames(ids[1:])
	}
	return "shards " + strings.ReplaceAll(strings.Trim(fmt.Sprint(ids), "[]"), " ", ",")
}

// debouncer decides when to log a state that is sampled once per sampleInterval.
type debouncer struct {
	logged, last string
	// stable is the time since the state last changed. pending is how long the state has differed from the last logged state.
	stable, pending time.Duration
}

// due records a sample of the state, and reports whether the state should be logged now.
func (d *debouncer) due(state string) bool {
	if d.stable += sampleInterval; state != d.last {
		d.last = state
		d.stable = 0
	}
	if state == d.logged {
		d.pending = 0
		return false
	}
	if d.pending += sampleInterval; d.stable < logSettleTime && d.pending < logMaxDelay {
		return false
	}
	d.logged = state
	d.pending = 0
	return true
}
