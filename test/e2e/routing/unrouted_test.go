//go:build e2e

package routing

import (
	"testing"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// A message without subscribers is released or accepted according to the cluster's policy, even at a node whose own
// file has no policies. It is accepted once a subscriber attaches.
func TestUnroutedMessagesFollowTheClustersPolicy(t *testing.T) {
	s := beginParallel(t)
	released, accepted := s.Name("strict"), s.Name("orders")
	unconfigured := s.Cluster.Nodes[2]
	s.Step("node %s starts again with a configuration that has no policies", unconfigured.Name)
	unconfigured.Setenv(t, "POSTHOUSE_POLICIES", "")
	t.Cleanup(unconfigured.Kill) // later tests restart it with its normal configuration
	if err := unconfigured.Terminate(); err != nil {
		t.Fatal(err)
	}
	unconfigured.Restart()
	s.Cluster.WaitReady(actor.Timeout)
	for _, n := range s.Cluster.Nodes {
		wantReleased(t, s, n, released)
		s.Publish("tolerant", n, accepted, actor.Load{Topic: true, Count: 10}).Wait() // a refusal fails the test
	}
	s.Step("a subscriber attaches")
	receivers := []*actor.Receiver{s.Receive("screen", s.Cluster.Nodes[0], released, 0)}
	for _, n := range s.Cluster.Nodes {
		s.Reaches("at "+n.Name, n, released, receivers...)
		s.Publish("wanted", n, released, actor.Load{Count: 10}).Wait()
	}
	s.End()
}

// wantReleased publishes messages and checks that all are released.
func wantReleased(t *testing.T, s *actor.Scenario, n *cluster.Node, address string) {
	t.Helper()
	const count = 10
	p := s.Publish("strict", n, address, actor.Load{Count: count, MayBeReleased: true})
	p.Wait()
	if p.Accepted() > 0 || p.Refused() > 0 {
		t.Errorf("at node %s, %d of %d messages to %s were accepted and %d rejected; all should be released", n.Name, p.Accepted(), count, address, p.Refused())
	}
}
