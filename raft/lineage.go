package raft

import (
	"context"
	"errors"
	"fmt"
	"slices"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/journal"
	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/peerset"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/tick"
)

// Formation identifies one lifetime of a cluster. The cluster's first start creates a formation, and so does each recovery or
// restore.
type Formation struct {
	ID string
	// Generation is 0 for a cluster that formed from empty data directories. Otherwise it is the formation's first Raft term,
	// which is higher for a later recovery or restore.
	Generation uint64
	// Predecessors holds the IDs of the formations that this formation was recovered from, oldest first. A restored cluster has
	// no predecessors, because the original cluster may still be in use. Callers must not modify the slice.
	Predecessors []string
}

// Formation returns the formation that this node belongs to. The ID is empty until the node has formed or joined a cluster.
func (n *Node) Formation() Formation {
	m := n.record().Membership
	return Formation{ID: m.Formation, Generation: m.Generation, Predecessors: m.Predecessors}
}

// lineage decides what this node does when a peer's status belongs to another formation. That happens when, for example, node a
// is recovered while b and c are down, and b later returns with its old data. Both formations could accept messages, so the
// superseded node (here b) must yield. A node without data joins the winner. A node with data is fenced: its data directory is
// excluded, and may never serve again.
//
// A recovered node starts as pending: it runs no replica until it has checked that no predecessor is still serving. The node then
// confirms the recovery, or else abandons it. internal/membership/lineage.go explains the rules that choose the winner.
type lineage struct{ node *Node }

var errOtherFormation = errors.New("its data directory belongs to another cluster with the same name, or to this " +
	"cluster before a recovery or a restore; to make it a member, move that directory away and start the node again")

var (
	errPending    = errors.New("it was recovered, and has not checked the other members yet")
	errNewCluster = errors.New("it serves in another cluster, which has formed from empty data directories")
)

// handlePeerStatus compares the formation in a peer's status with this node's formation, and may fence this node or move it to
// the peer's formation. After an error, the caller must ignore the rest of the status.
func (l lineage) handlePeerStatus(s *membership.NodeStatus) error {
	n := l.node
	own := n.record().Membership
	theirs := s.Membership
	switch {
	case !theirs.Member():
		// The peer belongs to no formation yet, so nothing conflicts. Accept the status, which Node.form needs to form a cluster.
		return nil
	case theirs.Pending && !s.Excluded:
		// The peer was recovered and is still pending. Its recovery may yet be abandoned, so this node must neither join the peer
		// nor yield to it. A peer whose recovery was abandoned stays Pending but is also Excluded, and the later cases handle it.
		return errPending
	case !own.Member() && s.Excluded:
		// This node has no formation yet, and must not join one on the word of an excluded peer.
		return errOtherFormation
	case !own.Member():
		// This node has no formation yet. Node.form decides whether it joins the peer's formation.
		return nil
	case theirs.Formation == own.Formation && own.NoPeerJoined:
		// This node was recovered, and the peer is the first to join it. Record that, because a formation that peers have joined
		// wins against a competing recovery that none has joined.
		return n.updateRecord(func(r *journal.Record) { r.Membership.NoPeerJoined = false })
	case theirs.Formation == own.Formation:
		return nil
	}
	// The peer belongs to another formation. Decide whether this node yields.
	switch {
	case s.Excluded || l.rejectsFormation(theirs):
		// Do not yield: the peer is excluded, or its formation was recovered from a removed or replaced member.
	case s.Serving && s.Disowns:
		// The original cluster still has a leader, and reports that this node's formation was recovered from a removed or
		// replaced member. So this node yields.
		n.exclude(fmt.Sprintf("this data directory belongs to a cluster that was recovered from a removed or replaced member, "+
			"and the original cluster is still serving (reported by node %s); %s", membership.NodeOf(s.Self), fenceRemedy))
	case s.Serving && own.Pending && own.Succeeds(theirs):
		// This node's recovery is pending, but the original cluster still has a leader. Abandon the recovery, because that leader
		// may have accepted messages that this directory lacks.
		l.abandon(s)
	case s.Serving && own.Pending && theirs.Generation == 0 && l.claimed(s):
		// This node's recovery is pending, and the peer serves in a new cluster that formed from empty directories and lists this
		// node. Confirming the recovery would fence that cluster, which may have accepted messages, so the operator must choose
		// which data to keep. Until then, errNewCluster makes awaitPeers keep this node pending.
		n.setProblem("this node was recovered, but other members serve in a cluster that has formed from empty data directories; " +
			"this node waits; to keep its data, stop them, move their data directories away and start them again; " +
			"to keep theirs, move this data directory away")
		return errNewCluster
	case !theirs.Supersedes(own, l.claimed(s)):
		// This node is not superseded. If the peer has to yield, the peer learns that from this node's status.
	case hasData(n.cfg.Store):
		// This node is superseded, but may hold messages that the winning formation lacks. Stop, and keep the files.
		n.exclude(fenceReason(own, s))
	case s.Roster != nil && membership.Staying(*s.Roster, n.Name()):
		// This node is superseded, has no data to lose, and is in the winner's Roster (member list), so it joins the winner.
		return l.follow(own, s)
	case s.Roster != nil:
		// This node is superseded, and is missing from the winning formation's Roster or is leaving.
		n.exclude(fenceReason(own, s))
	}
	// The peer is in another formation, so the caller must ignore its status. No case above matches if this node is superseded,
	// has no data, and s is a status request, which carries no Roster. This node then decides whether to join when it next polls
	// the peer, and gets the Roster in the response.
	return errOtherFormation
}

