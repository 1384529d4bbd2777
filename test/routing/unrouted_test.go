package routing

import (
	"testing"

	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
)

// What nobody wants is answered as the cluster's policy of its address says: released or accepted, at each node alike, also at one
// whose own file says nothing about it, since that only seeds an empty cluster; and accepted as soon as somebody is there.
func TestNobodyThere(t *testing.T) {
	s := beginParallel(t)
	released, accepted := s.Name("strict"), s.Name("orders")
	mute := s.Cluster.Nodes[2]
	s.Step("node %s starts again with a configuration that has no policies", mute.Name)
	mute.Setenv(t, "POSTHOUSE_POLICIES", "")
	t.Cleanup(mute.Kill) // what comes later finds it with its own again
	if err := mute.Terminate(); err != nil {
		t.Fatal(err)
	}
	mute.Restart()
	s.Cluster.WaitReady(actor.Timeout)
	for _, n := range s.Cluster.Nodes {
		wantReleased(t, s, n, released)
		s.Publish("tolerant", n, accepted, actor.Load{Count: 10}).Wait() // a refusal fails the test
	}
	s.Step("somebody comes")
	receivers := []*actor.Receiver{s.Receive("screen", s.Cluster.Nodes[0], released, 0)}
	for _, n := range s.Cluster.Nodes {
		s.Reaches("at "+n.Name, n, released, receivers...)
		s.Publish("wanted", n, released, actor.Load{Count: 10}).Wait()
	}
	s.End()
}

// wantReleased publishes and fails the test unless all is released, which go-amqp tells only those who ask for it.
func wantReleased(t *testing.T, s *actor.Scenario, n *proc.Node, address string) {
	t.Helper()
	const count = 10
	p := s.Publish("strict", n, address, actor.Load{Count: count, MayBeReleased: true})
	p.Wait()
	if p.Accepted() > 0 || p.Refused() > 0 {
		t.Errorf("at node %s, %d of %d messages to %s were accepted and %d rejected; all should be released", n.Name, p.Accepted(), count, address, p.Refused())
	}
}
