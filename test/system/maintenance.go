package system

import (
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// maintenanceTime is how long Options.Maintain may take.
const maintenanceTime = 15 * time.Minute

// Maintenance lets a test carry out an operator's procedure, such as an upgrade, under the workload. The checker excuses only
// what its restarts explain. It is not safe for concurrent use.
type Maintenance struct{ actor actor }

// Restart stops a node as by SIGTERM, starts it again, and waits until the cluster is healthy.
func (m Maintenance) Restart(node string) {
	a := m.actor
	f := &fault{kind: Stop, node: node}
	a.nemesis.claim(f) // no other fault is active
	a.begin(f)()
	a.awaitHealth(func(admin.Cluster) bool { return true })
}

// CompareReplicas has all replicas compared. The run fails if they differ.
func (m Maintenance) CompareReplicas() { m.actor.compareReplicas() }
