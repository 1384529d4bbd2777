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

// The balancer spreads the leaders of the Raft groups over the nodes. Each group has an assigned leader: the node that the
// replicated member list names (Roster.Leaders), or else placement.DefaultLeader. If that node is unavailable, the group goes to
// the voter that leads the fewest groups. So if all groups have the same voters, the numbers of groups that the nodes lead differ
// by at most one. For example, nodes a, b and c each lead two of six groups. If c fails, group 2 goes to a, and group 5 goes to
// b.
//
// Only the current leader transfers leadership, and normally only after the preferred replica has been stable (live, caught up
// and below its disk limit) for BalanceStable. The exceptions are:
//   - A leader hands over without that wait if it is stalled (work that other nodes send to it makes no progress), is isolated
//     (has no router connection to a quorum of the voters), or has a full disk. Such a node is never chosen.
//   - A drained or leaving node, or a replica whose state differs from the other replicas' (see compare.go), also hands over at
//     once. Such a node is chosen only if no other voter can lead.
//   - An operator's request to rebalance (RosterChange.Rebalance) suspends the waits for rebalanceChecks checks. During these
//     checks the balancer may even choose a node that recently stalled as leader, which it otherwise avoids for a penalty period.
//   - A leader that is sending a snapshot waits until the follower has caught up, unless the leader must hand over.

// rebalanceChecks is the number of calls of balancer.check for which a request to rebalance lasts.
const rebalanceChecks = 10

// preferredLeader returns the eligible voter that should lead a group, or false if no voter is eligible. groups holds the sorted
// IDs of all groups. preferredLeader sorts voters in place.
func preferredLeader(r Roster, group uint32, groups []uint32, voters []string, eligible map[string]bool) (string, bool) {
	slices.Sort(voters)
	if !slices.ContainsFunc(voters, func(v string) bool { return eligible[v] }) {
		return "", false
	}
	assignedLeader := func(id uint32) string { return cmp.Or(r.Leaders[id], placement.DefaultLeader(id, voters)) }
	if eligible[assignedLeader(group)] {
		return assignedLeader(group), true
	}
	// The assigned leader is unavailable, so substitute the voter that leads the fewest groups. Other groups may be choosing a
	// substitute too, and must not all pick the same node. So each leader first works out what the groups with lower IDs will
	// pick, and counts those picks.
	leads := map[string]int{}
	for _, id := range groups {
		leads[assignedLeader(id)]++
	}
	// This leader knows the state of only this group's voters, and assumes that all other nodes are available.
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

// shouldLead reports whether node is a normal candidate to lead the group, rather than a last resort. It is false, for example,
// for a drained or leaving node, and for a replica whose state differs.
func (g *Group) shouldLead(node string) bool {
	differs := slices.ContainsFunc(g.reportsOrSurvey(), func(r Report) bool { return r.Node == node && r.Comparison.Differs })
	return membership.ShouldLead(g.node.roster.current(), g.id, node) && !differs
}

// preferredNodes returns the nodes for which shouldLead is true, or all nodes if there is no such node.
func (g *Group) preferredNodes(nodes []string) []string {
	preferred := slices.DeleteFunc(slices.Clone(nodes), func(node string) bool { return !g.shouldLead(node) })
	if len(preferred) == 0 {
		return nodes
	}
	return preferred
}

// PreferredLeader returns the node that the balancer moves the leadership to, or "" if no voter is eligible. The result ignores
// stalls and stall penalties. PreferredLeader does not block.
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
	tried time.Time            // the time of the last transfer attempt

	rebalanced uint64 // the latest Roster.Rebalanced seen; a change means a new request to rebalance
	urgent     int    // the number of checks for which that request to rebalance still applies
}

func newBalancer(g *Group) *balancer {
	return &balancer{group: g, rebalanced: g.node.roster.current().Rebalanced}
}

