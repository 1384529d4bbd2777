package raft

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/identity"
	"github.com/posthouse/posthouse/storage"
)

// Each leader moves its group's configuration towards the Roster, one step at a time: it adds a replica as a non-voter,
// promotes it once it has caught up, and removes those of departing nodes.
//
// A replica's identity is its data directory and log generation. When a member appears with a new identity, the leader
// removes the old server and adds the new one. The new replica must not reuse the old ID, because it does not have the
// entries and votes that the old one acknowledged.
//
// No step costs the quorum. Only running replicas are promoted, and removing a voter that does not run cannot lower
// the share of those that do. A running voter is removed only if the intact ones that remain are a quorum.

// configTimeout bounds the wait for a configuration change, which may still commit later.
const configTimeout = 10 * time.Second

// memberChange is a single change to a group's configuration.
type memberChange struct {
	kind   changeKind
	server string
}

type changeKind string

const (
	removeServer changeKind = "remove"
	addNonvoter  changeKind = "add non-voter"
	addVoter     changeKind = "promote to voter"
	stepDown     changeKind = "hand over" // the leader is the next to be removed
)

// candidate is a live node's replica of the group, as that node reports it.
type candidate struct {
	server   string
	last     uint64
	memberAt uint64 // see groupStatus.MemberAt
	running  bool   // Raft is running, perhaps as a witness
	intact   bool   // the replica is not about to be discarded: it is not damaged, and its disk is not full
	current  bool   // the node has reported the leader's term and Roster version
	copying  bool   // the node is too far behind for a promotion in some group
	joining  bool   // the node does not vote in some group
}

// groupView is what a leader knows about its group.
type groupView struct {
	roster     Roster
	members    []Member             // the latest configuration
	config     uint64               // the index of the committed configuration
	candidates map[string]candidate // by node name
	minIndex   uint64               // the log index that a replica needs for promotion
}

// nextChange returns the next step towards one voter for each node that stays, or false if none is possible now.
func (v groupView) nextChange() (memberChange, bool) {
	if !v.confirmed() {
		return memberChange{}, false
	}
	// A departing replica that does not vote, or does not run, adds nothing to the quorum and can go at once.
	for _, m := range v.members {
		if v.roster.departing(m.Node) && !(m.Voter && v.replica(m).running) {
			return memberChange{removeServer, m.Replica}, true
		}
	}
	if c, ok := v.nextAddition(); ok {
		return c, true
	}
	return v.nextRemoval()
}

// confirmed reports whether a quorum of the voters has the leader's Roster, and had no newer one when it entered the
// leader's term. That quorum overlaps the one behind the previous step, so no step follows an older Roster than the
// step before. Otherwise a leader could remove a node that was added again, or add one that has left.
func (v groupView) confirmed() bool {
	return v.hasQuorum("", func(c candidate) bool { return c.current })
}

// replica returns the report of a member, which is empty unless that very replica is live.
func (v groupView) replica(m Member) candidate {
	if c := v.candidates[m.Node]; c.server == m.Replica {
		return c
	}
	return candidate{}
}

// hasQuorum reports whether a quorum of the voters, without the given replica, satisfies ok.
func (v groupView) hasQuorum(without string, ok func(candidate) bool) bool {
	voters, count := 0, 0
	for _, m := range v.members {
		if m.Voter && m.Replica != without {
			voters++
			if ok(v.replica(m)) {
				count++
			}
		}
	}
	return count > voters/2
}

