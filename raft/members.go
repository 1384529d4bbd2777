package raft

import (
	"context"
	"errors"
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

type changeKind int

const (
	removeServer changeKind = iota + 1
	addNonvoter
	addVoter
)

func (k changeKind) String() string {
	return map[changeKind]string{removeServer: "remove", addNonvoter: "add non-voter", addVoter: "promote to voter"}[k]
}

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
		var member *Member
		for i := range members {
			if members[i].Replica == c.server {
				member = &members[i]
			}
		}
		if member == nil && c.memberAt != 0 && c.memberAt < config {
			continue // a removed replica never rejoins under the same ID; checkMember stops it
		}
		for _, m := range members {
			if m.Node == node && m.Replica != c.server {
				return memberChange{removeServer, m.Replica}, true
			}
		}
		switch {
		case member == nil:
			return memberChange{addNonvoter, c.server}, true
		case !member.Voter && c.last >= minIndex && c.last > 0:
			return memberChange{addVoter, c.server}, true
		}
	}
	return memberChange{}, false
}

// manageMembers applies nextChange periodically while this replica leads.
func (inst *instance) manageMembers() {
	g := inst.group
	tick := time.NewTicker(max(g.cfg.ReportInterval, 50*time.Millisecond))
	defer tick.Stop()
	for {
		select {
		case <-inst.ctx.Done():
			return
		case <-tick.C:
		}
		minIndex := inst.caughtUpIndex() // followers sample too, so that a new leader has a history
		if !g.Leadership().Leader {
			continue
		}
		_, _, config := g.fsm.current()
		if c, ok := nextChange(g.Members(), g.candidates(), minIndex, config.index); ok {
			if err := inst.applyChange(inst.ctx, c); err != nil && inst.ctx.Err() == nil {
				g.logger.Warn("membership change failed", "change", c.kind.String(), "server", c.server, "error", err)
			}
		}
	}
}

func (inst *instance) applyChange(ctx context.Context, c memberChange) error {
	inst.group.logger.Info("changing membership", "change", c.kind.String(), "server", c.server)
	ctx, cancel := context.WithTimeout(ctx, configTimeout)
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
	for name := range g.node.peers {
		s, _, ok := g.node.peerStatus(name)
		if !ok || s.Membership.Formation != formation {
			continue
		}
		if gs := s.group(g.id); gs != nil && gs.Replica != "" {
			cs[name] = candidate{server: gs.Replica, last: gs.Last, memberAt: gs.MemberAt}
		}
	}
	return cs
}

// removeNode removes a node's replicas from the group.
func (g *Group) removeNode(ctx context.Context, name string) error {
	inst := g.instance()
	if inst == nil {
		return ErrNotLeader
	}
	var errs []error
	for _, m := range g.Members() {
		if m.Node == name {
			errs = append(errs, inst.applyChange(ctx, memberChange{removeServer, m.Replica}))
		}
	}
	if len(errs) == 0 {
		return nil
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("remove %s from group %d: %w", name, g.id, err)
	}
	return nil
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
	if g.Err() != nil || at == 0 || g.damage() != nil {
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
	for name := range n.peers {
		s, _, ok := n.peerStatus(name)
		if !ok || s.Membership.Formation != rec.Membership.Formation {
			continue
		}
		if gs := s.group(g.id); gs != nil && gs.Config > max(at, removedAt) && !slices.Contains(gs.Members, self) {
			removedAt, reporter = gs.Config, name
		}
	}
	if removedAt == 0 {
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

// configChanged is called when a configuration was committed.
func (g *Group) configChanged() {
	select {
	case g.node.wake <- struct{}{}:
	default:
	}
}