// check transfers leadership if this replica is the leader and the preferred replica is ready to take over.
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
	// A damaged leader hands over by itself; see damage.go.
	if inst == nil || inst.raft.State() != hraft.Leader || g.isDamaged() {
		b.since = nil
		return
	}
	stalls := g.stallReports()
	voters, fit := b.findFitVoters(inst, stalls)
	if inst.replaceStalledLeader(stalls, voters, fit) || !g.Leadership().Leader {
		// Either this leader is stalled and has just tried to hand over, or it does not accept proposals at present. Clear
		// b.since, so that each candidate must again be stable for BalanceStable.
		b.since = nil
		return
	}
	eligible := map[string]bool{}
	for _, node := range g.preferredNodes(slices.Collect(maps.Keys(b.since))) {
		// Include nodes that are not stable yet. Otherwise the leadership could move to a substitute now, and again once the
		// preferred node is stable.
		eligible[node] = true
	}
	stable := g.cfg.BalanceStable
	// findFitVoters leaves this leader out of b.since if it is isolated, or if its disk is full and another voter could lead. In
	// that case serves is false, and the transfer is logged as a warning below.
	_, serves := b.since[self]
	if home := roster.Leaders[g.id]; eligible[self] && home != "" && !slices.Contains(voters, home) {
		return // the assigned leader is not a voter yet, so any transfer would have to be repeated later
	}
	if eligible[self] && g.sender.Sending() {
		if b.urgent > 0 {
			b.urgent = rebalanceChecks // keep the operator's request from expiring during the snapshot transfer
		}
		// This leader is sending a snapshot to a follower, so keep the leadership. Only this node can resume that snapshot
		// transfer, so a new leader would hand the leadership back.
		return
	}
	if !eligible[self] || b.urgent > 0 {
		// This node should not lead, or the operator has asked to rebalance. In both cases, do not wait for a stable successor.
		stable = 0
	} else if g.status.lastHandover().Within(membership.HandoverInterval) || !g.shouldLead(self) {
		// Keep the leadership if the last handover was recent. Also keep it if this node is a last resort (shouldLead is false,
		// as for a drained node). Such a node is eligible only if all other candidates are last resorts too (see preferredNodes),
		// so a transfer would gain nothing.
		return
	}
	to, ok := preferredLeader(roster, g.id, g.node.groupIDs(), voters, eligible)
	if !ok || to == self || time.Since(b.since[to]) < stable || time.Since(b.tried) < stable {
		return
	}
	if s := g.node.peers.Get(to).Last; stable > 0 && s != nil && s.SyncTime > g.cfg.StallLimit/2 {
		// Do not transfer to a node with a slow disk. If only that disk is slow, the new leader would slow down the group. If all
		// disks are slow, the election would be a long outage.
		return
	}
	b.tried = time.Now()
	if serves {
		const message = "moving leaders to their preferred nodes"
		if g.node.logLimiter.Allow(message, logRepeatInterval) {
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

// findFitVoters returns all voters, and the voters that are fit to lead. To be fit, a voter must not be isolated. A follower must
// also be live, intact and caught up, and have free disk space.
//
// findFitVoters also updates b.since to hold the fit voters, except for:
//   - a follower that has more stalls or more unreachable members than this leader, or that stalled recently;
//   - this leader, if its disk is full and another voter is fit.
func (b *balancer) findFitVoters(inst *instance, stalls membership.StallReports) (voters, fit []string) {
	minIndex := inst.caughtUpIndex()
	lost := b.group.reach().Lost
	reports := slices.DeleteFunc(b.group.Reports(), func(r Report) bool { return !r.Voter })
	for _, r := range reports {
		voters = append(voters, r.Node)
	}
	// The senders are the nodes that send work to this group's leader. A node's score is the number of senders whose work to or
	// from that node is stalled, so lower is better.
	senders := b.group.senders(voters)
	own := stalls.Score(b.group.node.Name(), senders, membership.Suspected)
	last := b.group.status.lastHandover()
	since := map[string]time.Time{}
	for _, r := range reports {
		eligible := r.Self || (r.canTakeOver() && r.LastIndex >= minIndex && r.DiskLevel < storage.SpaceFull)
		if !eligible || stalls.Isolated(r.Node, voters) {
			continue
		}
		fit = append(fit, r.Node)
		ack, answers := inst.trans.RecentAck(r.Replica)
		worse := stalls.Score(r.Node, senders, membership.Suspected) > own || (answers && ack.Reach.Lost > lost)
		// The penalty applies to the node that most recently stalled as this group's leader and had to hand over.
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
