//go:build e2e

package chaos

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// A clock that is an hour ahead ages no message, even on the leader, and time limits keep working. The same holds for
// a quorum of wrong clocks during the first five minutes.
func TestWrongClockDropsNothing(t *testing.T) {
	testenv.SoakOnly(t)
	sharedCluster.End() // clock jumps stay in the replicated state, so this test has its own cluster
	s := actor.Begin(t, cluster.Start(t, cluster.Options{Tags: sharedCluster.Options.Tags, Env: sharedCluster.Options.Env}))
	orders := s.Name("orders")
	nodes := s.Cluster.Nodes
	patient, hasty := s.Name("patient"), s.Name("hasty")
	s.Create(nodes[0], patient, orders, model.Limits{MaxAgeMS: 600_000})
	s.Create(nodes[0], hasty, orders, model.Limits{MaxAgeMS: 1_000})
	leader := s.LeaderOf(patient)
	drive(t, leader, "clock 1h")
	for round := range 4 {
		if round == 2 {
			drive(t, s.Cluster.Others(leader)[0], "clock 1h")
		}
		s.Publish(fmt.Sprint("shop", round), nodes[1], orders, actor.Load{Count: 100}).Wait()
		s.Eventually(func() bool { return s.MustShow(nodes[2], hasty).Messages == 0 }, func() string { return "max-age has not dropped the messages" })
	}
	if left := s.MustShow(nodes[2], patient); left.Messages != 400 || left.Dropped != 0 {
		t.Errorf("with wrong clocks, %d messages are left and %d were dropped", left.Messages, left.Dropped)
	}
}
