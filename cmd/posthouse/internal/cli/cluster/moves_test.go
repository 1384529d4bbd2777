package cluster

import (
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestMoveProgressCountsMovesAndExplainsObstacles(t *testing.T) {
	view := clusterOf(voter("a"), voter("b"), voter("c"), admin.Replica{Node: "d", Live: true, CopiedBytes: 1 << 20, TotalBytes: 8 << 20})
	view.Groups[0].Placement = []string{"a", "b", "d"}
	progress := moveProgress{planned: []admin.ReplicaMove{
		{Shard: 2, From: "a", To: "d"},
		{Shard: 1, From: "c", To: "d", Started: true},
		{Shard: 3, From: "a", To: "e", Blocked: "node e is down"},
		{Shard: 4, From: "b", To: "e", Blocked: "node e is down"},
	}}
	view.Moves = progress.planned[1:]
	want := []string{
		"move 2 of 4: shard 1 from c to d: copied 1MiB of about 8MiB",
		"move 3 of 4: shard 3 from a to e: blocked: node e is down",
	}
	if got := progress.pending(view); !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	view.Moves = nil
	if got := progress.pending(view); len(got) != 1 {
		t.Errorf("got %q, want to wait until the view shows the new voter of shard 1", got)
	}
}

func TestG12FewerReplicasNeedConfirmation(t *testing.T) {
	for name, tc := range map[string]struct {
		members, from, to int
		want              string
	}{
		"five members":  {5, 0, 3, "lowers the replicas of each shard from 5 to 3; lowers the failures tolerated from 2 to 1"},
		"four members":  {4, 0, 3, "lowers the replicas of each shard from 4 to 3"},
		"three members": {3, 0, 3, ""},
		"more replicas": {5, 3, 0, ""},
		"repeated":      {5, 3, 3, ""},
	} {
		effect := changeEffect{before: admin.Cluster{Replicas: tc.from}, after: admin.MemberChange{
			Nodes: make([]admin.Peer, tc.members), Replicas: tc.to,
			ToleratedBefore: (tc.members - 1) / 2, ToleratedAfter: (copies(tc.to, tc.members) - 1) / 2,
		}}
		if got := strings.Join(effect.losses(), "; "); got != tc.want {
			t.Errorf("%s: got %q, want %q", name, got, tc.want)
		}
	}
}

func TestDrainDoesNotWaitForAShardWhoseMembersAreAllDrained(t *testing.T) {
	view := clusterOf(voter("a"), voter("b"), voter("c"))
	view.Groups[0].Placement = view.Groups[0].Voters
	view.Nodes[0].LeaderCount = 1
	view.Nodes[1].Drained = true
	drain := memberChange{Drain: []string{"a"}}
	if drain.handoversLeft(view, view.Nodes[0]) != 1 {
		t.Error("the command does not wait although c can lead")
	}
	view.Nodes[2].Drained = true
	if drain.handoversLeft(view, view.Nodes[0]) != 0 || len(drain.warnings(view)) != 1 {
		t.Error("want a warning instead of an endless wait")
	}
}
