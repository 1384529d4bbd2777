package raft

import (
	"errors"
	"testing"

	"github.com/posthouse/posthouse/raft/internal/journal"
	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// A node takes only newer Rosters of its own formation, and forgets the directories of removed nodes.
func TestNodeAdoptsOnlyNewerRostersOfItsOwnFormation(t *testing.T) {
	n, err := newNode(Config{Store: storagetest.OpenStore(t)}.withDefaults())
	if err != nil {
		t.Fatal(err)
	}
	n.cancel() // pollers end at once
	roster := func(version uint64, others ...Peer) Roster {
		return Roster{Version: version, Nodes: append(others, Peer{Name: n.Name()})}
	}
	x, y, z := Peer{Name: "x"}, Peer{Name: "y"}, Peer{Name: "z"}
	err = n.updateRecord(func(r *journal.Record) {
		r.Membership, r.Roster = membership.Membership{State: membership.StateFormed, Formation: "f"}, roster(2, x, y, z)
		for _, directory := range []string{"x/1", "y/1", "z/1"} {
			r.Seen[directory], r.Observed[directory] = membership.Incarnation{}, membership.Observations{}
		}
	})
	y.Since = 4 // removed and added again
	err = errors.Join(err, n.roster.adopt("old", roster(9)), n.roster.adopt("f", roster(4, x, y)), n.roster.adopt("f", roster(3)))
	if err != nil {
		t.Fatal(err)
	}
	rec := n.record()
	if _, kept := rec.Seen["x/1"]; rec.Roster.Version != 4 || !kept || len(rec.Seen) != 1 || len(rec.Observed) != 1 {
		t.Errorf("the journal holds %+v, want version 4 and only the directory of x", rec)
	}
}
