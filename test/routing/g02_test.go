package routing

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A node is cut off from the others for long: no lease. A subscription made meanwhile is answered; what the cut-off router
// goes on letting through to that address, because it can't know, is the one exception to G2, and it is told: that it is not
// known yet, and how much at most as soon as the router is back, until the subscriber has heard it. Nothing else is missing: what
// is published at the other nodes meanwhile is there, and so is what is published at that node from then on. The cluster does
// not forget it, whoever leads meta.
func TestG02CutOff(t *testing.T) {
	const window = 50
	s := beginParallel(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	shop := s.Publish("shop", nodes[2], orders, actor.Load{Window: window, Every: 5 * time.Millisecond})
	desk := s.Publish("desk", nodes[1], orders, actor.Load{Window: window, Every: 5 * time.Millisecond})
	shop.More(10)
	desk.More(10)

	before := shop.Sent()
	s.Step("node c is cut off")
	s.Cluster.Partition(2)
	screen := s.Receive("screen", nodes[2], orders, 0) // without a live subscriber node c would reject the messages
	s.Eventually(func() bool { return s.Partitioned(nodes[2]) }, func() string { return "node c does not know that it is alone" })
	billing := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, Limits: roomy})
	billing.MayLoseToPartition(shop)
	s.Step("a subscription is made; node c goes on letting messages through")
	wantTold(t, "the attach's answer", billing.Properties(), 0, 1)
	shop.More(200)
	desk.More(200)
	billing.More(200)
	if n := billing.Got(shop); n > 0 {
		t.Errorf("%d messages came from a node that is cut off", n)
	}
	wantIsolated(t, s, billing, "while node c is away", admin.PartitionLoss{PendingNodes: 1})

	s.Step("node c is back")
	s.Cluster.Rejoin(2)
	s.Cluster.WaitReady(actor.Timeout)
	var told admin.PartitionLoss
	s.Eventually(func() bool {
		told = isolatedOf(s, billing)
		return told.PendingNodes == 0
	}, func() string { return fmt.Sprintf("what passed the subscription by does not become known: %+v", told) })
	billing.EndPartition()
	after := shop.Sent()
	if most := uint64(after - before + window); told.AtMost < 200 || told.AtMost > most {
		t.Errorf("told of at most %d messages; 200 were let through for certain, and no more than %d were sent", told.AtMost, most)
	}
	s.Eventually(func() bool { return billing.State()[amqpclient.PropGapIsolated] == told.AtMost }, func() string {
		return fmt.Sprintf("the subscriber's flow says %v, not %d", billing.State(), told.AtMost)
	})
	screen.Leave()
	shop.More(200)
	shop.Stop()
	desk.Stop()
	billing.CatchUp()
	heard := admin.PartitionLoss{AtMost: told.AtMost}
	s.Eventually(func() bool { return isolatedOf(s, billing) == heard }, func() string {
		return fmt.Sprintf("the subscriber has confirmed, and the API says %+v, not %+v", isolatedOf(s, billing), heard)
	})
	wantGaps(t, billing.Gaps(), told.AtMost)
	billing.Leave()

	meta := s.Cluster.Leader(0, actor.Timeout)
	s.Step("node %s, which leads meta, is killed, and all of them after it", meta.Name)
	meta.Kill()
	s.Cluster.Leader(0, actor.Timeout)
	wantIsolated(t, s, billing, "with another leader of meta", heard)
	for _, n := range s.Cluster.Others(meta) {
		n.Kill()
	}
	for _, n := range nodes {
		n.Restart()
	}
	s.Cluster.WaitReady(actor.Timeout)
	wantIsolated(t, s, billing, "after a restart", heard)
	gaps := len(billing.Gaps())
	billing.Attach(nodes[2])
	wantTold(t, "the answer to an attach after a restart", billing.Properties(), told.AtMost, 0)
	s.Publish("late", nodes[1], orders, actor.Load{Count: 20}).Wait()
	billing.CatchUp()
	if again := billing.Gaps()[gaps:]; len(again) > 0 {
		t.Errorf("what was heard is told again: %+v", again)
	}
	if v := s.End(); v.PartitionLoss == 0 {
		t.Error("nothing was let through: the test has shown nothing")
	}
}

