//go:build e2e

package network

import (
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/client"
)

// missed returns a subscription's partition loss from the API.
func missed(s *actor.Scenario, b *actor.Subscriber) admin.PartitionLoss {
	if i := s.MustShow(s.Cluster.Nodes[0], b.Name()).PartitionLoss; i != nil {
		return *i
	}
	return admin.PartitionLoss{}
}

// A subscription is created while a distant router is partitioned. The loss is first reported as unknown, and then with
// an upper bound. Nothing is missing after the router returns.
func TestG02PartitionedRouterReportsLoss(t *testing.T) {
	testenv.SoakOnly(t)
	const window = 50
	s := begin(t, distant)
	far, a := s.Cluster.Named("far"), s.Cluster.Nodes[0]
	orders := s.Name("orders")
	shop := s.Publish("shop", far, orders, actor.Load{Topic: true, Window: window, Every: 2 * time.Millisecond})
	desk := s.Publish("desk", s.Cluster.Named("near"), orders, actor.Load{Topic: true, Window: window, Every: 2 * time.Millisecond})
	shop.More(10)
	desk.More(10)

	before := shop.Sent()
	s.Step("partition far, and create a subscription")
	s.Cluster.Connector("far", "near").Disconnect()
	s.Receive("screen", far, orders, 0) // without a live subscriber far would reject the messages
	s.Eventually(func() bool { return s.Partitioned(far) }, func() string { return "far does not report the partition" })
	billing := s.Subscribe("billing", a, actor.Subscription{Address: orders})
	billing.MayLoseToPartition(shop)
	shop.More(200)
	desk.More(200)
	billing.More(200)
	if got := missed(s, billing); got != (admin.PartitionLoss{PendingNodes: 1}) {
		t.Errorf("during the partition the API reports %+v", got)
	}

	s.Step("far is back")
	s.Cluster.Connector("far", "near").Heal()
	s.Cluster.WaitReady(actor.Timeout)
	var reported admin.PartitionLoss
	s.Eventually(func() bool { reported = missed(s, billing); return reported.PendingNodes == 0 }, func() string {
		return fmt.Sprintf("the partition loss is still unknown: %+v", reported)
	})
	billing.EndPartition()
	if bound := uint64(shop.Sent() - before + window); reported.AtMost < 200 || reported.AtMost > bound {
		t.Errorf("the reported bound is %d, want between 200 and %d", reported.AtMost, bound)
	}
	shop.More(200)
	shop.Stop()
	desk.Stop()
	billing.CatchUp()
	gaps := billing.Gaps()
	var bound uint64
	for _, g := range gaps {
		bound = max(bound, g.Causes[client.CausePartitioned])
	}
	if len(gaps) == 0 || gaps[0].PartitionedUnknown != 1 || gaps[0].Messages != 0 || bound != reported.AtMost {
		t.Errorf("got gaps %+v, want an unknown loss and then %d", gaps, reported.AtMost)
	}
	if v := s.End(); v.PartitionLoss == 0 {
		t.Error("no message was lost to the partition, so the test is ineffective")
	}
}

// With "isolated: refuse", a partitioned router rejects publishes, so a new subscription misses nothing.
func TestG02PartitionedRouterRefuses(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t, distant)
	far, a := s.Cluster.Named("far"), s.Cluster.Nodes[0]
	orders, prices := s.Name("refusing/orders"), s.Name("prices")
	screen := s.Receive("screen", far, prices, 0)
	shop := s.Publish("shop", far, orders, actor.Load{Topic: true, Window: 50, Every: 2 * time.Millisecond, MayBeRefused: true})
	ticker := s.Publish("ticker", far, prices, actor.Load{Topic: true, Window: 50, Every: 2 * time.Millisecond})
	shop.More(10)
	screen.More(10)

	s.Step("partition far, and create a subscription")
	s.Cluster.Connector("far", "near").Disconnect()
	s.Eventually(func() bool { return s.Partitioned(far) && shop.Refused() > 0 }, func() string { return "nothing is refused" })
	if e := shop.Refusal(); e == nil || e.Info["reason"] != "isolated" {
		t.Errorf("refused with %v, want the reason isolated", e)
	}
	accepted := shop.Accepted()
	billing := s.Subscribe("billing", a, actor.Subscription{Address: orders})
	refused := shop.Refused()
	s.Eventually(func() bool { return shop.Refused() > refused+100 }, func() string { return "nothing more is refused" })
	if n := shop.Accepted() - accepted; n > 0 {
		t.Errorf("the partitioned router accepted %d messages", n)
	}
	screen.More(100)

	s.Step("far is back")
	s.Cluster.Connector("far", "near").Heal()
	s.Cluster.WaitReady(actor.Timeout)
	shop.More(200)
	s.Eventually(func() bool { return missed(s, billing) == (admin.PartitionLoss{}) }, func() string {
		return fmt.Sprintf("the API reports a partition loss: %+v", missed(s, billing))
	})
	shop.Stop()
	ticker.Stop()
	billing.CatchUp()
	if v := s.End(); v.PartitionLoss > 0 {
		t.Errorf("%d messages were lost to the partition", v.PartitionLoss)
	}
}
