package raft

import (
	"cmp"
	"errors"
	"slices"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/membership"
)

// Status returns the state of this replica. It does not block.
func (g *Group) Status() Status {
	g.status.mu.Lock()
	s := Status{Leadership: g.status.leadership, Replica: g.status.replica, Suspended: g.watchdog.suspended.Load(), State: "waiting"}
	inst, err, damage := g.status.inst, g.status.err, g.status.damaged
	g.status.mu.Unlock()
	if problem := cmp.Or(err, damage); problem != nil {
		s.Damaged = damage != nil
		s.Problem = problem.Error()
	}
	s.Applied, _, _ = g.fsm.current()
	s.FirstIndex, s.LastIndex, s.LogBytes = g.log.First(), g.log.Last(), g.log.Bytes()
	s.Proposals, s.ProposalBytes = g.proposer.load()
	s.SnapshotIndex = g.snapshots.Last().Index
	s.Installed = g.counts.transfers.Installed.Load()
	// If no case applies, the state stays "waiting": Raft has not started yet, or is being reopened.
	switch {
	case errors.Is(err, ErrRemoved):
		s.State = "removed"
	case errors.Is(err, ErrClosed):
		s.State = "closed"
	case err != nil:
		s.State = "failed"
	case g.Dormant():
		s.State = "dormant"
	case inst == nil && damage != nil:
		s.State = "damaged"
	case inst != nil:
		switch inst.raft.State() {
		case hraft.Leader:
			s.State = "leader"
		case hraft.Candidate:
			s.State = "candidate"
		default:
			s.State = "follower"
		}
		s.Term, s.CommitIndex = inst.raft.CurrentTerm(), inst.raft.CommitIndex()
		s.LastIndex = max(s.LastIndex, inst.raft.LastIndex())
	}
	return s
}

// report returns the status that this replica sends to other nodes.
func (g *Group) report() membership.GroupStatus {
	if g.Dormant() && g.Err() == nil {
		// A dormant replica has no data, because only other members store the group. It still reports its server ID, which the
		// peers need to verify that this directory was not reverted to an older copy.
		return membership.GroupStatus{ID: g.id, Replica: g.Replica(), Dormant: true, Opened: g.opened}
	}
	s := g.Status()
	r := membership.GroupStatus{ID: g.id, Replica: s.Replica, Term: s.Term, Leader: s.Leader, Last: s.LastIndex, Commit: s.CommitIndex,
		Applied: s.Applied, Damaged: s.Damaged, Problem: s.Problem, CaughtUp: g.CaughtUp(), Lagging: g.isLagging(max(s.LastIndex, s.Applied))}
	if g.instance() != nil {
		for _, m := range g.Members() {
			if m.Voter {
				r.Voters = append(r.Voters, m.Replica)
			}
		}
	}
	_, _, c := g.fsm.current()
	r.Config = c.index
	for _, m := range c.servers {
		r.Members = append(r.Members, string(m.ID))
		if m.Suffrage != hraft.Voter {
			r.Nonvoters = append(r.Nonvoters, string(m.ID))
		}
	}
	r.Size = g.space.reportedSize.Load()
	r.Transfer.Received, r.Transfer.Size = g.receiver.Progress()
	r.SourceTerm = g.sourceTerm()
	r.MemberAt = g.memberAt()
	r.Opened = g.opened
	r.Handover = g.status.lastHandover()
	r.Elapsed = g.clock.elapsed.report()
	r.Comparison = g.comparer.status()
	return r
}

// Reports returns the latest report of each member, including this replica. It does not block.
func (g *Group) Reports() []Report { return g.reportsOf(g.Members()) }

// reportsOrSurvey is like Reports, but also works if this node does not store the group (Group.Dormant), and so does not know the
// group's members.
func (g *Group) reportsOrSurvey() []Report {
	if g.Dormant() {
		return g.Survey()
	}
	return g.Reports()
}

