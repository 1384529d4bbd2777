//go:build e2e

package network

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Clients are two hops from the waypoint cluster while a leader is killed and connectors fail. Each accepted message
// arrives once and in order.
func TestStoredMessagesCrossHopsOnceDespiteFailures(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t, cluster.Options{Routers: []cluster.Router{{Name: "near", To: []string{"a", "b"}}, {Name: "far", To: []string{"near"}}, {Name: "other", To: []string{"c", "near"}}}})
	c := s.Cluster
	near, far, other := c.Named("near"), c.Named("far"), c.Named("other")
	orders := s.Name("orders")
	billing := s.Subscribe("billing", far, actor.Subscription{Address: orders})
	publishers := []*actor.Publisher{
		s.Publish("near", near, orders, actor.Load{Window: 100, Every: time.Millisecond}),
		s.Publish("far", far, orders, actor.Load{Window: 100, Every: time.Millisecond}),
		s.Publish("other", other, orders, actor.Load{Window: 100, Every: time.Millisecond}),
	}
	all := func(n int) {
		for _, p := range publishers {
			p.More(n)
		}
		billing.More(n)
	}
	all(300)
	leader := s.LeaderOf(billing.Name())
	s.Step("node %s leads, and is killed", leader.Name)
	leader.Kill()
	all(500)
	leader.Restart()
	c.WaitReady(actor.Timeout)
	s.Step("disconnect near from a, and other from c")
	c.Connector("near", "a").Disconnect()
	c.Connector("other", "c").Disconnect()
	all(500)
	c.Connector("near", "a").Heal()
	c.Connector("other", "c").Heal()
	all(500)
	for _, p := range publishers {
		p.Stop()
	}
	billing.CatchUp()
	s.End()
}
