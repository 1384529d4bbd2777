//go:build e2e

package network

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A member that restarts gets back its own earlier rates, and those of a dead node, from the remaining member.
func TestRestartedMemberRestoresTheRateHistory(t *testing.T) {
	s := begin(t, cluster.Options{})
	a, b, c := s.Cluster.Nodes[0], s.Cluster.Nodes[1], s.Cluster.Nodes[2]
	wantTrafficOfBAndC := func(at *cluster.Node) {
		t.Helper()
		var rates admin.NetworkRates
		var err error
		hasTraffic := func(n *cluster.Node) bool {
			return slices.ContainsFunc(slices.Concat(rates.Nodes, rates.LastKnown), func(r admin.NodeRates) bool {
				return r.Node == n.Name && len(r.In) > 0 && slices.Max(r.In) > 0
			})
		}
		cluster.Eventually(t, 30*time.Second, func() bool {
			rates, err = at.API().Rates(t.Context())
			return hasTraffic(b) && hasTraffic(c)
		}, func() string { return fmt.Sprintf("node %s reports %+v, %v", at.Name, rates, err) })
	}
	news := s.Name("news")
	s.Receive("screen", a, news, 0)
	for _, n := range []*cluster.Node{b, c} {
		press := s.Publish("press-"+n.Name, n, news, actor.Load{Topic: true, Window: 10, Every: time.Millisecond})
		press.More(100)
		press.Stop()
	}
	wantTrafficOfBAndC(a)

	c.Kill()
	b.Kill()
	b.Restart()
	wantTrafficOfBAndC(b)
}
