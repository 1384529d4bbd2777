package membership

import (
	"errors"
	"testing"
)

func TestRollbackCheckSkipsOnlyGroupsThatNeitherNodeHas(t *testing.T) {
	observed := Observations{1: {Replica: "c", Term: 2, Commit: 9}, 2: {Replica: "c", Term: 1}}
	for _, tc := range []struct {
		name        string
		own, theirs uint32 // numbers of shards
		last        uint64 // of group 1, the only one that the peer reports
		want        error
	}{
		{name: "corrected", own: 1, theirs: 1, last: 9},
		{name: "corrected and rolled back", own: 1, theirs: 1, last: 8, want: ErrRolledBack},
		{name: "still opening", own: 2, theirs: 2, last: 9, want: ErrUnverified},
		{name: "the peer has too few", own: 2, theirs: 1, last: 9, want: ErrUnverified},
		{name: "this node has too few", own: 1, theirs: 2, last: 9, want: ErrUnverified},
		{name: "unknown numbers", last: 9, want: ErrUnverified},
	} {
		group := GroupStatus{ID: 1, Replica: "c", Opened: &DurableState{Term: 2, Last: tc.last}}
		reported := &NodeStatus{Shards: tc.theirs, Groups: []GroupStatus{group}}
		if err := observed.Check(reported, tc.own); !errors.Is(err, tc.want) {
			t.Errorf("%s: got %v, want %v", tc.name, err, tc.want)
		}
	}
}

func TestPeerWithWrongShardsKeepsNoNodeFromJoining(t *testing.T) {
	member := Membership{State: StateFormed}
	peers := map[string]PeerView{"a": {Shards: 6}, "b": {Shards: 6, Membership: member}, "c": {Shards: 3, Membership: member}}
	if err := (Membership{}).CheckShards(3, peers); err != nil {
		t.Error(err)
	}
}

// Peers with another number would not join, so the restored node would accept messages on a single disk.
func TestRestoredNodeWaitsForPeersWithItsShards(t *testing.T) {
	restored := Membership{State: StateRestored}
	peers := map[string]PeerView{"b": {Shards: 3}, "c": {Shards: 6}}
	if restored.CheckShards(3, peers) == nil {
		t.Error("the node may form a cluster that c would not join")
	}
	peers["c"] = PeerView{Shards: 3}
	if err := restored.CheckShards(3, peers); err != nil {
		t.Error(err)
	}
}
