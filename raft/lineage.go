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

// lineage applies the rules for formations that meet to the statuses that a node receives. They are explained in
// internal/membership/lineage.go.
type lineage struct{ node *Node }

var errOtherFormation = errors.New("its data directory belongs to another cluster with the same name, or to this " +
	"cluster before a recovery or a restore; to make it a member, move that directory away and start the node again")

var (
	errPending    = errors.New("it was recovered, and has not checked the other members yet")
	errNewCluster = errors.New("it serves in another cluster, which has formed from empty data directories")
)

// handlePeerStatus handles the status of a peer. It returns an error if the status must not count for anything else.
func (l lineage) handlePeerStatus(s *membership.NodeStatus) error {
	n := l.node
	own := n.record().Membership
	theirs := s.Membership
	switch {
	case !theirs.Member():
		// The peer has no formation that could conflict, and forming a cluster needs its status.
		return nil
	case theirs.Pending && !s.Excluded:
		// The peer's recovery may still be abandoned, so this node must neither join it nor yield to it. An
		// abandoned recovery stays pending, but is also excluded, and the later cases handle that.
		return errPending
	case !own.Member() && s.Excluded:
		// This node must not join a formation on the word of an excluded directory.
		return errOtherFormation
	case !own.Member():
		// Node.form decides whether this node joins the peer's formation.
		return nil
	case theirs.Formation == own.Formation && own.NoPeerJoined:
		// The first peer has joined this recovered node, which now ranks higher against rivals; see Supersedes.
		return n.updateRecord(func(r *journal.Record) { r.Membership.NoPeerJoined = false })
	case theirs.Formation == own.Formation:
		return nil
	}
	// The peer belongs to another formation. Decide whether this node yields.
	switch {
	case s.Excluded || l.rejectsFormation(theirs):
		// Neither an excluded directory nor a recovery of a former member may fence this node.
	case s.Serving && s.Disowns:
		// Disowns is the peer's result of disowns for this node: this node's formation was recovered from a member that
		// the original cluster had removed or replaced. And the original has a leader.
		n.exclude(fmt.Sprintf("this data directory belongs to a cluster that was recovered from a removed or replaced member, "+
			"and the original cluster is still serving (reported by node %s); %s", membership.NodeOf(s.Self), fenceRemedy))
	case s.Serving && own.Pending && own.Succeeds(theirs):
		// The original cluster has a leader, which may have accepted messages that this directory lacks.
		l.abandon(s)
	case s.Serving && own.Pending && theirs.Generation == 0 && l.claimed(s):
		// Once confirmed, this node would fence a cluster that may have accepted messages. The operator must choose
		// which data to keep, and awaitPeers keeps this node pending while the error lasts.
		n.setProblem("this node was recovered, but other members serve in a cluster that has formed from empty data directories; " +
			"this node waits; to keep its data, stop them, move their data directories away and start them again; " +
			"to keep theirs, move this data directory away")
		return errNewCluster
	case !theirs.Supersedes(own, l.claimed(s)):
		// This node stays. If the peer has to yield, it finds that out from this node's status.
	case hasData(n.cfg.Store):
		// This node is superseded. It may hold messages that the winner lacks, so it stops and retains its files.
		n.exclude(fenceReason(own, s))
	case s.Roster != nil && membership.Staying(*s.Roster, n.Name()):
		// This node is superseded, has nothing to lose, and is a member of the winner.
		return l.follow(own, s)
	case s.Roster != nil:
		// This node is superseded, and the winner has no place for it.
		n.exclude(fenceReason(own, s))
	}
	// A request carries no Roster, so a superseded node without data decides only when it gets a response.
	return errOtherFormation
}

// rejectsFormation reports whether another formation was recovered from a directory that this node knows to be removed or replaced.
func (l lineage) rejectsFormation(theirs membership.Membership) bool {
	rec := l.node.record()
	formation, s, ok := theirs.Fork(rec.Membership)
	// Configuration indexes are comparable only within one formation, so only the recovered one can show a replacement.
	return ok && (s.RemovedIn(rec.Roster) || (formation == rec.Membership.Formation && s.ReplacedIn(rosterConfiguration(l.node.cfg.Store))))
}

// rosterConfiguration returns the latest configuration of membership.RosterGroup and its index, or zero values if it
// cannot be read. It does not need the group to be open.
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

// abandon excludes a recovered directory in favor of the predecessor in s, unless confirm was first.
func (l lineage) abandon(s *membership.NodeStatus) {
	n := l.node
	n.roster.writeMu.Lock()
	defer n.roster.writeMu.Unlock()
	if !n.record().Membership.Pending || n.excluded.Err() != nil {
		return
	}
	if err := n.updateRecord(func(r *journal.Record) { noteRun(r, s) }); err != nil {
		n.logger.Error("cannot persist that a member of the original cluster has run", "error", err)
	}
	n.exclude(fmt.Sprintf("this data directory was recovered, but the original cluster still has a quorum and is serving "+
		"(reported by node %s), so the recovery is abandoned; %s", membership.NodeOf(s.Self), abandonRemedy))
}

// One group with a leader is enough to abandon a recovery, because it may have accepted messages. The directory can
// still hold the only copy of another group.
const abandonRemedy = "if `posthouse cluster status` there shows a leader for every group, move this directory away and start " +
	"the node with an empty one; otherwise keep the directory, stop all members, and repeat the recovery with new exports of their shards"

// confirm ends the pending state of a recovered directory, unless abandon was first.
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
		r.Inventory = nil // the groups are about to get entries of the new formation
	})
}

// contacted handles a request from a member of another formation. Anyone can send one unless the connection is
// authenticated, so it otherwise only makes this node poll the sender's address.
func (l lineage) contacted(request *membership.NodeStatus) {
	n := l.node
	if n.cfg.Authenticated {
		_ = l.handlePeerStatus(request) // this node may be unable to reach the sender
	}
	// If the sender claims to supersede this node, a response from its address settles that without delay.
	if !request.Excluded && n.excluded.Err() == nil && request.Membership.Supersedes(n.record().Membership, false) {
		n.peers.PollNow(membership.NodeOf(request.Self))
	}
}

// claimed reports whether the Roster in a status has a member with this node's name and address.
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

// hasData reports whether any group has entries or a state, or may have had some.
func hasData(store *storage.Store) bool {
	return slices.ContainsFunc(store.Groups(), func(id uint32) bool {
		if id >= journal.FirstReservedGroup {
			return false
		}
		state, err := store.State(id)
		return err != nil || state.Applied() != 0 || store.Log(id).Last() != 0 || store.Log(id).Damage() != nil
	})
}

// follow moves a directory without data from the formation old to that of s. Entries of the old formation that arrive
// meanwhile are harmless: the new leaders' logs start far beyond them, so snapshots replace them.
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

// awaitPeers delays the start of a replica until each peer has been polled, so that two old members that return
// together are fenced before they elect a leader. It waits at most liveTimeout, and not at all if the group has a leader.
// A pending node also listens for strangers (see unlisted_caller.go). It waits for as long as one from a predecessor calls, or
// a peer serves in a cluster that has formed from empty directories. It then confirms its recovery.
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
