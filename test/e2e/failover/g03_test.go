package failover

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// A publisher on each node sends to one subscription. The subscriber moves from node to node and leaves unsettled
// deliveries behind each time. The ledger checks that each publisher's messages arrive in order, redeliveries first.
func TestG03OrderIsKeptWhenASubscriberReattaches(t *testing.T) {
	s := begin(t, cluster.Options{})
	nodes, orders := s.Cluster.Nodes, s.Name("orders")
	billing := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, Limits: highLimits, Hold: 50})
	billing.Record.MayRepeat()
	var publishers []*actor.Publisher
	for i, n := range nodes {
		publishers = append(publishers, s.Publish(fmt.Sprint("shop", i), n, orders, actor.Load{Window: 100, Every: pace()}))
	}
	for _, next := range []*cluster.Node{nodes[1], nodes[2], nodes[0]} {
		billing.More(200)
		billing.Leave()
		billing.Attach(next)
	}
	for _, p := range publishers {
		p.Stop()
	}
	billing.CatchUp()
	if v := s.End(); v.Repeated == 0 {
		t.Error("no message was redelivered, so the order of redeliveries was not checked")
	}
}
