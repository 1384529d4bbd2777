package raft

import (
	"cmp"
	"maps"
	"slices"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/stall"
	"github.com/posthouse/posthouse/storage"
)

// The balancer spreads leaders over the nodes. Each group prefers the voter at index (group ID mod voters), in name
// order. The groups of an unavailable voter go to the nodes that lead the fewest, so the counts differ by at most one.
//
// Only the leader acts, and only after the preferred replica has been live, caught up and below its disk limit for
// BalanceStable. A stalled or stranded leader (see package stall) hands over without that wait, and such a node is
// never chosen. The same holds for a leader with a full disk. A drained or leaving node hands over at once too, and is
// chosen only if no other voter can lead. RosterChange.Rebalance suspends the waits and penalties for rebalanceChecks.
// A leader that is sending a snapshot waits until the follower has caught up, unless it has to hand over.

// rebalanceChecks is the number of checks for which a request to rebalance lasts.
const rebalanceChecks = 10

// preferredLeader returns the eligible voter that should lead a group, or false if there is none. groups holds the
// sorted IDs of all groups. It sorts voters.
func preferredLeader(group uint32, groups []uint32, voters []string, eligible map[string]bool) (string, bool) {
	slices.Sort(voters)
	others := slices.DeleteFunc(slices.Clone(voters), func(v string) bool { return !eligible[v] })
	if len(others) == 0 {
		return "", false
	}
	home := func(id uint32) string { return voters[id%uint32(len(voters))] }
	if eligible[home(group)] {
		return home(group), true
	}
	// Every leader must reach the same assignment without coordination. So count the groups at their homes, and replay
	// the choices of the displaced groups with lower IDs.
	leads := map[string]int{}
	for _, id := range groups {
		leads[home(id)]++
	}
	idlest := func() string {
		return slices.MinFunc(others, func(a, b string) int { return cmp.Compare(leads[a], leads[b]) })
	}
	for _, id := range groups {
		if id < group && !eligible[home(id)] {
			leads[idlest()]++
		}
	}
	return idlest(), true
}

// preferUndrained returns the nodes that are neither drained nor leaving, or all of them if there is no such node.
func preferUndrained(r Roster, nodes []string) []string {
	if !slices.ContainsFunc(nodes, func(node string) bool { return membership.ShouldLead(r, node) }) {
		return nodes
	}
	return slices.DeleteFunc(slices.Clone(nodes), func(node string) bool { return !membership.ShouldLead(r, node) })
}

// PreferredLeader returns the node that the balancer moves the leadership to, or "" if no voter is eligible. It ignores
// stalls and their penalties. It does not block.
func (g *Group) PreferredLeader() string {
	var voters, fit []string
	for _, r := range g.Reports() {
		if !r.Voter {
			continue
		}
		voters = append(voters, r.Node)
		if r.Live && !r.Damaged && r.DiskLevel < storage.SpaceFull {
			fit = append(fit, r.Node)
		}
	}
	eligible := map[string]bool{}
	for _, node := range preferUndrained(g.node.roster.current(), fit) {
		eligible[node] = true
	}
	node, _ := preferredLeader(g.id, g.node.groupIDs(), voters, eligible)
	return node
}

// balancer is the balancing state of one group. The group calls check every BalanceInterval.
type balancer struct {
	group *Group
	since map[string]time.Time // when each node became eligible to lead
	tried time.Time            // the last transfer attempt

	rebalanced uint64 // the latest Roster.Rebalanced seen
	urgent     int    // checks left of that request
}

func newBalancer(g *Group) *balancer {
	return &balancer{group: g, rebalanced: g.node.roster.current().Rebalanced}
}

