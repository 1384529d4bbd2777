//go:build e2e

package chaos

import (
	"fmt"
	"maps"
	"testing"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Unacknowledged deliveries pin only themselves on disk, not the acknowledged messages after them. One subscriber
// leaves one delivery unsettled, and the other leaves every second one of hundreds. Only those are redelivered.
func TestUnackedDeliveriesPinOnlyThemselves(t *testing.T) {
	testenv.SoakOnly(t)
	sharedCluster.End() // what other tests have left there takes space
	s := actor.Begin(t, cluster.Start(t, cluster.Options{Tags: sharedCluster.Options.Tags, Env: sharedCluster.Options.Env}))
	nodes, orders := s.Cluster.Nodes, s.Name("orders")
	const inFlight = 200 // the second subscriber leaves a few slots free to make progress
	stuck := []int{1, inFlight - 20}
	limits := maps.Clone(highLimits)
	limits[plainamqp.PropMaxInFlight] = uint64(inFlight)
	v := &volume{Scenario: s, nodes: nodes}
	for i, n := range stuck {
		reader := s.Subscribe(fmt.Sprint("reader", i), nodes[i], actor.Subscription{
			Address: orders, Limits: limits, Stuck: func(number int) bool { return number%2 == 0 && number < 2*n },
		})
		v.readers, v.addresses = append(v.readers, reader), append(v.addresses, orders)
	}
	sizes := watchSizes(nodes)
	behind := int64(128) // more than stateBound
	if *spaceMiB >= largeVolumeMiB {
		behind = *spaceMiB
	}
	v.until(behind << 20)
	log, state := sizes()
	s.Step("the log took up to %d MiB, the state up to %d MiB, on each node", log>>20, state>>20)

	for i, reader := range v.readers {
		s.Eventually(func() bool { return s.MustShow(nodes[2], reader.Name()).Messages == uint64(stuck[i]) }, func() string {
			return fmt.Sprintf("%d messages are left, want %d", s.MustShow(nodes[2], reader.Name()).Messages, stuck[i])
		})
	}
	for _, n := range nodes {
		s.Eventually(func() bool { return n.DiskUsage("state")>>20 <= stateBound }, func() string {
			return fmt.Sprintf("node %s has %d MiB of state, want at most %d", n.Name, n.DiskUsage("state")>>20, stateBound)
		})
	}
	v.awaitTruncated(nodes)
	v.awaitReclaimed(nodes, 1)

	leader := s.LeaderOf(v.readers[0].Name())
	for _, reader := range v.readers {
		reader.Leave()
		reader.Record.MayRepeat()
	}
	s.Step("kill the leader, node %s", leader.Name)
	leader.Kill()
	for i, reader := range v.readers {
		got := reader.Record.Len()
		reader.Attach(s.Cluster.Others(leader)[i])
		reader.CatchUp()
		if again := reader.Record.Len() - got; again != stuck[i] {
			t.Errorf("%d messages were redelivered, want %d", again, stuck[i])
		}
	}
	leader.Restart()
	s.End()
}
