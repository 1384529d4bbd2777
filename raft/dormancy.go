package raft

import (
	"context"
	"slices"
	"sync/atomic"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/storage/tick"
)

// dormancy stops and starts a replica as the group moves between members. Every member has a Group for every group, so that the
// layers above need not open and close anything when a group moves. The Roster (the cluster's member list) says which members
// store each group. On any other member, the Group is dormant:
//
//	           the Roster places the group here
//	dormant ------------------------------------> running
//	        <------------------------------------
//	           the group has committed a configuration without the replica, which is then discarded
//
// The Roster alone never stops a replica, because the Roster changes when a move starts, and the quorum needs the old replica
// until the move has finished. If the group later moves back, it gets a replica with a new ID.
//
// Dormancy is not persisted. After a restart, a replica is dormant if it is empty and the Roster places the group elsewhere. A
// removed replica that still has data runs until it learns again of its removal.
type dormancy struct {
	group   *Group
	dormant atomic.Bool
	removed atomic.Value // the ID of the latest replica that requestDiscard was called for
}

// Dormant reports whether only other members store the group. This node then has none of the group's data, and runs no Raft
// instance for the group.
func (g *Group) Dormant() bool { return g.dormancy.dormant.Load() }

// KnownLeader returns the leader's node and term. node is "" if no leader is known. Unlike Leadership, KnownLeader also works
// while this replica is dormant or joining. The answer then comes from the peers' statuses, and can be a second old. KnownLeader
// does not block.
func (g *Group) KnownLeader() (node string, term uint64) {
	l := g.Leadership()
	roster := g.node.roster.current()
	self := g.node.Name()
	hearsFromLeader := !g.dormancy.placedElsewhere(roster) && !roster.IsMoveTarget(g.id, self)
	if l.LeaderNode != "" || hearsFromLeader {
		return l.LeaderNode, l.Term
	}
	if s, leader := membership.GroupLeader(g.id, g.node.peers.Statuses()); s != nil {
		return membership.NodeOf(s.Self), leader.Term
	}
	return "", l.Term
}

// placedElsewhere reports whether r places the group only on other nodes.
func (d *dormancy) placedElsewhere(r Roster) bool {
	g := d.group
	return membership.Placed(r, g.id) && !r.Hosts(g.id, g.node.Name())
}

// update decides and reports whether the replica is dormant under r. The Raft instance must be closed.
func (d *dormancy) update(r Roster) bool {
	g := d.group
	// A replica that has ever been in a configuration does not count as empty. For example, on a node that helped to form the
	// cluster, the replica is a voter before anything is written.
	isEmpty := g.log.Last() == 0 && g.state.Applied() == 0 && g.memberAt() == 0 && !g.isDamaged()
	d.dormant.Store(isEmpty && d.placedElsewhere(r))
	return d.dormant.Load()
}

// wait returns when the replica is not dormant, or when ctx ends. The Raft instance must be closed.
func (d *dormancy) wait(ctx context.Context) {
	for ctx.Err() == nil {
		roster, replaced := d.group.node.Roster()
		if !d.update(roster) {
			return
		}
		select {
		case <-ctx.Done():
		case <-replaced:
		}
	}
}

// isAbandoned reports whether this node's replica can be discarded although it has no record of ever being in the group's
// configuration. Such a replica is left over from a move that was undone, or from a discard that a crash has interrupted.
func (d *dormancy) isAbandoned(replica string) bool {
	g := d.group
	roster := g.node.roster.current()
	// Return false if no Raft instance is open, because the replica may be about to become dormant. A dormant Group does not
	// handle discard requests, so the request would stay pending until the group moves here, and then discard a needed replica.
	if g.instance() == nil || !d.placedElsewhere(roster) {
		return false
	}
	s, leader := membership.GroupLeader(g.id, g.node.peers.Statuses())
	// Trust only a current leader. A leader with an older Roster may still add the replica, and a leader with an older term may
	// not know that the replica was added.
	isCurrent := s != nil && s.RosterVersion == roster.Version && leader.Term >= g.log.Term()
	return isCurrent && !slices.Contains(leader.Members, replica) && !slices.Contains(leader.Voters, replica)
}

// requestDiscard makes Group.run discard the replica with the given ID, which must not be in the committed configuration.
func (d *dormancy) requestDiscard(replica string) {
	if d.removed.Swap(replica) != replica {
		d.group.reopen("the group has removed the replica")
	}
}

// discardIfRequested completes requestDiscard. The Raft instance must be closed.
func (d *dormancy) discardIfRequested() {
	g := d.group
	isRunning := g.ctx.Err() == nil && g.Err() == nil
	if !isRunning || d.removed.Load() != g.Replica() {
		return
	}
	d.dormant.Store(true) // Report the replica as dormant first, so that the peers never see it half discarded.
	if !d.awaitExports() {
		return // the group is closing; after the restart, the replica learns again of its removal
	}
	g.fsm.forgetConfig()
	if g.startGeneration(g.log.Discard) {
		g.logger.Info("discarded the replica, because other members store the group now")
	}
}

// awaitExports delays a discard while a backup reads the replica, and returns false if the group closes. The wait ends early if
// the Roster places the group on this node again, because the group then needs a new replica here, which cannot start before the
// discard.
func (d *dormancy) awaitExports() bool {
	g := d.group
	for g.cuts.inUse() && d.placedElsewhere(g.node.roster.current()) {
		if !tick.Sleep(g.ctx, reportInterval) {
			return false
		}
	}
	return true
}
