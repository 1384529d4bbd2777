package raft

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	hraft "github.com/hashicorp/raft"
)

// A replica's identity is its data directory and log generation. When a configured node appears with a new identity,
// the leader removes the old server, adds the new one as a non-voter, and promotes it once it has caught up. The new
// replica must not reuse the old ID, because it does not have the entries and votes that the old one acknowledged.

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
)

// candidate is a live node's replica of the group, as that node reports it.
type candidate struct {
	server   string
	last     uint64
	memberAt uint64 // see groupStatus.MemberAt
}

// nextChange returns the next step towards one voter per candidate, or false if there is none. minIndex is the log
// index that a replica needs for promotion, and config is the index of the leader's committed configuration.
func nextChange(members []Member, candidates map[string]candidate, minIndex, config uint64) (memberChange, bool) {
	for _, node := range slices.Sorted(maps.Keys(candidates)) {
		c := candidates[node]
		i := slices.IndexFunc(members, func(m Member) bool { return m.Replica == c.server })
		if i < 0 && c.memberAt != 0 && c.memberAt < config {
			continue // a removed replica never rejoins under the same ID; checkMember stops it
		}
		for _, m := range members {
			if m.Node == node && m.Replica != c.server {
				return memberChange{removeServer, m.Replica}, true
			}
		}
		switch {
		case i < 0:
			return memberChange{addNonvoter, c.server}, true
		case !members[i].Voter && c.last >= minIndex && c.last > 0:
			return memberChange{addVoter, c.server}, true
		}
	}
	return memberChange{}, false
}

// manageMembers applies nextChange if this replica leads. It is called every reportInterval.
func (inst *instance) manageMembers() {
	g := inst.group
	minIndex := inst.caughtUpIndex() // followers sample too, so that a new leader has a history
	if !g.Leadership().Leader {
		return
	}
	_, _, config := g.fsm.current()
	if c, ok := nextChange(g.Members(), g.candidates(), minIndex, config.index); ok {
		if err := inst.applyChange(c); err != nil && inst.ctx.Err() == nil {
			g.logger.Warn("membership change failed", "change", c.kind, "server", c.server, "error", err)
		}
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

// candidates returns this replica and those of the live peers in the same cluster, by node name.
func (g *Group) candidates() map[string]candidate {
	formation := g.node.record().Membership.Formation
	self := g.Replica()
	cs := map[string]candidate{g.node.Name(): {server: self, last: g.log.Last()}}
	for s, gs := range g.peerReplicas() {
		if s.Membership.Formation == formation && gs.Replica != "" {
			cs[nodeOf(s.Self)] = candidate{server: gs.Replica, last: gs.Last, memberAt: gs.MemberAt}
		}
	}
	return cs
}

// memberAt returns the index of the latest committed configuration known to include this replica, or 0.
func (g *Group) memberAt() uint64 {
	rec, self := g.node.record(), g.Replica()
	var at uint64
	switch t := rec.Member[g.id]; {
	case t.Replica == self:
		at = t.Index
	case rec.Membership.founder(g.node.self) && self == serverID(g.node.self, 0):
		at = 1
	}
	if _, _, c := g.fsm.current(); c.has(self) {
		at = max(at, c.index)
	}
	return at
}

// checkMember persists this replica's membership, and stops the replica if its own or a live peer's committed
// configuration has removed it. Raft does not notify a removed follower, which would request pre-votes forever.
func (n *Node) checkMember(g *Group) {
	self, at := g.Replica(), g.memberAt()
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
	removedAt, reporter := uint64(0), ""
	if _, _, c := g.fsm.current(); c.index > at && !c.has(self) {
		removedAt, reporter = c.index, n.Name()
	}
	for s, gs := range g.peerReplicas() {
		if s.Membership.Formation == rec.Membership.Formation && gs.Config > max(at, removedAt) && !slices.Contains(gs.Members, self) {
			removedAt, reporter = gs.Config, nodeOf(s.Self)
		}
	}
	if removedAt == 0 || g.Replica() != self { // the leader removes the previous generation after a reseed
		return
	}
	reason := fmt.Sprintf("replica %s was removed from group %d (configuration %d, reported by %s); "+
		"to rejoin, move the data directory away and start with an empty one", self, g.id, removedAt, reporter)
	if err := n.updateRecord(func(r *nodeRecord) { r.Removed[g.id] = reason }); err != nil {
		g.logger.Error("cannot persist the replica's removal", "error", err)
		return
	}
	g.remove(reason)
}
