//go:build e2e

package chaos

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// wire selects the connections between two nodes: Raft's, the routers' or both.
type wire int

const (
	raftWire wire = iota
	routerWire
	bothWires
)

// on wraps f for Cluster.Link, so that it applies only to w.
func (w wire) on(f func(*cluster.Proxy)) func(*cluster.Proxy) {
	i := raftWire
	return func(p *cluster.Proxy) {
		if w == bothWires || w == i {
			f(p)
		}
		i++
	}
}

// mute stalls all bytes from one node to another, whichever of them dialed.
func mute(c *cluster.Cluster, w wire, from, to int) {
	c.Link(from, to, w.on(func(p *cluster.Proxy) { p.Silence(true, false) }))
	c.Link(to, from, w.on(func(p *cluster.Proxy) { p.Silence(false, true) }))
}

func index(c *cluster.Cluster, n *cluster.Node) int {
	for i, x := range c.Nodes {
		if x == n {
			return i
		}
	}
	panic("the node is not in this cluster")
}

// A node cannot send, or cannot receive, although its connections stay open; or two nodes lose each other but both
// reach the third. Clients at the other nodes see no error, and the stalled bytes do no harm when they arrive late.
func TestG10OtherNodesServeThroughPartialPartitions(t *testing.T) {
	testenv.SoakOnly(t)
	type fault func(c *cluster.Cluster, w wire, victim int, others [2]int)
	muted := func(c *cluster.Cluster, w wire, victim int, others [2]int) {
		mute(c, w, victim, others[0])
		mute(c, w, victim, others[1])
	}
	deaf := func(c *cluster.Cluster, w wire, victim int, others [2]int) {
		mute(c, w, others[0], victim)
		mute(c, w, others[1], victim)
	}
	apart := func(c *cluster.Cluster, w wire, victim int, others [2]int) {
		c.Link(victim, others[0], w.on((*cluster.Proxy).Disconnect))
		c.Link(others[0], victim, w.on((*cluster.Proxy).Disconnect))
	}
	for _, x := range []struct {
		name   string
		do     fault
		wire   wire
		leader bool
	}{
		{"leader cannot send", muted, bothWires, true},
		{"leader cannot receive", deaf, bothWires, true},
		{"leader cannot send raft", muted, raftWire, true},
		{"leader cannot receive raft", deaf, raftWire, true},
		{"leader cannot send to routers", muted, routerWire, true},
		{"leader cannot receive from routers", deaf, routerWire, true},
		{"follower cannot send", muted, bothWires, false},
		{"follower cannot receive", deaf, bothWires, false},
		{"follower cannot send to routers", muted, routerWire, false},
		{"follower cannot receive from routers", deaf, routerWire, false},
		{"leader and follower disconnected in raft", apart, raftWire, true},
	} {
		t.Run(x.name, func(t *testing.T) {
			s := begin(t)
			c := s.Cluster
			orders := s.Name("orders")
			billing := s.Subscribe("billing", c.Nodes[0], actor.Subscription{Address: orders, Limits: highLimits, MayBreak: c.Nodes})
			leader := s.LeaderOf(billing.Name())
			victim := leader
			if !x.leader {
				victim = c.Others(leader)[0]
			}
			others := c.Others(victim)
			billing.Attach(others[0])
			local := s.Publish("local", victim, orders, actor.Load{Window: 50, Every: time.Millisecond, MayBeRefused: true})
			shop := s.Publish("shop", others[1], orders, actor.Load{Window: 200, Every: time.Millisecond})
			shop.More(200)
			local.More(200)

			s.Step("%s: node %s", x.name, victim.Name)
			x.do(c, x.wire, index(c, victim), [2]int{index(c, others[0]), index(c, others[1])})
			shop.More(1500)
			billing.More(500)
			s.Step("the others have continued; heal the network")
			c.Rejoin(index(c, victim))
			c.WaitReady(actor.Timeout)
			local.More(200)
			shop.More(200)
			awaitCaughtUp(s, victim)
			local.Stop()
			shop.Stop()
			billing.CatchUp()
			s.End()
		})
	}
}