// nextAddition returns the next step that makes a voter of the live replica of a node that stays.
func (v groupView) nextAddition() (memberChange, bool) {
	var ready []string
	behind := 0
	// Two voters stop if either fails. So a sole voter waits until it can promote two replicas in a row, and until their
	// nodes have copied all groups.
	sole := len(v.members) > 0 && !slices.ContainsFunc(v.members, func(m Member) bool { return m.Voter && !m.Self })
	for _, node := range slices.Sorted(maps.Keys(v.candidates)) {
		c := v.candidates[node]
		i := slices.IndexFunc(v.members, func(m Member) bool { return m.Replica == c.server })
		wasRemoved := i < 0 && c.memberAt != 0 && c.memberAt < v.config
		if !v.roster.staying(node) || wasRemoved {
			continue // a removed replica never rejoins under the same ID; checkMember stops it
		}
		for _, m := range v.members {
			if m.Node == node && m.Replica != c.server {
				// The node has a new directory or log generation. Its old replica goes before the new one is added.
				return memberChange{removeServer, m.Replica}, true
			}
		}
		switch {
		case i < 0:
			return memberChange{addNonvoter, c.server}, true
		case v.members[i].Voter:
		case c.running && c.last >= v.minIndex && c.last > 0 && !(sole && c.copying):
			// The replica has caught up. An empty log never has, even while minIndex is still 0.
			ready = append(ready, c.server)
		case c.intact:
			// The replica can still catch up, so a sole voter waits for it.
			behind++
		}
	}
	if len(ready) == 0 || (sole && len(ready) == 1 && behind > 0) {
		return memberChange{}, false
	}
	return memberChange{addVoter, ready[0]}, true
}

// nextRemoval returns the next step that removes a running voter of a departing node. That waits until every node that
// stays has a voter, and a live one has voters in all groups. The leader goes last.
func (v groupView) nextRemoval() (change memberChange, ok bool) {
	for _, p := range v.roster.Nodes {
		votes := slices.ContainsFunc(v.members, func(m Member) bool { return m.Node == p.Name && m.Voter })
		if !p.Leaving && (!votes || v.candidates[p.Name].joining) {
			return memberChange{}, false
		}
	}
	for _, m := range v.members {
		switch {
		case !v.roster.departing(m.Node), !v.hasQuorum(m.Replica, func(c candidate) bool { return c.running && c.intact }):
			// The member stays, or the running and intact voters would be no quorum without it.
		case m.Self:
			// Keep looking: the leader hands over only if it can remove no other member.
			change, ok = memberChange{stepDown, m.Replica}, true
		default:
			return memberChange{removeServer, m.Replica}, true
		}
	}
	return change, ok
}

// manageMembers takes the steps that are possible, if this replica leads. It is called every reportInterval.
func (inst *instance) manageMembers() {
	g := inst.group
	minIndex := inst.caughtUpIndex() // followers sample too, so that a new leader has a history
	g.promotionIndex.Store(minIndex)
	for l := g.Leadership(); l.Leader; {
		v := g.view(l.Term, minIndex, g.node.peers.statuses())
		c, ok := v.nextChange()
		// Removing a replica that seems to be live could cost the quorum, so decide that step again.
		if ok && c.kind == removeServer && v.candidates[identity.NodeOf(c.server)].server == c.server {
			// The voters that remain must be up now, and a node still counts as live for a moment after it has failed.
			c, ok = g.view(l.Term, minIndex, g.node.peers.refresh(inst.ctx)).nextChange()
		}
		if !ok || l != g.Leadership() {
			// No step is possible, or the view belongs to a leadership that has ended.
			return
		}
		if c.kind == stepDown {
			g.handOver(inst.ctx)
			return
		}
		if err := inst.applyChange(c); err != nil {
			if inst.ctx.Err() == nil {
				g.logger.Warn("membership change failed", "change", c.kind, "server", c.server, "error", err)
			}
			return
		}
		g.node.peers.pollAll()
	}
}

func (inst *instance) applyChange(c memberChange) error {
	inst.group.logger.Info("changing membership", "change", c.kind, "server", c.server)
	ctx, cancel := context.WithTimeout(inst.ctx, configTimeout)
	defer cancel()
	id, addr := hraft.ServerID(c.server), hraft.ServerAddress(c.server)
	return inst.await(ctx, func() hraft.Future {
		switch c.kind {
		case removeServer:
			return inst.raft.RemoveServer(id, 0, configTimeout)
		case addNonvoter:
			return inst.raft.AddNonvoter(id, addr, 0, configTimeout)
		default:
			return inst.raft.AddVoter(id, addr, 0, configTimeout)
		}
	})
}