// Survey is like Reports, but sorts the reports by node and fills in gaps for operators. It does not block.
//
//   - Live replicas that are not members of the group are added as non-voters.
//   - If this replica is not a running voter, the list of voters is taken from the peer with the longest log.
//   - If no member is known at all, the nodes that should store the group are reported as voters that are not live.
func (g *Group) Survey() []Report {
	own := g.report()
	members := g.Members()
	var replicas []string
	if !own.Dormant {
		replicas = append(replicas, own.Replica)
	}
	var last uint64
	for _, gs := range g.peerReplicas() {
		replicas = append(replicas, gs.Replica)
		if !slices.Contains(own.Voters, own.Replica) && len(gs.Voters) > 0 && gs.Last > last {
			members, last = nil, gs.Last
			for _, id := range gs.Voters {
				members = append(members, Member{Replica: id, Node: membership.NodeOf(id), Voter: true, Self: id == own.Replica})
			}
		}
	}
	roster := g.node.roster.current()
	if len(members) == 0 {
		for _, node := range roster.Placement[g.id] {
			members = append(members, Member{Node: node, Voter: true})
		}
	}
	for _, id := range replicas {
		isMember := slices.ContainsFunc(members, func(m Member) bool { return m.Replica == id })
		awaitsDiscard := membership.Placed(roster, g.id) && !roster.Hosts(g.id, membership.NodeOf(id))
		if !isMember && !awaitsDiscard {
			members = append(members, Member{Replica: id, Node: membership.NodeOf(id), Self: id == own.Replica})
		}
	}
	slices.SortStableFunc(members, func(a, b Member) int { return cmp.Compare(a.Node, b.Node) })
	reports := g.reportsOf(members)
	for i, r := range reports {
		if r.Self {
			reports[i].Crashing = g.node.isCrashing()
			reports[i].CaughtUp = own.KeepsUp() && !reports[i].Crashing
			reports[i].Problem = own.Problem
			reports[i].Transfer = own.Transfer
			reports[i].Size = own.Size
			reports[i].Links = g.node.links()
		}
	}
	return reports
}

func (g *Group) reportsOf(members []Member) []Report {
	rs := make([]Report, 0, len(members))
	for _, m := range members {
		r := Report{Member: m}
		if m.Self {
			sp := g.node.space()
			r.Live = true
			r.DiskFree = sp.Free
			r.DiskLevel = sp.Level
			r.DiskTotal = sp.Total
			r.DiskLow, _ = g.cfg.Store.WarnRange()
			r.Applied, _, _ = g.fsm.current()
			r.LastIndex, r.Damaged = g.log.Last(), g.isDamaged()
			r.FeatureLevel = g.cfg.Store.FeatureLevel()
			r.Comparison = g.comparer.status()
		} else {
			g.node.fillReport(g.id, &r)
		}
		rs = append(rs, r)
	}
	return rs
}

// fillReport fills in r from the latest status of the member's node.
func (n *Node) fillReport(group uint32, r *Report) {
	p := n.peers.Get(r.Node)
	if p.Last == nil {
		return
	}
	gs := p.Last.Group(group)
	if gs == nil || gs.Replica != r.Replica {
		return
	}
	r.Live = p.Live
	r.DiskFree = p.Last.Free
	r.DiskLevel = p.Last.Level
	r.DiskTotal = p.Last.Total
	r.DiskLow = p.Last.LowSpace
	r.Applied = gs.Applied
	r.LastIndex = gs.Last
	r.Transfer = gs.Transfer
	r.Size = gs.Size
	r.CaughtUp = gs.KeepsUp() && !p.Last.Crashing
	r.Damaged = gs.Damaged
	r.Comparison = gs.Comparison
	r.Problem = gs.Problem
	r.FeatureLevel = p.Last.Features
	r.Links = p.Last.Links
	r.Crashing = p.Last.Crashing
}
