package raft

import (
	"errors"
	"testing"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/raftstore"
	"github.com/posthouse/posthouse/raft/internal/snapshot"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// adaptAppend drops entries that the snapshot covers, and lowers the commit index to what the request proves.
func TestAdaptAppend(t *testing.T) {
	snap := snapshot.Point{Index: 100, Term: 3}
	for _, tc := range []struct {
		name                  string
		prev, term            uint64
		from, n               uint64 // the entries; term 3 up to index 100, then term 4
		first                 uint64 // of the log
		commit                uint64
		wantPrev, wantFrom, l uint64
		wantCommit            uint64
	}{
		{"heartbeat", 0, 0, 0, 0, 90, 0, 0, 0, 0, 0},
		{"in the log", 95, 3, 96, 10, 90, 200, 95, 96, 10, 105},
		{"after the snapshot", 110, 4, 111, 2, 90, 500, 110, 111, 2, 112},
		{"partly covered", 80, 3, 81, 30, 95, 500, 0, 101, 10, 110},
		{"wholly covered", 80, 3, 81, 10, 95, 500, 0, 0, 0, 90},
		{"at the snapshot, log starts after it", 100, 3, 101, 5, 101, 500, 0, 101, 5, 105},
		{"at the snapshot, of another term", 100, 2, 101, 5, 101, 500, 100, 101, 5, 105},
		{"from the start", 0, 0, 1, 16, 95, 500, 0, 0, 0, 16},
		{"empty log", 80, 3, 81, 30, 0, 500, 0, 101, 10, 110},
		{"nothing but the commit index", 80, 3, 0, 0, 95, 500, 0, 0, 0, 80},
	} {
		req := &hraft.AppendEntriesRequest{PrevLogEntry: tc.prev, PrevLogTerm: tc.term, LeaderCommitIndex: tc.commit}
		for i := range tc.n {
			l := &hraft.Log{Index: tc.from + i, Term: 3}
			if l.Index > 100 {
				l.Term = 4
			}
			req.Entries = append(req.Entries, l)
		}
		adaptAppend(req, tc.first, snap)
		var from uint64
		if len(req.Entries) > 0 {
			from = req.Entries[0].Index
		}
		if req.PrevLogEntry != tc.wantPrev || from != tc.wantFrom || uint64(len(req.Entries)) != tc.l ||
			req.LeaderCommitIndex != tc.wantCommit {
			t.Errorf("%s: prev %d, %d entries from %d, commit %d", tc.name, req.PrevLogEntry, len(req.Entries), from, req.LeaderCommitIndex)
		}
	}
	wrong := &hraft.AppendEntriesRequest{PrevLogEntry: 98, PrevLogTerm: 3,
		Entries: []*hraft.Log{{Index: 99, Term: 3}, {Index: 100, Term: 2}, {Index: 101, Term: 4}}}
	adaptAppend(wrong, 101, snap)
	if len(wrong.Entries) != 3 {
		t.Error("entries that conflict with the snapshot were dropped")
	}
}

// An RPC with an invalid configuration is refused before Raft can store it and panic.
func TestUnreadableConfigurationIsRefused(t *testing.T) {
	entry := func(k hraft.LogType, data []byte) *hraft.AppendEntriesRequest {
		return &hraft.AppendEntriesRequest{Entries: []*hraft.Log{{Index: 1, Type: hraft.LogNoop}, {Index: 2, Type: k, Data: data}}}
	}
	for _, req := range []*hraft.AppendEntriesRequest{entry(hraft.LogCommand, []byte{0xc1}),
		entry(hraft.LogConfiguration, hraft.EncodeConfiguration(hraft.Configuration{}))} {
		if err := validateAppend(req); err != nil {
			t.Errorf("%s: %v", req.Entries[1].Type, err)
		}
	}
	responses := make(chan hraft.RPCResponse, 1)
	inst := &instance{group: &Group{}}
	for _, command := range []any{entry(hraft.LogConfiguration, []byte{0xc1}), &hraft.InstallSnapshotRequest{Configuration: []byte{0xc1}}} {
		if inst.Admit(hraft.RPC{Command: command, RespChan: responses}) {
			t.Errorf("%T was admitted", command)
			continue
		}
		if a := storagetest.Await(t, "the response", responses); !errors.Is(a.Error, raftstore.ErrConfiguration) {
			t.Errorf("%T: %v", command, a.Error)
		}
	}
}
