//go:build e2e

package broker

import (
	"fmt"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// One rule forwards to two shards of the hub, and one of them loses its quorum.
func TestG01RuleWaitsForALostShardOfTheHub(t *testing.T) {
	testenv.SoakOnly(t)
	const shards = 5
	hub := cluster.Options{Nodes: 5, Shards: shards, Replicas: 3, Config: "policies: [{pattern: tele.#, namespace-depth: 2}]"}
	p := startPair(t, "out", oneNode, hub)
	// A new cluster starts with every shard on every member, and then removes the surplus replicas.
	var groups []admin.Group
	p.hub.until("each shard has three voters", func() bool {
		groups = must(p.hub.via.API().Cluster(p.hub.ctx))(t).Groups
		return !slices.ContainsFunc(groups[1:], func(g admin.Group) bool { return len(g.Voters) != 3 })
	})
	victims := slices.DeleteFunc(slices.Clone(groups[1].Voters), func(name string) bool { return name == p.hub.via.Name })[:2]
	addressWhere := func(match func(admin.Group) bool) string {
		for i := range 1000 {
			if address := fmt.Sprint("tele.", i); match(groups[waypoint.Slot(address)%shards+1]) {
				return address
			}
		}
		t.Fatalf("no shard matches: %+v", groups)
		return ""
	}
	isLost := func(g admin.Group) bool {
		return slices.Contains(g.Voters, victims[0]) && slices.Contains(g.Voters, victims[1])
	}
	lost := addressWhere(isLost)
	healthy := addressWhere(func(g admin.Group) bool { return !isLost(g) })
	p.hub.run("subscription create lost "+lost, "subscription create healthy "+healthy)
	p.forward()

	const perRound = 3000
	want := ids("m", 2*perRound)
	p.site.fill(want[:perRound], lost, healthy)
	p.hub.awaitBacklog("healthy", perRound)
	for _, name := range victims {
		p.hub.Named(name).Kill()
	}
	p.site.fill(want[perRound:], lost, healthy)
	p.await(waitingAt(lost, "has no quorum"))

	for _, name := range victims {
		p.hub.Named(name).Restart()
	}
	p.site.awaitBacklog("tele", 0)
	p.hub.WaitReady(timeout)
	for _, name := range []string{"lost", "healthy"} {
		got, gaps := p.hub.takeAll(name)
		p.hub.onceInOrder(got[""], want)
		p.hub.wantGaps(gaps, "")
	}
}
