//go:build e2e

package network

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Publishers and durable subscribers use edges while their interior routers and a shard's leader fail. The edges fail
// over, and each accepted message is stored once and arrives in order.
func TestClientsAtEdgesLoseNothingWhenRoutersFail(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t, cluster.Options{Routers: []cluster.Router{
		{Name: "r", To: []string{"a", "b"}},
		{Name: "east", To: []string{"r", "c"}, Edge: true},
		{Name: "west", To: []string{"a", "r"}, Edge: true},
	}})
	c := s.Cluster
	east, west := c.Named("east"), c.Named("west")
	orders, news := s.Name("orders"), s.Name("news")
	billing := s.Subscribe("billing", west, actor.Subscription{Address: orders})
	// Links are not resumed, so an outcome that the edge's failover loses causes a flagged redelivery (G4). The other
	// subscriber shows that no message is stored twice.
	billing.Record.MayRepeat()
	audit := s.Subscribe("audit", c.Named("b"), actor.Subscription{Address: orders})
	publishers := []*actor.Publisher{
		s.Publish("east", east, orders, actor.Load{Window: 100, Every: time.Millisecond}),
		s.Publish("west", west, orders, actor.Load{Window: 100, Every: time.Millisecond}),
	}
	screen := s.Receive("screen", east, news, 0)
	press := s.Publish("press", west, news, actor.Load{Topic: true, Window: 10, Every: time.Millisecond, MayBeReleased: true})
	all := func(n int) {
		for _, p := range publishers {
			p.More(n)
		}
		billing.More(n)
		audit.More(n)
		had := s.Ledger.Got(screen.Record, "press")
		s.Eventually(func() bool { return s.Ledger.Got(screen.Record, "press") > had+50 }, func() string { return "direct traffic has stopped" })
	}
	all(300)
	s.Step("kill east's interior router")
	c.Named("r").Kill()
	all(500)
	s.Step("disconnect west from a")
	c.Connector("west", "a").Disconnect()
	c.Named("r").Restart()
	all(500)
	leader := s.LeaderOf(billing.Name())
	if leader == c.Named("b") {
		audit.Leave()
		audit.Attach(c.Named("c"))
	}
	s.Step("kill the leader, node %s", leader.Name)
	leader.Kill()
	all(500)
	leader.Restart()
	c.WaitReady(actor.Timeout)
	c.Connector("west", "a").Heal()
	all(500)
	for _, p := range append(publishers, press) {
		p.Stop()
	}
	billing.CatchUp()
	audit.CatchUp()
	s.End()
}
