package raft

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/raft/internal/journal"
	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/storage"
)

// A replica whose files are damaged is repaired by reseeding: the replica discards its log, and any state that depends on the
// log, rejoins the group as a new member, and gets a fresh copy from the leader. The group thereby loses a copy of the data and a
// voter, so the replica waits until the other replicas have a quorum without it (canReseed). Meanwhile:
//
//   - A replica that has lost entries or votes does not run, because it could help elect a leader that lacks the lost entries.
//   - A replica that has lost only payloads runs as a witness, which votes but does not serve. Payloads are the bytes of old log
//     entries, such as message bodies, that the state still points to after Raft has truncated the log. Raft's log and vote are
//     intact, so a witness votes, appends and applies as usual. A witness must not read a payload, and so accepts no proposals
//     and sends no snapshot. A witness does campaign: it cannot vote for a candidate with a shorter log, so it may be the only
//     replica that can win. If elected, the witness replicates its log and then transfers the leadership.
//
// Witnesses are needed when, for example, the group is on nodes A, B and C, and C's data directory was replaced. Leader A finds a
// damaged payload while copying the group to C. The old replica of C has been removed, and the new replica does not vote yet, so
// the only voters are A and B. If A stopped voting, the group would never have a leader again.

var errWitness = errors.New("the replica has a damaged payload")

// findDamage returns the reason why this replica must be reseeded, or nil. Either the state is missing and the log is truncated,
// or storage reports damage. On a single node, checkConsistency reports the first case instead.
func (g *Group) findDamage() error {
	if first := g.log.First(); !g.node.roster.singleMember() && first > 1 && g.state.Applied() == 0 {
		return fmt.Errorf("group %d: the log starts at index %d, but the state is missing", g.id, first)
	}
	return g.log.Damage()
}

// canWitness reports whether a replica with the given damage may run as a witness.
func (g *Group) canWitness(damage error) bool {
	d, ok := errors.AsType[*storage.DamagedError](damage)
	return ok && d.PayloadsOnly && !g.node.roster.singleMember()
}

// repair waits until canReseed is true, and then reseeds the replica. Meanwhile the replica runs as a witness if possible. repair
// returns early if the group closes or fails.
func (g *Group) repair(damage error) {
	if g.node.roster.singleMember() {
		// There is no other copy to reseed from.
		g.fail(fmt.Errorf("%w: %w; %s", ErrInconsistent, damage, storage.RemedySingleNode))
		return
	}
	// ctx ends when the group can do without this replica, or closes.
	ctx, cancel := context.WithCancel(g.ctx)
	defer cancel()
	g.wg.Go(func() {
		g.node.peers.Await(ctx, g.canReseed)
		cancel()
	})
	if g.canWitness(damage) {
		g.logger.Error("replica is damaged; it votes but does not serve until the other nodes can reseed it", "error", damage)
		g.runInstances(ctx)
	} else {
		g.logger.Error("replica is damaged; it does not vote or serve until the other nodes can reseed it", "error", damage)
		<-ctx.Done()
	}
	// Check isDamaged again, because a witness may meanwhile have discarded its log to free disk space.
	if g.ctx.Err() == nil && g.Err() == nil && g.isDamaged() {
		g.reseed("discarded the damaged log")
	}
}

// canReseed reports whether a peer is the leader, and has a quorum of running voters without this replica. Two witnesses must not
// each count on the other's vote and both discard their logs. So a witness counts another witness only if that node's name sorts
// after its own: witness A may count on witness B, but B may not count on A.
func (g *Group) canReseed() bool {
	var leader *membership.GroupStatus
	var running []string
	for s, gs := range g.peerReplicas() {
		if gs.Leader && (leader == nil || gs.Term > leader.Term) {
			leader = gs
		}
		// A peer lists voters only while its Raft is running. A damaged peer that is running is a witness.
		if len(gs.Voters) > 0 && (!gs.Damaged || membership.NodeOf(s.Self) > g.node.Name()) {
			running = append(running, gs.Replica)
		}
	}
	if leader == nil {
		return false
	}
	running = slices.DeleteFunc(running, func(id string) bool { return !slices.Contains(leader.Voters, id) })
	return len(running) > len(leader.Voters)/2
}

// reseed discards the log and any state that depends on the log, gives the replica a new ID, and logs the event. An error fails
// the group. The replica's Raft instance must be closed.
func (g *Group) reseed(event string) {
	if g.startGeneration(g.log.Reseed) {
		g.logger.Warn(event+"; the replica rejoins as a new member", "replica", g.Replica())
	}
}

// startGeneration begins a new, empty log: it calls discard, which is Log.Reseed or Log.Discard, and gives the replica a new ID.
// After an error it fails the group and returns false. The Raft instance must be closed.
func (g *Group) startGeneration(discard func() error) bool {
	g.catchUp.reached.Store(false)
	g.sender.Close() // ends any snapshot transfers left from when this replica led
	g.receiver.DropStaged()
	// A state that outlives its log looks to checkConsistency as if entries were lost. Record that this is deliberate, and do so
	// before discarding the log, in case of a crash in between.
	applied := g.state.Applied()
	err := g.node.updateRecord(func(r *journal.Record) { r.Reseeded[g.id] = applied })
	if err == nil {
		err = discard()
	}
	if err == nil && g.state.Applied() != applied {
		err = g.fsm.load() // the state was discarded with the log
	}
	if err != nil {
		g.fail(fmt.Errorf("discard the log: %w", err))
		return false
	}
	g.snapshots.SetLast(0, 0) // Forget the last snapshot's index and term. If the state was kept, Group.open reads them again.
	g.status.reseeded(membership.ServerID(g.node.self, g.log.Generation()))
	return true
}

// isDamaged reports whether this replica was found damaged at opening, and has not been reseeded since.
func (g *Group) isDamaged() bool { return g.status.isDamaged() }
