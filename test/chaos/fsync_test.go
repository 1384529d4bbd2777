//go:build e2e

package chaos

import (
	"testing"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// A publisher with a window of 1 needs one fsync per message on a quorum, and one with a window of 1000 shares them.
// The test counts fsyncs instead of measuring time, and slows the disks so that messages always arrive faster than they
// are synced.
func TestMessagesShareFsyncs(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	orders := s.Name("orders")
	nodes := s.Cluster.Nodes
	billing := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, Limits: highLimits})
	billing.Leave()
	for _, n := range nodes {
		drive(t, n, "slow class=segment op=sync by=20ms")
	}
	perMessage := func(name string, l actor.Load) (sum, worst float64) {
		before := fsyncs(t, nodes)
		s.Publish(name, nodes[0], orders, l).Wait()
		for i, after := range fsyncs(t, nodes) {
			n := (after - before[i]) / float64(l.Count)
			s.Step("window %d: %.4f fsyncs per message on node %s", l.Window, n, nodes[i].Name)
			sum, worst = sum+n, max(worst, n)
		}
		return sum, worst
	}
	if sum, _ := perMessage("patient", actor.Load{Count: 50, Window: 1}); sum < 2 {
		t.Errorf("with a window of 1, all nodes together made %.2f fsyncs per message, fewer than a quorum", sum)
	}
	if _, worst := perMessage("busy", actor.Load{Count: 20_000, Window: 1000}); worst >= 0.1 {
		t.Errorf("with a window of 1000, a node made %.3f fsyncs per message", worst)
	}
	for _, n := range nodes {
		drive(t, n, "clear")
	}
	billing.Attach(nodes[1])
	billing.CatchUp()
	s.End()
}

// fsyncs returns each node's total number of fsyncs.
func fsyncs(t *testing.T, nodes []*cluster.Node) (all []float64) {
	t.Helper()
	for _, n := range nodes {
		v, ok := n.Metric("posthouse_storage_fsync_seconds_count")
		if !ok {
			t.Fatalf("node %s has no fsync metric", n.Name)
		}
		all = append(all, v)
	}
	return all
}