// check transfers leadership if this replica leads and the preferred one is ready.
func (b *balancer) check() {
	g := b.group
	self := b.group.node.Name()
	roster := g.node.roster.current()
	b.urgent = max(b.urgent-1, 0)
	if roster.Rebalanced != b.rebalanced {
		b.rebalanced = roster.Rebalanced
		b.urgent = rebalanceChecks
	}
	inst := g.instance()
	if inst == nil || inst.raft.State() != hraft.Leader || g.isDamaged() { // a witness hands over by itself
		b.since = nil
		return
	}
	stalls := g.stallReports()
	voters, fit := b.survey(inst, stalls)
	if inst.replaceStalledLeader(stalls, voters, fit) || !g.Leadership().Leader {
		// The leader has tried to hand over, or has no epoch. The candidates must prove to be stable again.
		b.since = nil
		return
	}
	eligible := map[string]bool{}
	for _, node := range preferUndrained(roster, slices.Collect(maps.Keys(b.since))) {
		eligible[node] = true // including nodes that are not stable yet, to avoid a detour through a third node
	}
	stable := g.cfg.BalanceStable
	// survey leaves this leader out of since if it is stranded, or if its disk is full and another voter is fit.
	_, serves := b.since[self]
	if !eligible[self] || b.urgent > 0 {
		// This node should not lead, or the operator has asked to rebalance. Neither waits for a stable successor.
		stable = 0
	} else if g.lastHandover().Within(stall.HandoverInterval) || !membership.ShouldLead(roster, self) {
		// Leave a group alone after a handover. And a drained node is eligible only if all candidates are drained, so
		// there is no point in moving.
		return
	} else if g.sender.Sending() {
		return // the next leader would have to send the snapshot from the beginning
	}
	to, ok := preferredLeader(g.id, g.node.groupIDs(), voters, eligible)
	if !ok || to == self || time.Since(b.since[to]) < stable || time.Since(b.tried) < stable {
		return
	}
	b.tried = time.Now()
	if serves {
		const message = "moving leaders to their preferred nodes"
		if _, ok := g.node.logLimiter.Allow(message, b.tried); ok {
			g.node.logger.Info(message)
		}
		g.logger.Debug("transferring leadership", "to", to)
	} else {
		reason := "the routers of most members are not connected to this node"
		if g.node.space().Level == storage.SpaceFull {
			reason = "the disk is full"
		}
		g.logger.Warn("transferring leadership: "+reason, "to", to)
	}
	if err := g.TransferLeadership(g.ctx, to); err != nil && g.ctx.Err() == nil {
		g.logger.Warn("leadership transfer failed", "to", to, "error", err)
	}
}

// survey returns the voters, and those that are fit to lead: not stranded and, unless they lead already, live, intact,
// caught up and with free disk space. It also updates since, which leaves out followers that have more stalls or lost members
// than this leader or that stalled recently, and this leader if its disk is full and another voter is fit.
func (b *balancer) survey(inst *instance, stalls stall.Reports) (voters, fit []string) {
	minIndex := inst.caughtUpIndex()
	lost := b.group.reach().Lost
	reports := slices.DeleteFunc(b.group.Reports(), func(r Report) bool { return !r.Voter })
	for _, r := range reports {
		voters = append(voters, r.Node)
	}
	// A node's score is the number of voters that have a stall with it, so lower is better.
	own := stalls.Score(b.group.node.Name(), voters, stall.Suspected)
	last := b.group.lastHandover()
	since := map[string]time.Time{}
	for _, r := range reports {
		eligible := r.Self || (r.canTakeOver() && r.LastIndex >= minIndex && r.DiskLevel < storage.SpaceFull)
		// A stranded node has no router connection to a quorum of the voters.
		if !eligible || stalls.Stranded(r.Node, voters) {
			continue
		}
		fit = append(fit, r.Node)
		ack, answers := inst.trans.RecentAck(r.Replica)
		worse := stalls.Score(r.Node, voters, stall.Suspected) > own || (answers && ack.Reach.Lost > lost)
		// The penalty applies to the node that last handed this group over because it had stalled as the leader.
		penalized := b.urgent == 0 && last.Penalizes(r.Node)
		if r.Self || (!worse && !penalized) {
			since[r.Node] = cmp.Or(b.since[r.Node], time.Now())
		}
	}
	if b.group.node.space().Level == storage.SpaceFull && len(fit) > 1 {
		delete(since, b.group.node.Name())
	}
	b.since = since
	return voters, fit
}