// rejectsFormation reports whether a peer's formation was recovered from a directory that this node knows was removed or
// replaced.
func (l lineage) rejectsFormation(theirs membership.Membership) bool {
	rec := l.node.record()
	formation, s, ok := theirs.Fork(rec.Membership)
	// s is the directory that the peer's recovery ran on, and formation is the formation that the directory belonged to.
	// ReplacedIn compares log indexes, which are comparable only within one formation. So it applies only if that formation is
	// this node's current formation.
	return ok && (s.RemovedIn(rec.Roster) || (formation == rec.Membership.Formation && s.ReplacedIn(rosterConfiguration(l.node.cfg.Store))))
}

// rosterConfiguration returns the latest Raft configuration of group 0, which commits the Roster, and the configuration's log
// index. It returns zero values if the configuration cannot be read. The group does not have to be open.
func rosterConfiguration(store *storage.Store) (hraft.Configuration, uint64) {
	if slices.Contains(store.Groups(), membership.RosterGroup) {
		if state, err := store.State(membership.RosterGroup); err == nil {
			if c, index, err := latestConfiguration(store.Log(membership.RosterGroup), state); err == nil {
				return c, index
			}
		}
	}
	return hraft.Configuration{}, 0
}

// abandon cancels a pending recovery and excludes this directory, because s shows that a predecessor is still serving. It does
// nothing if confirm has already run.
func (l lineage) abandon(s *membership.NodeStatus) {
	n := l.node
	n.roster.writeMu.Lock()
	defer n.roster.writeMu.Unlock()
	if !n.record().Membership.Pending || n.excluded.Err() != nil {
		return
	}
	if err := n.updateRecord(func(r *journal.Record) { recordPeerRun(r, s) }); err != nil {
		n.logger.Error("cannot persist that a member of the original cluster has run", "error", err)
	}
	n.exclude(fmt.Sprintf("this data directory was recovered, but the original cluster still has a quorum and is serving "+
		"(reported by node %s), so the recovery is abandoned; %s", membership.NodeOf(s.Self), abandonRemedy))
}

// abandonRemedy tells the operator what to do after an abandoned recovery. A recovery is abandoned as soon as one group of the
// original cluster has a leader, although other groups may have none. The recovered directory may hold the only copy of such a
// group, so the operator must check before moving the directory away.
const abandonRemedy = "if `posthouse cluster status` there shows a leader for every group, move this directory away and start " +
	"the node with an empty one; otherwise keep the directory, stop all members, and repeat the recovery with new exports of their shards"

// confirm ends the pending state of a recovered directory, unless abandon has already run.
func (l lineage) confirm() error {
	n := l.node
	n.roster.writeMu.Lock()
	defer n.roster.writeMu.Unlock()
	if !n.record().Membership.Pending || n.excluded.Err() != nil {
		return nil
	}
	defer n.peers.PollAll()
	return n.updateRecord(func(r *journal.Record) {
		r.Membership.Pending = false
		r.Inventory = nil // Inventory describes the replicas as they were in the old formation, and they are about to change.
	})
}

