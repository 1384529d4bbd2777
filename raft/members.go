package raft

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/journal"
	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/storage"
)

// Each leader changes its group's Raft configuration (the list of replicas) to match the Roster (the cluster's member list). This
// file collects what the leader knows into a membership.GroupView, and executes the steps that the GroupView chooses. The file
// also stops or discards a local replica that its group has removed.

// configTimeout bounds the wait for a configuration change, which may still commit later.
const configTimeout = 10 * time.Second

// manageMembers executes all configuration changes that are currently possible, if this replica leads. It is called every
// reportInterval.
func (inst *instance) manageMembers() {
	g := inst.group
	// A replica must reach minIndex to become a voter. minIndex is the commit index of a moment ago, which caughtUpIndex finds by
	// sampling the commit index at each call. Followers make the call too, so that they already have samples when they are
	// elected.
	minIndex := inst.caughtUpIndex()
	g.catchUp.promotionIndex.Store(minIndex)
	for l := g.Leadership(); l.Leader; {
		v := g.view(l.Term, minIndex, g.node.peers.Statuses())
		c, ok := v.NextStep()
		// Removing a live replica is safe only if the remaining voters are really up.
		if ok && c.Kind == membership.RemoveServer && v.Candidates[membership.NodeOf(c.Server)].Server == c.Server {
			// A cached status shows a node as live for a moment after a failure, so poll the peers and choose the step again.
			c, ok = g.view(l.Term, minIndex, g.node.peers.Refresh(inst.ctx)).NextStep()
		}
		if !ok || l != g.Leadership() {
			// No step is possible, or the view belongs to a leadership that has ended.
			return
		}
		if c.Kind == membership.StepDown {
			g.handOver(inst.ctx)
			return
		}
		if err := inst.applyChange(c); err != nil {
			if inst.ctx.Err() == nil {
				g.logger.Warn("membership change failed", "change", c.Kind, "server", c.Server, "error", err)
			}
			return
		}
		g.node.peers.PollAll()
	}
}

func (inst *instance) applyChange(c membership.Step) error {
	inst.group.logger.Info("changing membership", "change", c.Kind, "server", c.Server)
	ctx, cancel := context.WithTimeout(inst.ctx, configTimeout)
	defer cancel()
	id, addr := hraft.ServerID(c.Server), hraft.ServerAddress(c.Server)
	return inst.await(ctx, func() hraft.Future {
		switch c.Kind {
		case membership.RemoveServer:
			return inst.raft.RemoveServer(id, 0, configTimeout)
		case membership.AddNonvoter:
			return inst.raft.AddNonvoter(id, addr, 0, configTimeout)
		default:
			return inst.raft.AddVoter(id, addr, 0, configTimeout)
		}
	})
}

// view returns what this replica knows as the leader of term, given the statuses of the live peers.
func (g *Group) view(term, minIndex uint64, peers []*membership.NodeStatus) membership.GroupView {
	rec := g.node.record()
	_, _, config := g.fsm.current()
	v := membership.GroupView{Group: g.id, Roster: rec.Roster, Members: g.Members(), Config: config.index, MinIndex: minIndex}
	// A replica on a full disk normally does not count as Intact. Ignore full disks if the Roster places groups on specific
	// members, because they would block the very moves that free up space.
	hasSpace := func(level storage.SpaceLevel) bool {
		return level < storage.SpaceFull || rec.Roster.Placement != nil
	}
	v.Candidates = map[string]membership.Candidate{g.node.Name(): {Server: g.Replica(), Last: g.log.Last(), Running: true,
		Intact: hasSpace(g.node.space().Level), Current: true}}
	for _, s := range peers {
		gs := s.Group(g.id)
		if gs == nil || gs.Dormant || s.Membership.Formation != rec.Membership.Formation {
			continue
		}
		// A replica reports Voters only while its Raft instance is running.
		c := membership.Candidate{
			Server: gs.Replica, Last: gs.Last, MemberAt: gs.MemberAt, Running: len(gs.Voters) > 0,
			Intact:  gs.Problem == "" && hasSpace(s.Level),
			Current: gs.Term == term && s.RosterVersion == v.Roster.Version,
		}
		for _, other := range g.node.allGroups() {
			// If the peer has not opened the group, use an empty status, so that the peer counts as behind and as not voting
			// there.
			r := cmp.Or(s.Group(other.id), &membership.GroupStatus{})
			isBehind := r.Last < max(other.catchUp.promotionIndex.Load(), 1)
			votes := slices.Contains(r.Members, r.Replica) && !slices.Contains(r.Nonvoters, r.Replica)
			c.Copying = c.Copying || (isBehind && rec.Roster.Hosts(other.id, membership.NodeOf(s.Self)))
			c.Joining = c.Joining || (!votes && !membership.Placed(rec.Roster, other.id))
		}
		v.Candidates[membership.NodeOf(s.Self)] = c
	}
	return v
}

