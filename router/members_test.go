package router

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/auth"
)

func advertised(c *Config) { c.ClientAddresses = map[string]string{SchemeAMQP: c.Node + ":5672"} }

func asPeers(routers ...*Router) (peers []Peer) {
	for _, r := range routers {
		peers = append(peers, Peer{Name: r.cfg.Node, Address: r.cfg.Nodes.Addr().String()})
	}
	return peers
}

func wantFailoverList(t *testing.T, r *Router, want ...string) {
	t.Helper()
	eventually(t, fmt.Sprintf("the failover list of %s is %v", r.cfg.Node, want), func() bool {
		return slices.Equal(failoverList(t, r), want)
	})
}

// A router connects to a new member, follows it to another address, and forgets one that is no longer listed.
func TestSetPeersAddsMovesAndForgetsMembers(t *testing.T) {
	simulate(t, func(t *testing.T) {
		alone := func(c *Config) { advertised(c); c.Peers = nil }
		moved := func(c *Config) {
			c.Node, c.Peers, c.ClientAddresses = "b", nil, map[string]string{SchemeAMQP: "moved:5672"}
		}
		routers := build(t, alone, alone, moved)
		a, b, b2 := routers[0], routers[1], routers[2]
		for _, r := range routers {
			run(t, []*Router{r})
		}
		a.SetPeers(append(asPeers(b), Peer{Name: "never", Address: unusedAddress(t)}))
		b.SetPeers(asPeers(a))
		wantFailoverList(t, a, "b:5672")
		wantFailoverList(t, b, "a:5672")

		b.SetPeers([]Peer{{Name: "a", Address: unusedAddress(t)}}) // as if it had stopped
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
	simulate(t, func(t *testing.T) {
		secure := func(c *Config) {
			advertised(c)
			c.Guard = auth.NewGuard(auth.Config{Node: c.Node, Members: []string{c.Node}})
			c.Guard.SetMembers(auth.Members{Version: 1, Names: []string{"a", "b", "c"}})
		}
		routers := start(t, secure, secure, secure)
		a, b, c := routers[0], routers[1], routers[2]
		leader := func() string { node, _ := a.Network().Resolve("leader"); return node }
		b.Network().Advertise("leader", 1)
		c.Network().Advertise("leader", 2)
		eventually(t, "c leads", func() bool { return leader() == "c" })

		for _, pair := range [][2]*Router{{a, b}, {b, a}} { // c does not cooperate
			pair[0].cfg.Guard.SetMembers(auth.Members{Version: 2, Names: []string{"a", "b"}, Removed: []string{"c"}})
			pair[0].SetPeers(asPeers(pair[1]))
		}
		eventually(t, "c has no connections, and is forgotten", func() bool {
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
	simulate(t, func(t *testing.T) {
		routers := start(t, advertised, advertised)
		a, b := routers[0], routers[1]
		edge, client := startEdge(t, "edge", nil, a, b), dial(t, a, "client")
		wantFailoverList(t, b, "a:5672")
		if _, open := a.Drained(); open != 2 {
			t.Errorf("%d connections are open, want 2", open)
		}

		a.SetDrained(true)
		late, err := dialAMQP(t, a.cfg.Clients, nil)
		if err != nil {
			t.Fatal(err)
		}
		for _, conn := range []*goamqp.Conn{client, late} {
			eventually(t, "the connection has ended", func() bool { return conn.Err() != nil })
			if e := remoteError(conn.Err()); e == nil || e.Condition != goamqp.ErrCondConnectionForced ||
				!strings.Contains(e.Description, "node a is drained") {
				t.Errorf("got %v, want amqp:connection:forced because of the drain", conn.Err())
			}
		}
		wantFailoverList(t, b)
		eventually(t, "the edge has moved", func() bool {
			drained, open := a.Drained()
			return drained && open == 0 && edge.Parent() == "b"
		})

		a.SetDrained(false)
		wantFailoverList(t, b, "a:5672")
		if _, err := dial(t, a, "client").NewSession(background(t), nil); err != nil {
			t.Errorf("after resuming: %v", err)
		}
	})
}
