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

// Admit checks and adjusts an RPC before Raft's main goroutine sees it. It returns false if it has already responded.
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
			// Requests without entries still pass, so the replica keeps its leader while it falls behind; see
			// spaceGuard.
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
		// This replica has that snapshot or a newer one. Installing it would move Raft's indexes and configuration
		// backwards.
		rpc.Respond(&hraft.InstallSnapshotResponse{RPCHeader: hraft.RPCHeader{ProtocolVersion: 3}, Term: term, Success: true}, nil)
		return false
	case !g.receiver.CanInstall(req.LastLogIndex):
		rpc.Respond(nil, snapshot.ErrNotStaged)
		return false
	}
	return true
}

// validateAppend rejects an append with an undecodable configuration. Raft would write it to the log, and then panic on
// it at every start.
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

// adaptAppend works around two faults in hashicorp/raft's follower.
//
// First, the follower advances its commit index to the end of its own log, although the request only proves the entries
// that it carries; later ones may conflict with the leader's log. Figure 2 of the Raft paper requires the minimum of
// the leader's commit index and the last new entry.
//
// Second, the follower rejects a request whose previous entry is covered by its snapshot, because it cannot compare
// terms. A leader backs up that far after a few transient failures, and would then keep sending its own, possibly
// older, snapshot. Everything in a snapshot is committed, so any leader of the same or a later term has it. adaptAppend
// drops the covered entries and checks only the snapshot's term.
//
// first is the first index of this replica's log, or 0 if the log is empty. snap is its latest snapshot.
func adaptAppend(req *hraft.AppendEntriesRequest, first uint64, snap snapshot.Point) {
	prev, n := req.PrevLogEntry, uint64(len(req.Entries))
	req.LeaderCommitIndex = min(req.LeaderCommitIndex, prev+n)
	if prev == 0 && n == 0 {
		return // a heartbeat
	}
	if prev > snap.Index || (first != 0 && first <= prev) {
		return // Raft can compare the previous entry
	}
	covered := min(snap.Index-prev, n) // entries that the snapshot covers
	// Only the term at the snapshot's index is known. That index may be an entry of the request, or prev.
	entryConflicts := covered > 0 && prev+covered == snap.Index && req.Entries[covered-1].Term != snap.Term
	prevConflicts := covered == 0 && prev == snap.Index && req.PrevLogTerm != snap.Term
	if entryConflicts || prevConflicts {
		return // conflicts with committed entries; let Raft reject it
	}
	req.Entries = req.Entries[covered:]
	req.PrevLogEntry, req.PrevLogTerm = 0, 0 // nothing to compare
}
