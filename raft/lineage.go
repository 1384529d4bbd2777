package raft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/storage"
)

// Recovery and restore create new formations at the addresses of old ones, whose members may return. Replicas of two
// formations never exchange entries or votes (handshake.go). That is not enough, because both could accept messages. So
// when two formations meet, one supersedes the other:
//
//   - A recovered formation supersedes its predecessors.
//   - Two formations are rivals if they have a common predecessor, or if a recovery or a restore has given both a member
//     with the same name and address. A recovered node that no other has joined yields to a rival that is not alone.
//     Otherwise the later one wins.
//
// A superseded directory is fenced: it is excluded for good, and retains its files. If it has no data, it follows the
// winner instead.
//
// Only a response from a peer's address can supersede a node, or a request on an authenticated connection.

// Formation identifies one life of a cluster: from its first start, a recovery or a restore, until the next.
type Formation struct {
	ID string
	// Generation is 0 for a cluster that formed from empty directories. Otherwise it is the formation's first term,
	// which is higher for a later recovery or restore.
	Generation uint64
	// Predecessors holds the IDs of the formations that this one was recovered from, oldest first. A restored cluster
	// has none, because the original may still be in use. It must not be modified.
	Predecessors []string
}

// Formation returns the formation that this node belongs to. The ID is empty until it has formed or joined a cluster.
func (n *Node) Formation() Formation {
	m := n.record().Membership
	return Formation{ID: m.Formation, Generation: m.Generation, Predecessors: m.Predecessors}
}

func (m membership) succeeds(old membership) bool {
	return slices.Contains(m.Predecessors, old.Formation)
}

func (m membership) sharesPredecessor(other membership) bool {
	return slices.ContainsFunc(m.Predecessors, func(id string) bool { return slices.Contains(other.Predecessors, id) })
}

// supersedes reports whether a member of another formation must yield to m. claimed means that m's Roster has the name
// and address of that member. Two formations never supersede each other.
func (m membership) supersedes(other membership, claimed bool) bool {
	switch {
	case m.succeeds(other):
		return true
	case other.succeeds(m), !m.sharesPredecessor(other) && (!claimed || m.Generation == other.Generation):
		return false
	case m.Alone != other.Alone:
		return other.Alone
	}
	return cmp.Or(cmp.Compare(m.Generation, other.Generation), cmp.Compare(m.Formation, other.Formation)) > 0
}

// lineage applies these rules to the statuses that a node receives.
type lineage struct{ node *Node }

var errOtherFormation = errors.New("its data directory belongs to another cluster with the same name, or to this " +
	"cluster before a recovery or a restore; to make it a member, move that directory away and start the node again")

// meet handles the status of a peer. It returns errOtherFormation if the status must not count for anything else.
func (l lineage) meet(s *status) error {
	n := l.node
	own, theirs := n.record().Membership, s.Membership
	switch {
	case !theirs.member():
		return nil
	case !own.member() && s.Excluded:
		return errOtherFormation
	case !own.member():
		return nil
	case theirs.Formation == own.Formation && own.Alone:
		return n.updateRecord(func(r *nodeRecord) { r.Membership.Alone = false })
	case theirs.Formation == own.Formation:
		return nil
	case s.Excluded || !theirs.supersedes(own, l.claimed(s)):
		return errOtherFormation
	case hasData(n.cfg.Store):
		n.exclude(fenceReason(own, s))
	case s.Roster != nil && s.Roster.staying(n.Name()):
		return l.follow(own, s)
	case s.Roster != nil:
		n.exclude(fenceReason(own, s))
	}
	return errOtherFormation
}

// contacted handles a request from a member of another formation. Anyone can send one unless the connection is
// authenticated, so it otherwise only makes this node poll the sender's address.
func (l lineage) contacted(request *status) {
	n := l.node
	if n.cfg.Authenticated {
		_ = l.meet(request) // this node may be unable to reach the sender
	}
	if !request.Excluded && n.excluded.Err() == nil && request.Membership.supersedes(n.record().Membership, false) {
		n.peers.pollNow(nodeOf(request.Self))
	}
}

// claimed reports whether the Roster in a status has a member with this node's name and address.
func (l lineage) claimed(s *status) bool {
	if s.Roster == nil {
		return false
	}
	self, _ := l.node.roster.current().Node(l.node.Name())
	listed, ok := s.Roster.Node(self.Name)
	return ok && listed.Address == self.Address
}

func fenceReason(own membership, s *status) string {
	event := "the cluster was recovered without this data directory"
	switch theirs := s.Membership; {
	case theirs.succeeds(own):
	case theirs.sharesPredecessor(own):
		event = "the cluster was recovered from more than one data directory, and another one has prevailed"
	default:
		event = "another cluster has taken the place of the one that this data directory belongs to"
	}
	return fmt.Sprintf("%s (reported by node %s); the directory is unchanged, and may hold messages that the cluster lacks; "+
		"to rejoin, move it away and start the node with an empty one", event, nodeOf(s.Self))
}

// hasData reports whether any group has entries or a state, or may have had some.
func hasData(store *storage.Store) bool {
	return slices.ContainsFunc(store.Groups(), func(id uint32) bool {
		if id >= firstReserved {
			return false
		}
		state, err := store.State(id)
		return err != nil || state.Applied() != 0 || store.Log(id).Last() != 0 || store.Log(id).Damage() != nil
	})
}

// follow moves a directory without data from the formation old to that of s. Entries of the old formation that arrive
// meanwhile are harmless: the new leaders' logs start far beyond them, so snapshots replace them.
func (l lineage) follow(old membership, s *status) error {
	n := l.node
	n.roster.writeMu.Lock()
	defer n.roster.writeMu.Unlock()
	if n.record().Membership.Formation != old.Formation || n.excluded.Err() != nil {
		return errOtherFormation // the next poll decides again
	}
	if err := n.updateRecord(func(r *nodeRecord) { r.Membership, r.Roster = s.Membership.joined(), *s.Roster }); err != nil {
		return err
	}
	for _, g := range n.allGroups() {
		if g.instance() != nil {
			g.reopen("the node has joined the recovered cluster")
		}
	}
	n.roster.publish()
	n.logger.Info("this node has no data, and joins the recovered cluster", "formation", s.Membership.Formation)
	n.peers.pollAll()
	return nil
}

// awaitPeers delays the start of a replica until each peer has been polled, so that two old members that return
// together are fenced before they elect a leader. It waits at most liveTimeout, and not at all if the group has a leader.
func (l lineage) awaitPeers(g *Group) {
	ctx, cancel := context.WithTimeout(g.ctx, g.cfg.liveTimeout())
	defer cancel()
	l.node.peers.await(ctx, func() bool {
		return g.peerLeads(0) || !slices.ContainsFunc(l.node.peers.members(), func(p peerState) bool { return p.last == nil && p.err == "" })
	})
}
