package raft

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/storage"
)

// spaceGuard keeps a replica that is low on disk space from blocking the group, and lets the replica recover without an operator.
// A disk counts as full when fewer than Store.FullSpace bytes are free, or when writes are waiting for space.
//
//  1. While the other replicas form a quorum, the replica refuses entries and snapshots that would leave less than half of
//     Store.FullSpace free, and so falls behind. A replica that filled its disk completely could not even store the entries that
//     delete the backlog.
//  2. If a copy of the leader's replica would fit in place of the local data, the replica discards its data and rejoins as a new
//     member, like a damaged replica (see damage.go). A snapshot therefore needs no room for a second copy.
//  3. The replica discards its data only while every other node of the group is a healthy voter that is further ahead. This rule
//     protects a copy that might still be needed. Raft's safety does not depend on the rule, because the emptied replica gets a
//     new Raft ID (membership.ServerID), and never votes under the old ID.
//
// For example, with a FullSpace of 256 MiB, a follower with 10 GiB of data refuses entries once less than 128 MiB is free. When
// consumers have shrunk the leader's replica to 2 GiB, the follower discards its 10 GiB and receives a snapshot.
//
// Rejoining under the old Raft ID would avoid the membership changes. But the replica would then vote in elections although it
// has lost entries that it acknowledged, so a leader without those entries could win.
type spaceGuard struct {
	group        *Group
	reportedSize atomic.Int64 // the replica's disk usage in bytes, as reported to peers, or 0
	discardFor   atomic.Int64 // the leader's size in bytes while a discard is requested, or 0
	measured     time.Time    // when spaceGuard.check last set reportedSize
}

// sizeInterval is how often a replica measures its size while no disk is full.
const sizeInterval = 3 * time.Second

// minFree returns the bytes that a replica leaves free while the group can commit without the replica.
func (sg *spaceGuard) minFree() int64 { return sg.group.cfg.Store.FullSpace() / 2 }

// healthyPeers returns the leader's status, or nil if no live peer leads, and the statuses of the healthy peers. A healthy peer
// is live, votes in the leader's term, is undamaged and has disk space. The leader can be among them.
func (sg *spaceGuard) healthyPeers() (leader *membership.GroupStatus, healthy []*membership.GroupStatus) {
	for s, gs := range sg.group.peerReplicas() {
		if gs.Leader && (leader == nil || gs.Term > leader.Term) {
			leader = gs
		}
		if slices.Contains(gs.Voters, gs.Replica) && !gs.Damaged && s.Level < storage.SpaceFull {
			healthy = append(healthy, gs)
		}
	}
	return leader, slices.DeleteFunc(healthy, func(gs *membership.GroupStatus) bool {
		return leader == nil || gs.Term != leader.Term || !slices.Contains(leader.Members, gs.Replica)
	})
}

// peersHaveQuorum reports whether the group can commit entries without this replica.
func (sg *spaceGuard) peersHaveQuorum() bool {
	leader, healthy := sg.healthyPeers()
	return leader != nil && len(healthy) > len(leader.Voters)/2
}

// refusesEntries reports whether this replica must refuse new entries to save its remaining disk space.
func (sg *spaceGuard) refusesEntries() bool {
	space := sg.group.node.space()
	return space.Total > 0 && space.Free < sg.minFree() && sg.peersHaveQuorum()
}

// check runs every truncateInterval, and refreshes reportedSize when due. On a follower that refuses entries, check also requests
// a discard if the leader's replica would fit in place of the local data.
func (sg *spaceGuard) check() {
	g := sg.group
	isFull := func(r Report) bool { return r.Live && r.DiskLevel == storage.SpaceFull }
	followerNeedsSize := g.Leadership().Leader && slices.ContainsFunc(g.Reports(), isFull)
	if followerNeedsSize || time.Since(sg.measured) >= sizeInterval {
		size, _, _ := g.state.DiskUsage() // 0 after an error, which means unknown
		sg.reportedSize.Store(size)
		sg.measured = time.Now()
	}
	if sg.refusesEntries() {
		if leader, _ := sg.healthyPeers(); leader != nil {
			sg.requestDiscard(leader.Size)
		}
	}
}

// admitOffer returns an error that wraps storage.ErrNoSpace if an offered snapshot of size bytes is not expected to fit on the
// disk. others is the space that other groups need for the snapshots that they are receiving. A replica that the quorum needs
// accepts the offer regardless, because size is only an upper estimate.
func (sg *spaceGuard) admitOffer(im *storage.Import, size, others int64) error {
	space := sg.group.cfg.Store.PollSpace()
	needed := max(size-im.Staged(), 0) + others + sg.minFree()
	if space.Total == 0 || space.Free >= needed || !sg.peersHaveQuorum() {
		return nil
	}
	return fmt.Errorf("%w: the snapshot needs about %d bytes, and %d are free", storage.ErrNoSpace, needed, space.Free)
}

// requestDiscard makes Group.run discard the replica if shouldDiscard allows it.
func (sg *spaceGuard) requestDiscard(leaderSize int64) {
	g := sg.group
	if g.instance() != nil && sg.shouldDiscard(leaderSize) {
		sg.discardFor.Store(leaderSize)
		g.reopen("the replica is outdated, and its disk space is needed")
	}
}

// shouldDiscard reports whether this replica is expendable, and a copy of the leader's replica would fit only after discarding
// this replica. leaderSize is in bytes, or 0 if unknown.
func (sg *spaceGuard) shouldDiscard(leaderSize int64) bool {
	g := sg.group
	_, healthy := sg.healthyPeers()
	applied, _, _ := g.fsm.current()
	lags := func(gs *membership.GroupStatus) bool { return gs.Applied <= applied || gs.Last < g.log.Last() }
	others := len(g.node.peers.Members())
	if roster := g.node.roster.current(); membership.Placed(roster, g.id) {
		others = len(roster.Placement[g.id]) - 1
	}
	// Every other node of the group must be a healthy voter that is ahead of this replica, and there must be at least two of
	// them.
	if leaderSize <= 0 || len(healthy) < max(others, 2) || slices.ContainsFunc(healthy, lags) {
		return false
	}
	_, freed, err := g.state.DiskUsage()
	space := g.cfg.Store.PollSpace()
	// Discarding must be both necessary and sufficient: the copy does not fit next to this replica, and the disk is not full once
	// the copy has replaced this replica.
	left := space.Free - leaderSize
	return err == nil && !space.Waiting && left < sg.minFree() && left+freed >= g.cfg.Store.FullSpace()
}

// discardIfRequested completes requestDiscard. The Raft instance must be closed. Because closing takes time, the conditions are
// checked again.
func (sg *spaceGuard) discardIfRequested() {
	g := sg.group
	size := sg.discardFor.Swap(0)
	if errors.Join(g.ctx.Err(), g.Err()) == nil && sg.shouldDiscard(size) {
		g.reseed("discarded the outdated replica to make room for a snapshot")
	}
}
