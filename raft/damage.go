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

// A damaged replica is reseeded: it discards its log, and a state that depends on it, and rejoins as a new member. That
// destroys a copy and a vote, so it waits until the group can do without both (canReseed). Meanwhile:
//
//   - A replica that has lost entries or votes does not run, because it could help elect a leader that lacks them.
//   - A replica that has lost only payloads of truncated entries runs as a witness. Its log and vote are intact, so it
//     votes, appends and applies as usual. It never reads a payload: it starts no epoch and sends no snapshot. It does
//     campaign, because it cannot vote for a shorter log. If it wins, it replicates its log and hands over.
//
// Without witnesses, a leader that finds a damaged payload while it copies the group to a replaced node would leave one
// voter of two, and the group would never have a leader again.

var errWitness = errors.New("the replica has a damaged payload")

// findDamage returns the reason why this replica must be reseeded, or nil. Either its state is missing and the log is
// truncated, or storage reports damage. On a single node, checkConsistency reports the first case.
func (g *Group) findDamage() error {
	if first := g.log.First(); !g.node.roster.singleMember() && first > 1 && g.state.Applied() == 0 {
		return fmt.Errorf("group %d: the log starts at index %d, but the state is missing", g.id, first)
	}
	return g.log.Damage()
}

// canWitness reports whether a replica with the given damage may run.
func (g *Group) canWitness(damage error) bool {
	d, ok := errors.AsType[*storage.DamagedError](damage)
	return ok && d.PayloadsOnly && !g.node.roster.singleMember()
}

// repair waits for canReseed, as a witness if possible, and then reseeds the replica. It returns early if the group
// closes or fails.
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
	if g.ctx.Err() == nil && g.Err() == nil && g.isDamaged() { // a witness may have been discarded for space
		g.reseed("discarded the damaged log")
	}
}

// canReseed reports whether a peer leads, and has a quorum of running voters without this replica. Witnesses are
// reseeded in the order of their names, so this replica counts only on those that will wait for it.
func (g *Group) canReseed() bool {
	var leader *membership.GroupStatus
	var running []string
	for s, gs := range g.peerReplicas() {
		if gs.Leader && (leader == nil || gs.Term > leader.Term) {
			leader = gs
		}
		// Voters is empty unless the peer's Raft is running, so a damaged peer that passes this test is a witness.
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

// reseed discards the log and a state that depends on it, gives the replica a new ID, and logs the event. An error fails
// the group. No instance may be open.
func (g *Group) reseed(event string) {
	if g.startGeneration(g.log.Reseed) {
		g.logger.Warn(event+"; the replica rejoins as a new member", "replica", g.Replica())
	}
}

// startGeneration calls discard, which is Reseed or Discard of the log, and gives the replica a new ID. After an error it
// fails the group and returns false. No instance may be open.
func (g *Group) startGeneration(discard func() error) bool {
	g.catchUp.reached.Store(false)
	g.sender.Close() // transfers left from when this replica led
	g.receiver.DropStaged()
	// A state that is kept will be ahead of the empty log, and checkConsistency accepts that only up to the recorded
	// index. Record it before the log goes, in case of a crash in between.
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
	g.snapshots.SetLast(0, 0) // open reads the record again if the state was kept
	g.status.reseeded(membership.ServerID(g.node.self, g.log.Generation()))
	return true
}

// isDamaged reports whether this replica was damaged when it was opened, and has not been reseeded since.
func (g *Group) isDamaged() bool { return g.status.isDamaged() }
