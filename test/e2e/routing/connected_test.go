//go:build e2e

package routing

import (
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// connected reports whether every node is connected to all others.
func connected(s *actor.Scenario) bool {
	for _, n := range s.Cluster.Nodes {
		var c admin.Cluster
		if n.Get(admin.PathCluster, &c) != nil {
			return false
		}
		for _, m := range c.Nodes {
			if !m.Connected {
				return false
			}
		}
	}
	return true
}
