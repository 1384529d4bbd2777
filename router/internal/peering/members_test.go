package peering_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/auth"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/storage/protocol"
)

func advertised(c *router.Config) {
	c.ClientAddresses = map[string]string{router.SchemeAMQP: c.Node + ":5672"}
}

func asPeers(routers ...*Router) (peers []router.Peer) {
	for _, r := range routers {
		peers = append(peers, router.Peer{Name: r.Config.Node, Address: r.Config.Nodes.Addr().String()})
	}
	return peers
}

func wantFailoverList(t *testing.T, r *Router, want ...string) {
	t.Helper()
	Eventually(t, fmt.Sprintf("the failover list of %s is %v", r.Config.Node, want), func() bool {
		return slices.Equal(FailoverList(t, r), want)
	})
}

// A router connects to a new member, follows it to another address, and forgets one that is no longer listed.
func TestSetPeersAddsMovesAndForgetsMembers(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		alone := func(c *router.Config) { advertised(c); c.Peers = nil }
		moved := func(c *router.Config) {
			c.Node, c.Peers, c.ClientAddresses = "b", nil, map[string]string{router.SchemeAMQP: "moved:5672"}
		}
		routers := Build(t, alone, alone, moved)
		a, b, b2 := routers[0], routers[1], routers[2]
		for _, r := range routers {
			Run(t, []*Router{r})
		}
		a.SetPeers(append(asPeers(b), router.Peer{Name: "never", Address: UnusedAddress(t)}))
		b.SetPeers(asPeers(a))
		wantFailoverList(t, a, "b:5672")
		wantFailoverList(t, b, "a:5672")

		b.SetPeers([]router.Peer{{Name: "a", Address: UnusedAddress(t)}}) // as if it had stopped
		b2.SetPeers(asPeers(a))
		a.SetPeers(asPeers(b2))
		wantFailoverList(t, a, "moved:5672")
		if _, known := a.Connected()["never"]; known {
			t.Error("a node that is no longer a member is still known")
		}
	})
}

// A removed member loses its connections and its leaderships, and cannot connect again.
func TestG13RemovedMemberIsDisconnected(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		secure := func(c *router.Config) {
			advertised(c)
			c.Guard = auth.NewGuard(auth.Config{Node: c.Node, Members: []string{c.Node}})
			c.Guard.SetMembers(auth.Members{Version: 1, Names: []string{"a", "b", "c"}})
		}
		routers := Start(t, secure, secure, secure)
		a, b, c := routers[0], routers[1], routers[2]
		leader := func() string { node, _ := a.Network().Resolve("leader"); return node }
		b.Network().Advertise("leader", 1)
		c.Network().Advertise("leader", 2)
		Eventually(t, "c leads", func() bool { return leader() == "c" })

		for _, pair := range [][2]*Router{{a, b}, {b, a}} { // c does not cooperate
			pair[0].Config.Guard.SetMembers(auth.Members{Version: 2, Names: []string{"a", "b"}, Removed: []string{"c"}})
			pair[0].SetPeers(asPeers(pair[1]))
		}
		Eventually(t, "c has no connections, and is forgotten", func() bool {
			_, known := a.Connected()["c"]
			return !known && !c.Connected()["a"] && !c.Connected()["b"]
		})
		if got := leader(); got != "b" {
			t.Errorf("the leader is %q, want b", got)
		}
		wantFailoverList(t, a, "b:5672")
	})
}

// A drained router moves its clients and edges away, refuses new ones, and leaves the failover lists, until it resumes.
func TestG12DrainedRouterSendsClientsAwayUntilItResumes(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, advertised, advertised)
		a, b := routers[0], routers[1]
		edge, client := StartEdge(t, "edge", nil, a, b), DialContainer(t, a, "client")
		wantFailoverList(t, b, "a:5672")
		if _, open := a.Drained(); open != 2 {
			t.Errorf("%d connections are open, want 2", open)
		}

		a.SetDrained(true)
		late, err := DialAMQP(t, a.Config.Clients, nil)
		if err != nil {
			t.Fatal(err)
		}
		for _, conn := range []*goamqp.Conn{client, late} {
			Eventually(t, "the connection has ended", func() bool { return conn.Err() != nil })
			if e := RemoteError(conn.Err()); e == nil || e.Condition != goamqp.ErrCondConnectionForced ||
				!strings.Contains(e.Description, "node a is drained") {
				t.Errorf("got %v, want amqp:connection:forced because of the drain", conn.Err())
			}
		}
		wantFailoverList(t, b)
		Eventually(t, "the edge has moved", func() bool {
			drained, open := a.Drained()
			return drained && open == 0 && edge.Parent() == "b"
		})

		a.SetDrained(false)
		wantFailoverList(t, b, "a:5672")
		if _, err := DialContainer(t, a, "client").NewSession(Background(t), nil); err != nil {
			t.Errorf("after resuming: %v", err)
		}
	})
}

// The node port accepts only members of this cluster.
func TestNodePortRefusesNonMembers(t *testing.T) {
	for name, properties := range map[string]map[string]any{
		"a client":        nil,
		"another cluster": {"posthouse:cluster": "other", "posthouse:node": "b", string(wire.PropMaxVersion): uint8(protocol.Version)},
		"an unknown node": {"posthouse:cluster": "test", "posthouse:node": "z", string(wire.PropMaxVersion): uint8(protocol.Version)},
		"another version": {"posthouse:cluster": "test", "posthouse:node": "b", "posthouse:protocol-min": uint8(98), "posthouse:protocol-max": uint8(99)},
	} {
		SimulateSubtest(t, name, func(t *testing.T) {
			r := Start(t, Plain, Plain)[0]
			conn, err := DialAMQP(t, r.Config.Nodes, &goamqp.ConnOptions{Properties: properties})
			if err == nil {
				defer conn.Close()
				_, err = conn.NewSession(Background(t), nil)
			}
			if err == nil {
				t.Error("the connection was accepted")
			}
		})
	}
}
