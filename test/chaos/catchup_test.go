//go:build e2e

package chaos

import (
	"fmt"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// awaitCaughtUp waits until each group's leader reports the node as a live voter with little lag.
func awaitCaughtUp(s *actor.Scenario, n *cluster.Node) {
	s.T.Helper()
	var reason string
	s.Eventually(func() bool {
		reason = missing(s.Cluster, n)
		return reason == ""
	}, func() string { return fmt.Sprintf("node %s has not caught up: %s", n.Name, reason) })
}

// missing describes why a node has not caught up, or returns "".
func missing(c *cluster.Cluster, n *cluster.Node) string {
	var own admin.Cluster
	if err := n.Get(admin.PathCluster, &own); err != nil {
		return err.Error()
	}
	if len(own.Groups) == 0 {
		return "no groups"
	}
	for _, g := range own.Groups {
		if g.Leader == "" {
			return "no leader of " + g.Name
		}
		if reason := missingIn(c, g, n); reason != "" {
			return fmt.Sprintf("%s, led by %s: %s", g.Name, g.Leader, reason)
		}
	}
	return ""
}

func missingIn(c *cluster.Cluster, g admin.Group, n *cluster.Node) string {
	for _, leader := range c.Nodes {
		if leader.Name != g.Leader {
			continue
		}
		var view admin.Cluster
		if err := leader.Get(admin.PathCluster, &view); err != nil {
			return err.Error()
		}
		for _, seen := range view.Groups {
			if seen.ID != g.ID {
				continue
			}
			for _, r := range seen.Replicas {
				if r.Node == n.Name && r.Voter && r.Live && r.Lag < 50 {
					return ""
				}
			}
			return fmt.Sprintf("%+v", seen.Replicas)
		}
	}
	return "the leader is not a node of this cluster"
}