// Where the policy says `isolated: refuse`, the exception is none: a node that is cut off takes nothing for such an address, and says why,
// so no subscription made meanwhile is passed by. Other addresses go on there. Nothing is refused at the others, also if the one that is cut off led meta.
func TestG02CutOffAndStrict(t *testing.T) {
	testenv.SoakOnly(t)
	s := beginParallel(t)
	alone := s.Cluster.Leader(0, actor.Timeout)
	others := s.Cluster.Others(alone)
	orders, prices := s.Name("refusing/orders"), s.Name("prices")
	screen := s.Receive("screen", alone, prices, 0)
	shop := s.Publish("shop", alone, orders, actor.Load{Window: 50, Every: 5 * time.Millisecond, MayBeRefused: true})
	desk := s.Publish("desk", others[1], orders, actor.Load{Window: 50, Every: 5 * time.Millisecond})
	ticker := s.Publish("ticker", alone, prices, actor.Load{Window: 50, Every: 5 * time.Millisecond})
	shop.More(10)
	desk.More(10)
	screen.More(10)

	s.Step("node %s, which leads meta, is cut off", alone.Name)
	i := slices.Index(s.Cluster.Nodes, alone)
	s.Cluster.Partition(i)
	s.Eventually(func() bool { return s.Partitioned(alone) && shop.Refused() > 0 }, func() string { return "nothing is refused" })
	if e := shop.Refusal(); e == nil || e.Info["reason"] != "isolated" {
		t.Errorf("refused with %v, want the reason isolated", e)
	}
	accepted := shop.Accepted()
	billing := s.Subscribe("billing", others[0], actor.Subscription{Address: orders, Limits: roomy})
	refused := shop.Refused()
	s.Eventually(func() bool { return shop.Refused() > refused+100 }, func() string { return "nothing more is refused" })
	if n := shop.Accepted() - accepted; n > 0 {
		t.Errorf("%d messages were accepted at the node that is cut off", n)
	}
	screen.More(100)
	desk.More(100)
	billing.More(100)

	s.Step("node %s is back", alone.Name)
	s.Cluster.Rejoin(i)
	s.Cluster.WaitReady(actor.Timeout)
	shop.More(200)
	s.Eventually(func() bool { return isolatedOf(s, billing) == (admin.PartitionLoss{}) }, func() string {
		return fmt.Sprintf("the API says that messages passed the subscription by: %+v", isolatedOf(s, billing))
	})
	for _, p := range []*actor.Publisher{shop, desk, ticker} {
		p.Stop()
	}
	billing.CatchUp()
	if v := s.End(); v.PartitionLoss > 0 {
		t.Errorf("%d messages passed the subscription by", v.PartitionLoss)
	}
}

// isolatedOf is what the API says that a subscription may have missed.
func isolatedOf(s *actor.Scenario, b *actor.Subscriber) admin.PartitionLoss {
	running := slices.IndexFunc(s.Cluster.Nodes, (*proc.Node).Running)
	if i := s.MustShow(s.Cluster.Nodes[running], b.Name()).PartitionLoss; i != nil {
		return *i
	}
	return admin.PartitionLoss{}
}

func wantIsolated(t *testing.T, s *actor.Scenario, b *actor.Subscriber, when string, want admin.PartitionLoss) {
	t.Helper()
	if got := isolatedOf(s, b); got != want {
		t.Errorf("%s the API says %+v, want %+v", when, got, want)
	}
}

func wantTold(t *testing.T, who string, properties map[string]any, atMost, unknown uint64) {
	t.Helper()
	if properties[amqpclient.PropGapIsolated] != atMost || properties[amqpclient.PropGapIsolatedUnknown] != unknown {
		t.Errorf("%s says %v, want at most %d and %d nodes unknown", who, properties, atMost, unknown)
	}
}

// wantGaps: deliveries have told first that it is not known, and then how much.
func wantGaps(t *testing.T, gaps []amqpclient.GapAnnotation, atMost uint64) {
	t.Helper()
	var told uint64
	for _, g := range gaps {
		told = max(told, g.Causes[amqpclient.CauseIsolated])
	}
	if len(gaps) == 0 || gaps[0].IsolatedUnknown != 1 || gaps[0].Messages != 0 || told != atMost {
		t.Errorf("deliveries have told %+v, want first that it is unknown, and then %d", gaps, atMost)
	}
}
