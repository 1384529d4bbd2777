package raft

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/raft/internal/membership"
)

// This file replaces a stalled leader: one that still sends heartbeats, but makes no progress with the work that nodes send to
// it. The heartbeats prevent an election, so the leader has to hand over voluntarily. Package membership decides when, and to
// which follower.
//
// Each node measures how long the work that it sent has been waiting, and passes the result to ReportStalls. The reports travel
// on the control streams, on which nodes poll each other's status, and which share nothing with the data path. For example, if
// the publishes that b and c sent to leader a make no progress for 5 s (StallTimeout), a reads both reports and hands over to b
// or c. reach.go handles a fault of a control stream itself.

// Stall describes work that the reporting node has sent to Stall.Node, and that is making no progress.
type Stall = membership.Stall

// StallTimeout is how long work may make no progress before the leader counts as stalled.
const StallTimeout = membership.StallTimeout

// handoverReportTime is how long Group.Stalled keeps reporting a handover, so that a periodic health check does not miss the
// handover.
const handoverReportTime = 10 * time.Second

// AllGroups is the value of Stall.Group for a stall that affects all traffic to a node.
const AllGroups = ^uint32(0)

// ReportStalls replaces the stalls that this node reports to its peers, and takes ownership of the slice. Call it at least once a
// second.
func (n *Node) ReportStalls(stalls []Stall) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if len(n.stalls) == 0 && len(stalls) > 0 {
		// Each poll carries this node's own status. A peer that sees a new stall there polls back at once (pollIfChanged), even
		// if the peer is idle.
		n.peers.PollAll()
	}
	n.stalls = stalls
}

func (n *Node) ownStalls() []Stall {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.stalls
}

// stallReports collects the stalls that this node and its live peers report for this group. It shortens each stall's duration
// (Stall.For) in two ways:
//
//   - Time during which the reporter or the stalled node was down does not count, because elections handle a dead node, and a
//     restarted node needs a moment to connect.
//   - Group.DiskAllowance, the extra time granted for slow disks, is subtracted if the work may be waiting for a commit.
func (g *Group) stallReports() membership.StallReports {
	n := g.node
	all := membership.StallReports{n.Name(): n.ownStalls()}
	uptime := map[string]time.Duration{n.Name(): 1<<63 - 1}
	for _, p := range n.peers.Live() {
		all[p.Name], uptime[p.Name] = p.Last.Stalls, time.Since(p.Since)
	}
	reports := membership.StallReports{}
	for from, stalls := range all {
		for _, s := range stalls {
			if s.Group == g.id {
				s.For = max(s.For-g.DiskAllowance(), 0)
			}
			if s.Group == g.id || s.Group == AllGroups {
				s.For = min(s.For, uptime[from], uptime[s.Node])
				reports[from] = append(reports[from], s)
			}
		}
	}
	return reports
}

// senders returns the nodes whose stall reports are used to judge a leader: the voters, and the live members that do not store
// the group but forward their clients' work to the leader.
func (g *Group) senders(voters []string) []string {
	roster := g.node.roster.current()
	if !membership.Placed(roster, g.id) {
		return voters
	}
	senders := slices.Clone(voters)
	for _, p := range g.node.peers.Live() {
		if _, isMember := roster.Node(p.Name); isMember && !slices.Contains(voters, p.Name) {
			senders = append(senders, p.Name)
		}
	}
	return senders
}

// replaceStalledLeader hands the leadership to a node in candidates if this leader is stalled, and reports whether a handover was
// attempted.
func (inst *instance) replaceStalledLeader(stalls membership.StallReports, voters, candidates []string) bool {
	g := inst.group
	term := inst.raft.CurrentTerm()
	self := g.node.Name()
	last := g.status.lastHandover()
	// First check whether another voter gets statuses from more members than this leader does (reach.go). Stall reports travel in
	// the statuses, so they cannot reveal such a fault.
	best, stalledWith := inst.betterConnected()
	if len(best) == 0 {
		senders := g.senders(voters)
		best = stalls.Replacements(self, senders, candidates)
		stalledWith = stalls.StalledWith(self, senders, membership.Stalled)
	}
	if len(best) == 0 || last.Within(membership.HandoverInterval) {
		return false
	}
	eligible := map[string]bool{}
	best = g.preferredNodes(best)
	for _, node := range best {
		// Avoid the node that stalled last time, unless it is the only choice.
		eligible[node] = len(best) == 1 || !last.Penalizes(node)
	}
	to, _ := preferredLeader(g.node.roster.current(), g.id, g.node.groupIDs(), voters, eligible)
	g.logger.Warn("the leader is stalled; transferring leadership", "to", to, "stalled_with", stalledWith)
	g.status.recordHandover(last.Next(self, term))
	g.counts.handovers.Add(1)

	// The transfer itself can hang, because it needs the proposer and Raft's main goroutine, which may be stuck too. So the
	// watchdog (watchdog.go) times the transfer as handoverOp. After StallLimit, the watchdog disconnects this replica, which
	// forces an election. handoverOp.End reconnects the replica. So if the transfer fails, wait for another leader before
	// returning, or this replica could win the election again.
	ctx, cancel := context.WithTimeout(g.ctx, g.stallLimit()+10*g.cfg.HeartbeatTimeout+g.DiskAllowance())
	defer cancel()
	g.watchdog.handoverOp.Begin()
	defer g.watchdog.handoverOp.End()
	if err := g.TransferLeadership(ctx, to); err != nil {
		g.node.peers.Await(ctx, func() bool { return g.peerLeads(term + 1) })
	}
	return true
}

// Stalled describes, for health checks, a stall that keeps this node from serving the group, or returns "". A healthy leader does
// not count as stalled just because a faulty peer reports a stall.
func (g *Group) Stalled() string {
	if g.node.space().Waiting {
		return "" // a full disk is reported as backpressure, not as a stall
	}
	self := g.node.Name()
	leader := g.Leadership().LeaderNode
	stalls := g.stallReports()
	for _, s := range stalls[self] {
		if membership.Stalled(s) && (s.Node == leader || (s.Node == self && s.Group == g.id)) {
			return fmt.Sprintf("work at node %s has made no progress for %v", s.Node, s.For.Truncate(time.Second))
		}
	}
	// A handover is recorded before the transfer, so a failed attempt counts too.
	if h := g.status.lastHandover(); h.From == self && h.Within(handoverReportTime) {
		return fmt.Sprintf("this node made no progress as leader and handed over %v ago", h.Age.Truncate(time.Second))
	}
	var voters, live []string
	for _, r := range g.Reports() {
		if r.Voter {
			voters = append(voters, r.Node)
			if r.Live && !r.Damaged {
				live = append(live, r.Node)
			}
		}
	}
	// A leader is known, so heartbeats get through. If this node nevertheless gets statuses from too few voters for a quorum, the
	// network probably drops large packets; see reach.go.
	if lost := g.lostQuorum(voters); leader != "" && len(lost) > 0 {
		return fmt.Sprintf("heartbeats arrive, but no status from %s; check that the network passes large packets (MTU)",
			strings.Join(lost, ", "))
	}
	// Replacements is empty unless the leader is stalled and a live voter would do better.
	senders := g.senders(voters)
	if leader == self && len(stalls.Replacements(self, senders, live)) > 0 {
		return fmt.Sprintf("this node leads and makes no progress with %s", strings.Join(stalls.StalledWith(self, senders, membership.Stalled), ", "))
	}
	return ""
}
