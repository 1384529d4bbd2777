package raft

// This file keeps a change of leader from restarting a snapshot transfer to a follower from the beginning. Only the source, the
// replica that began the transfer, can resume it, because only the source holds the exported state and the log entries that
// follow it. So a source that loses the leadership keeps both, and advertises the transfer in GroupStatus.SourceTerm. The new
// leader then gives the leadership back instead of starting over.
//
// For example, leader a is sending a snapshot to follower e when a pauses for 2 s, and b is elected. b sees the SourceTerm of a,
// waits up to 6 s (twice RPCTimeout) for a to catch up, and transfers the leadership back. If a does not recover in time, b sends
// its own snapshot.
//
// The source could also finish the copy as a follower. But then every voter would have to keep the log entries that follow the
// snapshot, because any voter might be the leader when the copy ends.

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/peerset"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/tick"
)

// repeatSuspensionWindow separates a single pause from a lasting fault. The watchdog disconnects a replica that stalls, for
// example on a slow disk. A source that is disconnected twice within this time does not get the leadership back.
const repeatSuspensionWindow = time.Minute

// sourceTerm returns the term in which this replica last offered a snapshot that it can still resume. The result is 0 if there is
// no such snapshot, or if the leadership must not go back to this replica.
func (g *Group) sourceTerm() uint64 {
	isDegraded := g.status.wasSuspendedTwiceWithin(repeatSuspensionWindow)
	g.node.mu.Lock()
	defer g.node.mu.Unlock()
	if isDegraded || g.node.closed {
		return 0
	}
	return g.sender.SourceTerm()
}

// yieldToSource is called before the leader sends a snapshot to follower. It tries to give the leadership back to the source, for
// as long as inTerm reports that this replica still leads. It returns nil if this replica should send the snapshot itself.
func (inst *instance) yieldToSource(follower string, inTerm func() bool) error {
	g := inst.group
	start := time.Now()
	for inTerm() {
		peer, found := g.newerSource()
		if !found || peer.Name == membership.NodeOf(follower) {
			return nil // There is no usable source, or the source is the very follower that needs the snapshot, and so cannot lead.
		}
		// Wait only briefly for the source, because the group may be unable to commit until the follower has a snapshot.
		waited := max(time.Since(start), time.Since(peer.Received))
		if waited > 2*g.cfg.RPCTimeout+g.DiskAllowance() {
			return nil
		}
		pause := reportInterval
		if inst.canYieldTo(peer) {
			g.logger.Info("returning leadership to the node that can resume a snapshot transfer", "to", peer.Name)
			err := g.TransferLeadership(inst.ctx, peer.Name)
			if err == nil {
				break
			}
			g.logger.Warn("leadership transfer failed", "to", peer.Name, "error", err)
			pause = g.cfg.RPCTimeout // Retry less often, because each attempt pauses the group's commands.
		}
		if !tick.Sleep(inst.ctx, pause) {
			return ErrClosed
		}
	}
	return ErrNotLeader
}

// newerSource returns the voter that has offered a snapshot most recently. found is false if that voter is this replica or should
// not lead. Voters that are not live are included, because they may only have paused.
func (g *Group) newerSource() (peer peerset.State, found bool) {
	newest := g.sender.SourceTerm()
	for _, m := range g.Members() {
		p := g.node.peers.Get(m.Node)
		if !m.Voter || p.Last == nil {
			continue
		}
		gs := p.Last.Group(g.id)
		// Skip all but the source with the newest term. A follower keeps only the chunks of the snapshot that it was offered
		// last, so earlier sources cannot resume.
		if gs == nil || gs.Replica != m.Replica || gs.SourceTerm <= newest {
			continue
		}
		peer = p
		newest = gs.SourceTerm
		isHealthy := !gs.Damaged && p.Last.Level < storage.SpaceFull && !g.status.lastHandover().Penalizes(p.Name)
		found = isHealthy && slices.Contains(g.preferredNodes([]string{g.node.Name(), p.Name}), p.Name)
	}
	return peer, found
}

// canYieldTo reports whether a source has recovered from the fault that cost it the leadership.
func (inst *instance) canYieldTo(p peerset.State) bool {
	g := inst.group
	l := g.Leadership()
	gs := p.Last.Group(g.id)
	follows := p.Live && gs.Term == l.Term && gs.Last >= inst.caughtUpIndex() && inst.trans.Responds(gs.Replica)
	isStalled := p.Last.SyncTime > g.stallLimit()/2 || g.stallReports().Isolated(p.Name, g.CommittedVoters())
	return l.Leader && follows && !isStalled
}