// view returns what this replica knows as the leader of term, given the statuses of the live peers.
func (g *Group) view(term, minIndex uint64, peers []*status) groupView {
	rec := g.node.record()
	_, _, config := g.fsm.current()
	v := groupView{roster: rec.Roster, members: g.Members(), config: config.index, minIndex: minIndex}
	v.candidates = map[string]candidate{g.node.Name(): {server: g.Replica(), last: g.log.Last(), running: true,
		intact: g.node.space().Level < storage.SpaceFull, current: true}}
	for _, s := range peers {
		gs := s.group(g.id)
		if gs == nil || s.Membership.Formation != rec.Membership.Formation {
			continue
		}
		c := candidate{
			server: gs.Replica, last: gs.Last, memberAt: gs.MemberAt, running: len(gs.Voters) > 0,
			intact:  gs.Problem == "" && s.Level < storage.SpaceFull,
			current: gs.Term == term && s.RosterVersion == v.roster.Version,
		}
		for _, other := range g.node.allGroups() {
			// A group that the peer has not opened counts as empty, and so as both copying and joining.
			r := cmp.Or(s.group(other.id), &groupStatus{})
			c.copying = c.copying || r.Last < max(other.promotionIndex.Load(), 1)
			c.joining = c.joining || !slices.Contains(r.Members, r.Replica) || slices.Contains(r.Nonvoters, r.Replica)
		}
		v.candidates[identity.NodeOf(s.Self)] = c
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
	case rec.Membership.founder(g.node.self) && self == identity.ServerID(g.node.self, 0):
		// A founder's first replica is in the configuration that bootstrap writes at index 1.
		at = 1
	}
	if _, _, c := g.fsm.current(); c.has(self) {
		at = max(at, c.index)
	}
	return at
}

// superseded reports whether a peer has committed a configuration after index at in which another directory has this
// node's name. This node must then stop altogether, because its router would compete with the member's for the name.
func (g *Group) superseded(at uint64) bool {
	successor := func(replica string) bool {
		return identity.NodeOf(replica) == g.node.Name() && identity.DirectoryOf(replica) != g.node.self
	}
	for _, gs := range g.peerReplicas() {
		if gs.Config > at && slices.ContainsFunc(gs.Members, successor) {
			return true
		}
	}
	return false
}

// checkMember persists this replica's membership, and stops the replica if its own or a live peer's committed
// configuration has removed it. Raft does not notify a removed follower, which would request pre-votes forever.
func (n *Node) checkMember(g *Group) {
	self, at := g.Replica(), g.memberAt()
	if at != 0 && g.superseded(at) {
		n.exclude(fmt.Sprintf("another data directory has replaced this one as member %s; keep this node stopped, or, if "+
			"the other one is gone, move the data directory away and start with an empty one", n.Name()))
		return
	}
	if g.Err() != nil || at == 0 || g.isDamaged() {
		return // already removed, not a member yet, or about to be reseeded
	}
	rec := n.record()
	if now := (memberRecord{self, at}); rec.Member[g.id] != now {
		if err := n.updateRecord(func(r *nodeRecord) { r.Member[g.id] = now }); err != nil {
			g.logger.Error("cannot persist the replica's membership", "error", err)
			return
		}
	}
	// Only a configuration after index at proves a removal. An earlier one may precede this replica's addition.
	removedAt, reporter := uint64(0), ""
	if _, _, c := g.fsm.current(); c.index > at && !c.has(self) {
		removedAt, reporter = c.index, n.Name()
	}
	for s, gs := range g.peerReplicas() {
		if gs.Config > max(at, removedAt) && !slices.Contains(gs.Members, self) {
			removedAt, reporter = gs.Config, identity.NodeOf(s.Self)
		}
	}
	if removedAt == 0 || g.Replica() != self { // the leader removes the previous generation after a reseed
		return
	}
	reason := fmt.Sprintf("replica %s was removed from group %d (configuration %d, reported by %s); "+
		"to rejoin, move the data directory away and start with an empty one", self, g.id, removedAt, reporter)
	if rec.Roster.departing(n.Name()) {
		reason = fmt.Sprintf("node %s is leaving the cluster", n.Name())
	}
	if err := n.updateRecord(func(r *nodeRecord) { r.Removed[g.id] = reason }); err != nil {
		g.logger.Error("cannot persist the replica's removal", "error", err)
		return
	}
	g.remove(reason)
}
