package raft

import (
	"errors"
	"fmt"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/raftstore"
	"github.com/posthouse/posthouse/raft/internal/snapshot"
)

var (
	errFenced       = errors.New("the replica is being reopened")
	errDiskFull     = errors.New("the replica's disk is full")
	errSnapshotBody = errors.New("InstallSnapshot must not have a body")
)

// Admit checks and adjusts an incoming RPC before the RPC reaches the main goroutine of hashicorp/raft, which these comments call
// Raft. Admit returns false if it has answered the RPC itself, and the RPC must not be passed on.
func (inst *instance) Admit(rpc hraft.RPC) bool {
	g := inst.group
	if g.reopening.fenced.Load() {
		rpc.Respond(nil, errFenced)
		return false
	}
	switch req := rpc.Command.(type) {
	case *hraft.AppendEntriesRequest:
		if err := validateAppend(req); err != nil {
			rpc.Respond(nil, err)
			return false
		}
		if len(req.Entries) > 0 && g.space.refusesEntries() {
			// The disk is nearly full, so refuse the entries and fall behind (see spaceGuard). Heartbeats carry no entries and
			// still pass, so the replica keeps following the leader.
			g.catchUp.reached.Store(false)
			rpc.Respond(nil, errDiskFull)
			return false
		}
		adaptAppend(req, g.log.First(), g.snapshots.Last())
	case *hraft.InstallSnapshotRequest:
		return inst.admitSnapshot(rpc, req)
	}
	return true
}

// admitSnapshot is Admit for InstallSnapshot. The request carries no data, because package snapshot transfers the state
// beforehand. So the request is refused if it has a body, or if this replica does not have the state yet.
func (inst *instance) admitSnapshot(rpc hraft.RPC, req *hraft.InstallSnapshotRequest) bool {
	g := inst.group
	if req.Size != 0 {
		rpc.Respond(nil, errSnapshotBody)
		return false
	}
	if _, err := raftstore.DecodeConfiguration(req.Configuration); err != nil {
		rpc.Respond(nil, err)
		return false
	}
	term := inst.raft.CurrentTerm()
	switch {
	case req.Term < term: // from a deposed leader; Raft rejects it
		return true
	case req.LastLogIndex <= g.snapshots.Last().Index:
		// This replica already has that snapshot or a newer snapshot. Installing the snapshot would move Raft's indexes and
		// configuration backwards, so only report success.
		rpc.Respond(&hraft.InstallSnapshotResponse{ProtocolVersion: 3, Term: term, Success: true}, nil)
		return false
	case !g.receiver.CanInstall(req.LastLogIndex):
		rpc.Respond(nil, snapshot.ErrNotStaged)
		return false
	}
	return true
}

// validateAppend rejects an append with an undecodable configuration. Raft would write the entry to the log, and then panic at
// every start.
func validateAppend(req *hraft.AppendEntriesRequest) error {
	for _, e := range req.Entries {
		if e.Type != hraft.LogConfiguration {
			continue
		}
		if _, err := raftstore.DecodeConfiguration(e.Data); err != nil {
			return fmt.Errorf("entry %d: %w", e.Index, err)
		}
	}
	return nil
}

// adaptAppend works around two faults in hashicorp/raft's follower. It takes the first index of this replica's log, or 0 if the
// log is empty, and the replica's latest snapshot.
//
// Fault 1: the follower may commit up to the end of its own log, although entries beyond the request may conflict with the
// leader's log (Raft paper, Figure 2). So if a request carries entries 9 and 10 with commit index 12, adaptAppend lowers the
// commit index to 10.
//
// Fault 2: after a transient failure, a leader retries from an earlier index, which may lie inside the follower's snapshot. The
// follower no longer knows the term at that index and rejects the request. The leader then keeps sending its own, possibly older,
// snapshot. So adaptAppend drops the entries that the snapshot covers, and checks only the snapshot's term. That is safe because
// those entries are committed, so every later leader has the same entries. With a snapshot at index 100 and an empty log, entries
// 98 to 105 are trimmed to 101 to 105.
func adaptAppend(req *hraft.AppendEntriesRequest, first uint64, snap snapshot.Point) {
	prev, n := req.PrevLogEntry, uint64(len(req.Entries))
	req.LeaderCommitIndex = min(req.LeaderCommitIndex, prev+n)
	if prev == 0 && n == 0 {
		return // a heartbeat
	}
	if prev > snap.Index || (first != 0 && first <= prev) {
		return // Raft can check the previous entry against the log
	}
	covered := min(snap.Index-prev, n) // entries that the snapshot covers
	// Of the covered entries, only the one at snap.Index has a known term. Compare that term with the request's, if snap.Index is
	// one of the request's entries or its previous entry.
	entryConflicts := covered > 0 && prev+covered == snap.Index && req.Entries[covered-1].Term != snap.Term
	prevConflicts := covered == 0 && prev == snap.Index && req.PrevLogTerm != snap.Term
	if entryConflicts || prevConflicts {
		return // the request conflicts with committed entries; let Raft reject it
	}
	req.Entries = req.Entries[covered:]
	req.PrevLogEntry, req.PrevLogTerm = 0, 0 // makes Raft skip its check of the previous entry
}
