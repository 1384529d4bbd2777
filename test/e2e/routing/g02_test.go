//go:build e2e

package routing

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/client"
)

// A subscription is created while a node is partitioned. The messages that this node accepts without storing them are
// the one exception to G2. The subscriber is first notified that the loss is unknown, and gets an upper bound when the
// node returns. Nothing else is missing, and the report survives restarts.
func TestG02PartitionLossIsReported(t *testing.T) {
	testenv.SoakOnly(t)
	const window = 50
	s := beginParallel(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	shop := s.Publish("shop", nodes[2], orders, actor.Load{Topic: true, Window: window, Every: 5 * time.Millisecond})
	desk := s.Publish("desk", nodes[1], orders, actor.Load{Topic: true, Window: window, Every: 5 * time.Millisecond})
	shop.More(10)
	desk.More(10)

	before := shop.Sent()
	s.Step("partition node c")
	s.Cluster.Partition(2)
	screen := s.Receive("screen", nodes[2], orders, 0) // without a live subscriber node c would reject the messages
	s.Eventually(func() bool { return s.Partitioned(nodes[2]) }, func() string { return "node c does not report the partition" })
	billing := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, Limits: highLimits})
	billing.MayLoseToPartition(shop)
	s.Step("the subscription exists, and node c keeps accepting messages")
	wantLossProperties(t, "the attach response", billing.Properties(), 0, 1)
	shop.More(200)
	desk.More(200)
	billing.More(200)
	if n := billing.Got(shop); n > 0 {
		t.Errorf("%d messages arrived from the partitioned node", n)
	}
	wantPartitionLoss(t, s, billing, "during the partition", admin.PartitionLoss{PendingNodes: 1})

	s.Step("node c is back")
	s.Cluster.Rejoin(2)
	s.Cluster.WaitReady(actor.Timeout)
	var reported admin.PartitionLoss
	s.Eventually(func() bool {
		reported = partitionLossOf(s, billing)
		return reported.PendingNodes == 0
	}, func() string { return fmt.Sprintf("the partition loss is still unknown: %+v", reported) })
	billing.EndPartition()
	after := shop.Sent()
	if peak := uint64(after - before + window); reported.AtMost < 200 || reported.AtMost > peak {
		t.Errorf("the reported bound is %d, want between 200 and %d", reported.AtMost, peak)
	}
	s.Eventually(func() bool { return billing.State()[plainamqp.PropGapPartitioned] == reported.AtMost }, func() string {
		return fmt.Sprintf("the flow properties are %v, want a loss of %d", billing.State(), reported.AtMost)
	})
	screen.Leave()
	shop.More(200)
	shop.Stop()
	desk.Stop()
	billing.CatchUp()
	acked := admin.PartitionLoss{AtMost: reported.AtMost}
	s.Eventually(func() bool { return partitionLossOf(s, billing) == acked }, func() string {
		return fmt.Sprintf("after the acknowledgement the API reports %+v, want %+v", partitionLossOf(s, billing), acked)
	})
	wantGaps(t, billing.Gaps(), reported.AtMost)
	billing.Leave()

	meta := s.Cluster.Leader(0, actor.Timeout)
	s.Step("kill meta's leader, node %s, and then all others", meta.Name)
	meta.Kill()
	s.Cluster.Leader(0, actor.Timeout)
	wantPartitionLoss(t, s, billing, "with another leader of meta", acked)
	for _, n := range s.Cluster.Others(meta) {
		n.Kill()
	}
	for _, n := range nodes {
		n.Restart()
	}
	s.Cluster.WaitReady(actor.Timeout)
	wantPartitionLoss(t, s, billing, "after a restart", acked)
	gaps := len(billing.Gaps())
	billing.Attach(nodes[2])
	wantLossProperties(t, "the attach response after a restart", billing.Properties(), reported.AtMost, 0)
	s.Publish("late", nodes[1], orders, actor.Load{Topic: true, Count: 20}).Wait()
	billing.CatchUp()
	if again := billing.Gaps()[gaps:]; len(again) > 0 {
		t.Errorf("an acknowledged gap was reported again: %+v", again)
	}
	if v := s.End(); v.PartitionLoss == 0 {
		t.Error("no message was lost to the partition, so the test is ineffective")
	}
}

