package network

import (
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// missed is what the API says that a subscription may have missed.
func missed(s *actor.Scenario, b *actor.Subscriber) admin.PartitionLoss {
	if i := s.MustShow(s.Cluster.Nodes[0], b.Name()).PartitionLoss; i != nil {
		return *i
	}
	return admin.PartitionLoss{}
}

// A subscription is made while a router far from the cluster is cut off. What the router lets through meanwhile is told: first that it is not known, and then how much at most.
// From its return on nothing is missing.
func TestG02ARouterIsCutOff(t *testing.T) {
	testenv.SoakOnly(t)
	const window = 50
	s := begin(t, distant)
	far, a := s.Cluster.Named("far"), s.Cluster.Nodes[0]
	orders := s.Name("orders")
	shop := s.Publish("shop", far, orders, actor.Load{Window: window, Every: 2 * time.Millisecond})
	desk := s.Publish("desk", s.Cluster.Named("near"), orders, actor.Load{Window: window, Every: 2 * time.Millisecond})
	shop.More(10)
	desk.More(10)

	before := shop.Sent()
	s.Step("far is cut off, and a subscription is made")
	s.Cluster.Connector("far", "near").Disconnect()
	s.Receive("screen", far, orders, 0) // without a live subscriber far would reject the messages
	s.Eventually(func() bool { return s.Partitioned(far) }, func() string { return "far does not know that it is alone" })
	billing := s.Subscribe("billing", a, actor.Subscription{Address: orders})
	billing.MayLoseToPartition(shop)
	shop.More(200)
	desk.More(200)
	billing.More(200)
	if got := missed(s, billing); got != (admin.PartitionLoss{PendingNodes: 1}) {
		t.Errorf("while far is away the API says %+v", got)
	}

	s.Step("far is back")
	s.Cluster.Connector("far", "near").Heal()
	s.Cluster.WaitReady(actor.Timeout)
	var told admin.PartitionLoss
	s.Eventually(func() bool { told = missed(s, billing); return told.PendingNodes == 0 }, func() string {
		return fmt.Sprintf("what passed the subscription by does not become known: %+v", told)
	})
	billing.EndPartition()
	if most := uint64(shop.Sent() - before + window); told.AtMost < 200 || told.AtMost > most {
		t.Errorf("told of at most %d messages; 200 were let through for certain, and no more than %d were sent", told.AtMost, most)
	}
	shop.More(200)
	shop.Stop()
	desk.Stop()
	billing.CatchUp()
	gaps := billing.Gaps()
	var most uint64
	for _, g := range gaps {
		most = max(most, g.Causes[amqpclient.CauseIsolated])
	}
	if len(gaps) == 0 || gaps[0].IsolatedUnknown != 1 || gaps[0].Messages != 0 || most != told.AtMost {
		t.Errorf("deliveries have told %+v, want first that it is unknown, and then %d", gaps, told.AtMost)
	}
	if v := s.End(); v.PartitionLoss == 0 {
		t.Error("nothing was let through: the test has shown nothing")
	}
}

// Where the policy says `isolated: refuse`, a router that is cut off takes nothing, and nothing passes a subscription by.
func TestG02ARouterIsCutOffAndStrict(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t, distant)
	far, a := s.Cluster.Named("far"), s.Cluster.Nodes[0]
	orders, prices := s.Name("refusing/orders"), s.Name("prices")
	screen := s.Receive("screen", far, prices, 0)
	shop := s.Publish("shop", far, orders, actor.Load{Window: 50, Every: 2 * time.Millisecond, MayBeRefused: true})
	ticker := s.Publish("ticker", far, prices, actor.Load{Window: 50, Every: 2 * time.Millisecond})
	shop.More(10)
	screen.More(10)

	s.Step("far is cut off, and a subscription is made")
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
		t.Errorf("%d messages were accepted at the router that is cut off", n)
	}
	screen.More(100)

	s.Step("far is back")
	s.Cluster.Connector("far", "near").Heal()
	s.Cluster.WaitReady(actor.Timeout)
	shop.More(200)
	s.Eventually(func() bool { return missed(s, billing) == (admin.PartitionLoss{}) }, func() string {
		return fmt.Sprintf("the API says that messages passed the subscription by: %+v", missed(s, billing))
	})
	shop.Stop()
	ticker.Stop()
	billing.CatchUp()
	if v := s.End(); v.PartitionLoss > 0 {
		t.Errorf("%d messages passed the subscription by", v.PartitionLoss)
	}
}
