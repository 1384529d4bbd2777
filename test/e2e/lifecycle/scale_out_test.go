//go:build e2e

package lifecycle

import (
	"testing"

	"github.com/posthouse/posthouse/test/harness/cluster"
)

// A fourth member takes over replicas under load, and gives them back. Each command returns only when its moves have
// finished.
func TestG12ShardsMoveToANewMemberAndBack(t *testing.T) {
	o := startOperator(t, cluster.Options{Zones: []string{"w", "x", "y", "z"}})
	a := o.Cluster.Nodes[0]
	d := o.startNode("d")
	o.contains(o.run(a, "add", d.Spec(), "--dry-run"), "adds no capacity", "rebalance --replicas 3")
	o.contains(o.run(a, "rebalance", "--replicas", "3"), "placed each shard on 3 members")
	o.contains(o.run(a, "add", d.Spec(), "--dry-run"), "would add d", "2 moves")
	o.wantVoters(a, "abc")

	o.contains(o.run(a, "add", d.Spec()), "2 moves", "added d")
	view := o.view(a)
	if m, _ := view.Member("d"); m.ShardCount != 2 || len(view.Moves) > 0 {
		t.Fatalf("d votes in %d shards, want 2; moves left: %v", m.ShardCount, view.Moves)
	}
	o.contains(o.run(d, "status"), "ZONE", "each shard is placed on 3 of the 4 members")
	if got, _ := d.Metric("posthouse_cluster_member_shards"); got != 2 {
		t.Errorf("posthouse_cluster_member_shards is %v, want 2", got)
	}
	// This command waits until d has all its data, which must not include the third shard.
	o.contains(o.run(d, "replace", "d"), "d is a healthy voter")

	o.refused(d, cluster.ExitUsage, "remove d", "2 moves", "--yes")
	o.contains(o.run(a, "remove", "d", "--yes"), "removed d", "1 more failure, or the loss of any one zone")
	o.wantVoters(a, "abc")
	o.wantStopped(d)
	o.finish()
}