// With "isolated: refuse", a partitioned node rejects publishes to the address, so a new subscription misses nothing.
// Other addresses and other nodes are unaffected, even if the partitioned node led meta.
func TestG02PartitionedNodeRejectsPublishesIfThePolicySaysSo(t *testing.T) {
	testenv.SoakOnly(t)
	s := beginParallel(t)
	partitioned := s.Cluster.Leader(0, actor.Timeout)
	others := s.Cluster.Others(partitioned)
	orders, prices := s.Name("refusing/orders"), s.Name("prices")
	screen := s.Receive("screen", partitioned, prices, 0)
	shop := s.Publish("shop", partitioned, orders, actor.Load{Topic: true, Window: 50, Every: 5 * time.Millisecond, MayBeRefused: true})
	desk := s.Publish("desk", others[1], orders, actor.Load{Topic: true, Window: 50, Every: 5 * time.Millisecond})
	ticker := s.Publish("ticker", partitioned, prices, actor.Load{Topic: true, Window: 50, Every: 5 * time.Millisecond})
	shop.More(10)
	desk.More(10)
	screen.More(10)

	s.Step("partition meta's leader, node %s", partitioned.Name)
	i := slices.Index(s.Cluster.Nodes, partitioned)
	s.Cluster.Partition(i)
	s.Eventually(func() bool { return s.Partitioned(partitioned) && shop.Refused() > 0 }, func() string { return "nothing is refused" })
	if e := shop.Refusal(); e == nil || e.Info["reason"] != "isolated" {
		t.Errorf("refused with %v, want the reason isolated", e)
	}
	accepted := shop.Accepted()
	billing := s.Subscribe("billing", others[0], actor.Subscription{Address: orders, Limits: highLimits})
	refused := shop.Refused()
	s.Eventually(func() bool { return shop.Refused() > refused+100 }, func() string { return "nothing more is refused" })
	if n := shop.Accepted() - accepted; n > 0 {
		t.Errorf("the partitioned node accepted %d messages", n)
	}
	screen.More(100)
	desk.More(100)
	billing.More(100)

	s.Step("node %s is back", partitioned.Name)
	s.Cluster.Rejoin(i)
	s.Cluster.WaitReady(actor.Timeout)
	shop.More(200)
	s.Eventually(func() bool { return partitionLossOf(s, billing) == (admin.PartitionLoss{}) }, func() string {
		return fmt.Sprintf("the API reports a partition loss: %+v", partitionLossOf(s, billing))
	})
	for _, p := range []*actor.Publisher{shop, desk, ticker} {
		p.Stop()
	}
	billing.CatchUp()
	if v := s.End(); v.PartitionLoss > 0 {
		t.Errorf("%d messages were lost to the partition", v.PartitionLoss)
	}
}

// partitionLossOf returns a subscription's partition loss from the API.
func partitionLossOf(s *actor.Scenario, b *actor.Subscriber) admin.PartitionLoss {
	running := slices.IndexFunc(s.Cluster.Nodes, (*cluster.Node).Running)
	if i := s.MustShow(s.Cluster.Nodes[running], b.Name()).PartitionLoss; i != nil {
		return *i
	}
	return admin.PartitionLoss{}
}

func wantPartitionLoss(t *testing.T, s *actor.Scenario, b *actor.Subscriber, when string, want admin.PartitionLoss) {
	t.Helper()
	if got := partitionLossOf(s, b); got != want {
		t.Errorf("%s the API reports %+v, want %+v", when, got, want)
	}
}

func wantLossProperties(t *testing.T, source string, properties map[string]any, atMost, unknown uint64) {
	t.Helper()
	if properties[plainamqp.PropGapPartitioned] != atMost || properties[plainamqp.PropGapPartitionedUnknown] != unknown {
		t.Errorf("%s has %v, want at most %d messages and %d pending nodes", source, properties, atMost, unknown)
	}
}

// wantGaps checks that deliveries first reported an unknown loss, and then its bound.
func wantGaps(t *testing.T, gaps []client.Gap, atMost uint64) {
	t.Helper()
	var reported uint64
	for _, g := range gaps {
		reported = max(reported, g.Causes[client.CausePartitioned])
	}
	if len(gaps) == 0 || gaps[0].PartitionedUnknown != 1 || gaps[0].Messages != 0 || reported != atMost {
		t.Errorf("got gaps %+v, want an unknown loss and then %d", gaps, atMost)
	}
}
