package raft

import (
	"errors"
	"strings"
	"testing"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/journal"
	"github.com/posthouse/posthouse/raft/internal/snapshot"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// A log and a state that do not belong together are refused before Raft sees them. What a crash, an installed snapshot
// or a discarded log can leave behind is accepted.
func TestLogAndStateThatDoNotBelongTogetherAreRefused(t *testing.T) {
	const none = 0
	for _, tc := range []struct {
		name        string
		record      uint64 // index of the snapshot record, or 0
		applied     uint64
		first, last uint64 // of the log
		reseededAt  uint64 // applied index when the log was discarded
		peers       bool
		refused     string
	}{
		{name: "nothing"},
		{name: "log starts after the record", record: 9, applied: 9, first: 10, last: 12},
		{name: "the log overlaps the record", record: 9, applied: 11, first: 4, last: 12},
		{name: "the log ends before the record", record: 9, applied: 9, first: 4, last: 7},
		{name: "no log", record: 9, applied: 9},
		{name: "state behind its record", record: 9, applied: 3, first: 1, last: 12,
			refused: "the state ends at index 3, before its snapshot record at 9"},
		{name: "gap after the record", record: 9, applied: 9, first: 11, last: 12,
			refused: "the log starts at index 11, but the snapshot record ends at 9"},
		{name: "no state, single node", first: 11, last: 12, refused: "put the state directory back"},
		// Group.run checks for damage first
		{name: "no state, with peers", first: 11, last: 12, peers: true, refused: "the log starts at index 11"},
		{name: "the state ahead of the log", record: 2, applied: 9, first: 1, last: 5,
			refused: "the state is at index 9, but the log ends at 5"},
		{name: "state ahead of a discarded log", record: 2, applied: 9, reseededAt: 9, first: 1, last: 5},
		{name: "state ahead of a log that was discarded earlier", record: 2, applied: 9, reseededAt: 8, first: 1, last: 5,
			refused: "the state is at index 9"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			store := storagetest.OpenStore(t)
			log := store.Log(1)
			for i := tc.first; i != none && i <= tc.last; i++ {
				if err := log.Append([]storage.Entry{{Index: i, Term: 1}}); err != nil {
					t.Fatal(err)
				}
			}
			// Use another group's record, because storage never lets a state fall behind its own.
			recorded, state := storagetest.StateOf(t, store, 2), storagetest.StateOf(t, store, 1)
			if tc.record != none {
				r := snapshot.MakeRecord(&hraft.SnapshotMeta{Index: tc.record, Term: 1})
				if err := recorded.PutSnapshotRecord(t.Context(), r); err != nil {
					t.Fatal(err)
				}
			}
			if tc.applied != none {
				b := state.NewBatch()
				defer b.Close()
				if err := b.Commit(tc.applied); err != nil {
					t.Fatal(err)
				}
			}
			n := &Node{rec: journal.Record{Reseeded: map[uint32]uint64{1: tc.reseededAt}}, roster: &rosterStore{}}
			if tc.peers {
				n.roster.view.Nodes = []Peer{{Name: "a"}, {Name: "b"}}
			}
			g := &Group{node: n, id: 1, log: log, state: state, snapshots: snapshot.NewStore(t.Context(), recorded)}
			g.fsm = &fsm{group: g, state: state}
			err := g.checkConsistency()
			switch {
			case tc.refused == "":
				if err != nil {
					t.Error(err)
				}
				if _, err := log.Entry(tc.record); tc.last < tc.record && log.Last() != 0 {
					t.Errorf("the log still ends at %d, before the record: %v", log.Last(), err)
				}
			case !errors.Is(err, ErrInconsistent) || !strings.Contains(err.Error(), tc.refused):
				t.Errorf("%v", err)
			}
			if damage := g.findDamage(); (damage != nil) != (tc.peers && tc.applied == none && tc.first > 1) {
				t.Errorf("damage: %v", damage)
			}
		})
	}
}
