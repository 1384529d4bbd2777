package raft

import (
	"cmp"
	"maps"
	"slices"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/placement"
	"github.com/posthouse/posthouse/storage"
)

// The balancer spreads leaders over the nodes. Each group has a home: its node in Roster.Leaders, or else
// placement.DefaultLeader. The groups of an unavailable home go to the voters that lead the fewest. So if all groups have
// the same voters, the counts differ by at most one.
//
// Only the leader acts, and only after the preferred replica has been live, caught up and below its disk limit for
// BalanceStable. A stalled or stranded leader (see membership/stall.go) hands over without that wait, and such a node is
// never chosen. The same holds for a leader with a full disk. A drained or leaving node, or a replica that differs, hands
// over at once too, and is chosen only if no other voter can lead.
// RosterChange.Rebalance suspends the waits and penalties for rebalanceChecks.
// A leader that is sending a snapshot waits until the follower has caught up, unless it has to hand over.

// rebalanceChecks is the number of checks for which a request to rebalance lasts.
const rebalanceChecks = 10

// preferredLeader returns the eligible voter that should lead a group, or false if there is none. groups holds the
// sorted IDs of all groups. It sorts voters.
func preferredLeader(r Roster, group uint32, groups []uint32, voters []string, eligible map[string]bool) (string, bool) {
	slices.Sort(voters)
	if !slices.ContainsFunc(voters, func(v string) bool { return eligible[v] }) {
		return "", false
	}
	assignedLeader := func(id uint32) string { return cmp.Or(r.Leaders[id], placement.DefaultLeader(id, voters)) }
	if eligible[assignedLeader(group)] {
		return assignedLeader(group), true
	}
	// Every leader must reach the same assignment without coordination. So count the groups at their homes, and replay
	// the choices of the displaced groups with lower IDs.
	leads := map[string]int{}
	for _, id := range groups {
		leads[assignedLeader(id)]++
	}
	// This leader knows only about its own voters, and assumes that the other nodes are available.
	isUnavailable := func(node string) bool { return slices.Contains(voters, node) && !eligible[node] }
	leastLoaded := func(nodes []string) string {
		nodes = slices.DeleteFunc(slices.Clone(nodes), isUnavailable)
		return slices.MinFunc(nodes, func(a, b string) int { return cmp.Compare(leads[a], leads[b]) })
	}
	for _, id := range groups {
		nodes := voters
		if membership.Placed(r, id) {
			nodes = r.Placement[id]
		}
		canMove := slices.ContainsFunc(nodes, func(node string) bool { return !isUnavailable(node) })
		if id < group && isUnavailable(assignedLeader(id)) && canMove {
			leads[leastLoaded(nodes)]++
		}
	}
	return leastLoaded(voters), true
}

// shouldLead reports whether a node may lead the group although other voters could.
func (g *Group) shouldLead(node string) bool {
	differs := slices.ContainsFunc(g.reportsOrSurvey(), func(r Report) bool { return r.Node == node && r.Comparison.Differs })
	return membership.ShouldLead(g.node.roster.current(), g.id, node) && !differs
}

// preferredNodes returns the nodes that should lead the group, or all of them if there is no such node.
func (g *Group) preferredNodes(nodes []string) []string {
	preferred := slices.DeleteFunc(slices.Clone(nodes), func(node string) bool { return !g.shouldLead(node) })
	if len(preferred) == 0 {
		return nodes
	}
	return preferred
}

// PreferredLeader returns the node that the balancer moves the leadership to, or "" if no voter is eligible. It ignores
// stalls and their penalties. It does not block.
func (g *Group) PreferredLeader() string {
	var voters, fit []string
	for _, r := range g.reportsOrSurvey() {
		if !r.Voter {
			continue
		}
		voters = append(voters, r.Node)
		if r.Live && !r.Damaged && r.DiskLevel < storage.SpaceFull {
			fit = append(fit, r.Node)
		}
	}
	eligible := map[string]bool{}
	for _, node := range g.preferredNodes(fit) {
		eligible[node] = true
	}
	node, _ := preferredLeader(g.node.roster.current(), g.id, g.node.groupIDs(), voters, eligible)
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
	voters, fit := b.findFitVoters(inst, stalls)
	if inst.replaceStalledLeader(stalls, voters, fit) || !g.Leadership().Leader {
		// The leader has tried to hand over, or has no epoch. The candidates must prove to be stable again.
		b.since = nil
		return
	}
	eligible := map[string]bool{}
	for _, node := range g.preferredNodes(slices.Collect(maps.Keys(b.since))) {
		eligible[node] = true // including nodes that are not stable yet, to avoid a detour through a third node
	}
	stable := g.cfg.BalanceStable
	// survey leaves this leader out of since if it is stranded, or if its disk is full and another voter is fit.
	_, serves := b.since[self]
	if home := roster.Leaders[g.id]; eligible[self] && home != "" && !slices.Contains(voters, home) {
		return // the group's home has yet to get its replica, so any transfer would be a detour
	}
	if eligible[self] && g.sender.Sending() {
		if b.urgent > 0 {
			b.urgent = rebalanceChecks // the operator's request takes effect after the copy
		}
		return // the next leader would only return the leadership; see snapshot_source.go
	}
	if !eligible[self] || b.urgent > 0 {
		// This node should not lead, or the operator has asked to rebalance. Neither waits for a stable successor.
		stable = 0
	} else if g.status.lastHandover().Within(membership.HandoverInterval) || !g.shouldLead(self) {
		// Leave a group alone after a handover. And a node that should not lead is eligible only if no candidate
		// should, so there is no point in moving.
		return
	}
	to, ok := preferredLeader(roster, g.id, g.node.groupIDs(), voters, eligible)
	if !ok || to == self || time.Since(b.since[to]) < stable || time.Since(b.tried) < stable {
		return
	}
	if s := g.node.peers.Get(to).Last; stable > 0 && s != nil && s.SyncTime > g.cfg.StallLimit/2 {
		// If only that disk is slow, it would slow the group. If all are, an election is a long outage.
		return
	}
	b.tried = time.Now()
	if serves {
		const message = "moving leaders to their preferred nodes"
		if _, ok := g.node.logLimiter.allow(message, b.tried); ok {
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

// findFitVoters returns the voters, and those that are fit to lead: not stranded and, unless they lead already, live, intact,
// caught up and with free disk space. It also updates since, which leaves out followers that have more stalls or lost members
// than this leader or that stalled recently, and this leader if its disk is full and another voter is fit.
func (b *balancer) findFitVoters(inst *instance, stalls membership.StallReports) (voters, fit []string) {
	minIndex := inst.caughtUpIndex()
	lost := b.group.reach().Lost
	reports := slices.DeleteFunc(b.group.Reports(), func(r Report) bool { return !r.Voter })
	for _, r := range reports {
		voters = append(voters, r.Node)
	}
	// A node's score is the number of senders that have a stall with it, so lower is better.
	senders := b.group.senders(voters)
	own := stalls.Score(b.group.node.Name(), senders, membership.Suspected)
	last := b.group.status.lastHandover()
	since := map[string]time.Time{}
	for _, r := range reports {
		eligible := r.Self || (r.canTakeOver() && r.LastIndex >= minIndex && r.DiskLevel < storage.SpaceFull)
		// A stranded node has no router connection to a quorum of the voters.
		if !eligible || stalls.Isolated(r.Node, voters) {
			continue
		}
		fit = append(fit, r.Node)
		ack, answers := inst.trans.RecentAck(r.Replica)
		worse := stalls.Score(r.Node, senders, membership.Suspected) > own || (answers && ack.Reach.Lost > lost)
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