// memberAt returns the index of the latest committed configuration known to include this replica, or 0.
func (g *Group) memberAt() uint64 {
	rec, self := g.node.record(), g.Replica()
	var at uint64
	switch t := rec.Member[g.id]; {
	case t.Replica == self:
		at = t.Index
	case rec.Membership.Founder(g.node.self) && self == membership.ServerID(g.node.self, 0):
		// A founder (a node that formed the cluster) has its first replica in the initial configuration, at index 1.
		at = 1
	}
	if _, _, c := g.fsm.current(); c.has(self) {
		at = max(at, c.index)
	}
	return at
}

// superseded reports whether this node has been replaced by a node with the same name but another data directory. The proof is a
// committed configuration, newer than the index at, that lists a replica with this node's name and another directory ID. The
// whole node must then stop, or its router would compete with the new member's router for the name.
func (g *Group) superseded(at uint64) bool {
	successor := func(replica string) bool {
		return membership.NodeOf(replica) == g.node.Name() && membership.DirectoryOf(replica) != g.node.self
	}
	for _, gs := range g.peerReplicas() {
		if gs.Config > at && slices.ContainsFunc(gs.Members, successor) {
			return true
		}
	}
	return false
}

// checkMember persists this replica's membership, and stops or discards the replica if a committed configuration, local or on a
// live peer, has removed it. The check is needed because Raft does not notify a removed follower, which would request pre-votes
// forever.
func (n *Node) checkMember(g *Group) {
	self, at := g.Replica(), g.memberAt()
	if at != 0 && g.superseded(at) {
		n.exclude(fmt.Sprintf("another data directory has replaced this one as member %s; keep this node stopped, or, if "+
			"the other one is gone, move the data directory away and start with an empty one", n.Name()))
		return
	}
	if g.Err() != nil || g.isDamaged() {
		return // already stopped, or about to discard its log and rejoin
	}
	if at == 0 {
		if g.dormancy.isAbandoned(self) {
			g.dormancy.requestDiscard(self)
		}
		return
	}
	rec := n.record()
	if now := (journal.MemberRecord{Replica: self, Index: at}); rec.Member[g.id] != now {
		if err := n.updateRecord(func(r *journal.Record) { r.Member[g.id] = now }); err != nil {
			g.logger.Error("cannot persist the replica's membership", "error", err)
			return
		}
	}
	// Only a configuration that is newer than the last one known to include this replica proves a removal. An older configuration
	// may date from before the replica was added.
	removedAt, reporter := uint64(0), ""
	if _, _, c := g.fsm.current(); c.index > at && !c.has(self) {
		removedAt, reporter = c.index, n.Name()
	}
	for s, gs := range g.peerReplicas() {
		if gs.Config > max(at, removedAt) && !slices.Contains(gs.Members, self) {
			removedAt, reporter = gs.Config, membership.NodeOf(s.Self)
		}
	}
	// A replica that has meanwhile discarded its log has a new server ID, and the removal of its old ID is expected.
	if removedAt == 0 || g.Replica() != self {
		return
	}
	if n.mayHaveMoved(g.id) {
		g.dormancy.requestDiscard(self)
		return
	}
	reason := fmt.Sprintf("replica %s was removed from group %d (configuration %d, reported by %s); "+
		"to rejoin, move the data directory away and start with an empty one", self, g.id, removedAt, reporter)
	if membership.Departing(rec.Roster, n.Name()) {
		reason = fmt.Sprintf("node %s is leaving the cluster", n.Name())
	}
	if err := n.updateRecord(func(r *journal.Record) { r.Removed[g.id] = reason }); err != nil {
		g.logger.Error("cannot persist the replica's removal", "error", err)
		return
	}
	g.remove(reason)
}

// mayHaveMoved reports whether a group may have removed this node's replica because the replica has moved to another member. If
// so, the caller discards the replica. Otherwise the whole node is leaving or was replaced, and the caller keeps the replica's
// files.
func (n *Node) mayHaveMoved(group uint32) bool {
	roster := n.roster.current()
	if membership.Placed(roster, group) {
		return true
	}
	// This node's Roster says that every member stores the group, but a move is still possible. This node may not have received
	// the Roster with the move yet, or the replica may have moved away and back while this node was down.
	first := n.group(membership.RosterGroup)
	isMember := first != nil && first.Err() == nil && membership.Staying(roster, n.Name())
	return group != membership.RosterGroup && isMember
}
