package chaos

import (
	"fmt"
	"maps"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/testenv"
)

// What subscribers don't get done with pins itself on the disks, and not what is confirmed behind it, however much that is: one has a single
// delivery stuck at the head, the other hundreds, with a confirmed one between any two. These come again when the subscribers do, and nothing else.
func TestStuckDeliveriesPinThemselves(t *testing.T) {
	testenv.SoakOnly(t)
	cluster.End() // what other tests have left there takes space
	s := actor.Begin(t, proc.Start(t, proc.Options{Tags: cluster.Options.Tags, Env: cluster.Options.Env}))
	nodes, orders := s.Cluster.Nodes, s.Name("orders")
	const inFlight = 200 // less the few with which the second one goes on
	stuck := []int{1, inFlight - 20}
	limits := maps.Clone(roomy)
	limits[amqpclient.PropMaxInFlight] = uint64(inFlight)
	v := &volume{Scenario: s, nodes: nodes}
	for i, n := range stuck {
		reader := s.Subscribe(fmt.Sprint("reader", i), nodes[i], actor.Subscription{
			Address: orders, Limits: limits, Stuck: func(number int) bool { return number%2 == 0 && number < 2*n },
		})
		v.readers, v.addresses = append(v.readers, reader), append(v.addresses, orders)
	}
	sizes := watchSizes(nodes)
	behind := int64(128) // more than the state may take
	if *spaceMiB >= aLot {
		behind = *spaceMiB
	}
	v.until(behind << 20)
	log, state := sizes()
	s.Step("the log took up to %d MiB, the state up to %d MiB, on each node", log>>20, state>>20)

	for i, reader := range v.readers {
		s.Eventually(func() bool { return s.MustShow(nodes[2], reader.Name()).Messages == uint64(stuck[i]) }, func() string {
			return fmt.Sprintf("%d messages are left, not the %d that are stuck", s.MustShow(nodes[2], reader.Name()).Messages, stuck[i])
		})
	}
	for _, n := range nodes {
		s.Eventually(func() bool { return n.DiskUsage("state")>>20 <= stateBound }, func() string {
			return fmt.Sprintf("node %s keeps %d MiB of state; the bound is %d", n.Name, n.DiskUsage("state")>>20, stateBound)
		})
	}
	v.short(nodes)
	v.given(nodes, 1)

	leader := s.LeaderOf(v.readers[0].Name())
	for _, reader := range v.readers {
		reader.Leave()
		reader.Record.MayRepeat()
	}
	s.Step("node %s, which leads, is killed", leader.Name)
	leader.Kill()
	for i, reader := range v.readers {
		got := reader.Record.Len()
		reader.Attach(s.Cluster.Others(leader)[i])
		reader.CatchUp()
		if again := reader.Record.Len() - got; again != stuck[i] {
			t.Errorf("%d deliveries came again, not the %d that were stuck", again, stuck[i])
		}
	}
	leader.Restart()
	s.End()
}