// contacted handles a status request from a member of another formation. The request carries the sender's status. If connections
// between nodes are authenticated, contacted acts on that status. Otherwise anyone could have forged the status, so the request
// can only make this node poll the sender's address.
func (l lineage) contacted(request *membership.NodeStatus) {
	n := l.node
	if n.cfg.Authenticated {
		_ = l.handlePeerStatus(request) // Act on the request itself, because this node may be unable to poll the sender.
	}
	// If the sender claims to supersede this node, poll the sender's address to verify the claim without delay.
	if !request.Excluded && n.excluded.Err() == nil && request.Membership.Supersedes(n.record().Membership, false) {
		n.peers.PollNow(membership.NodeOf(request.Self))
	}
}

// claimed reports whether the Roster in the peer's status s has a member with this node's name and address, that is, whether the
// peer's formation considers this node its member.
func (l lineage) claimed(s *membership.NodeStatus) bool {
	if s.Roster == nil {
		return false
	}
	self, _ := l.node.roster.current().Node(l.node.Name())
	listed, ok := s.Roster.Node(self.Name)
	return ok && listed.Address == self.Address
}

func fenceReason(own membership.Membership, s *membership.NodeStatus) string {
	event := "the cluster was recovered without this data directory"
	switch theirs := s.Membership; {
	case theirs.Succeeds(own):
	case theirs.SharesPredecessor(own):
		event = "the cluster was recovered from more than one data directory, and another one has prevailed"
	default:
		event = "another cluster has taken the place of the one that this data directory belongs to"
	}
	return fmt.Sprintf("%s (reported by node %s); %s", event, membership.NodeOf(s.Self), fenceRemedy)
}

const fenceRemedy = "the directory is unchanged, and may hold messages that the cluster lacks; " +
	"to rejoin, move it away and start the node with an empty one"

// hasData reports whether any group has log entries or a state. A damaged or unreadable group counts as having data.
func hasData(store *storage.Store) bool {
	return slices.ContainsFunc(store.Groups(), func(id uint32) bool {
		if id >= journal.FirstReservedGroup {
			return false
		}
		state, err := store.State(id)
		return err != nil || state.Applied() != 0 || store.Log(id).Last() != 0 || store.Log(id).Damage() != nil
	})
}

// follow moves this node, which has no data, to the formation of the peer that sent s. Entries from the old formation may still
// arrive, but are harmless: the new leaders' logs start at far higher indexes, so a snapshot replaces those entries.
func (l lineage) follow(old membership.Membership, s *membership.NodeStatus) error {
	n := l.node
	n.roster.writeMu.Lock()
	defer n.roster.writeMu.Unlock()
	if n.record().Membership.Formation != old.Formation || n.excluded.Err() != nil {
		return errOtherFormation // the next poll decides again
	}
	if err := n.updateRecord(func(r *journal.Record) { r.Membership, r.Roster = s.Membership.Joined(), *s.Roster }); err != nil {
		return err
	}
	for _, g := range n.allGroups() {
		if g.instance() != nil {
			g.reopen("the node has joined the recovered cluster")
		}
	}
	n.roster.publish()
	n.logger.Info("this node has no data, and joins the recovered cluster", "formation", s.Membership.Formation)
	n.peers.PollAll()
	return nil
}

// awaitPeers delays the start of a replica until each peer has been polled. Otherwise two members of a superseded formation that
// return together could elect a leader before they are fenced. The wait lasts at most liveTimeout, and is skipped if the group
// has a leader.
//
// On a pending node, awaitPeers then confirms the recovery, but not while either of these holds:
//   - A member of a predecessor is polling this node, and this node does not list that member. The member was added later, so
//     the recovered directory is outdated (see unlisted_caller.go).
//   - A peer serves in a cluster that has formed from empty directories.
func (l lineage) awaitPeers(g *Group) error {
	ctx, cancel := context.WithTimeout(g.ctx, g.cfg.liveTimeout())
	defer cancel()
	l.node.peers.Await(ctx, func() bool {
		// A peer with neither a response nor an error has not been polled yet.
		unpolled := func(p peerset.State) bool { return p.Last == nil && p.Err == "" }
		return g.peerLeads(0) || !slices.ContainsFunc(l.node.peers.Members(), unpolled)
	})
	newCluster := func(p peerset.State) bool { return p.Err == errNewCluster.Error() }
	for n := l.node; g.ctx.Err() == nil && n.record().Membership.Pending && n.excluded.Err() == nil; {
		if n.unlistedCallers.mayConfirm() && !slices.ContainsFunc(n.peers.Members(), newCluster) {
			return l.confirm()
		}
		tick.Sleep(g.ctx, reportInterval)
	}
	return nil
}
