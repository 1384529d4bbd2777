package clients_test

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/clients"
	"github.com/posthouse/posthouse/router/internal/peering"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// wantServed checks that a connection still works.
func wantServed(w *RawConn) {
	w.T.Helper()
	w.Write(&amqp.Attach{Name: "probe", Handle: 99, Role: amqp.RoleReceiver, Source: &amqp.Source{Address: "probe"}})
	NextFrame[*amqp.Attach](w)
}

func wantDisplaced(w *RawConn) {
	w.T.Helper()
	if c, _ := NextFrame[*amqp.Close](w); c.Error == nil || c.Error.Condition != amqp.ErrCondResourceLocked || c.Error.Info[clients.InfoEnforcement] != true {
		w.T.Errorf("closed with %v, want amqp:resource-locked", c.Error)
	}
	w.Nc.Close()
}

func awaitClaim(t *testing.T, r *Router, node, user, clientID string) {
	t.Helper()
	Eventually(t, r.Config.Node+" knows the claim", func() bool { return r.Peers.Testing().HasClientID(node, peering.NewClientID(user, clientID)) })
}

func TestClientIDIsUnique(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, _ := Network(t, 3, [][2]int{{0, 1}, {1, 2}}, Plain)
		first := ConnectJMS(t, routers[0], "", "app")
		var duplicates []*RawConn
		for i, r := range routers {
			if i > 0 {
				awaitClaim(t, r, "a", auth.Anonymous, "app")
			}
			duplicates = append(duplicates, DialJMS(t, r, "", "app", nil))
		}
		for i, w := range duplicates {
			if Admitted(w) {
				t.Fatalf("a second connection was admitted at %s", routers[i].Config.Node)
			}
		}
		wantServed(first)

		// A client that does not ask for the capability may share the container-id.
		NextFrame[*amqp.Attach](DialRawContainer(t, routers[0], func(net.Addr) string { return "app" },
			&amqp.Attach{Role: amqp.RoleReceiver, Source: &amqp.Source{Address: "x"}}, 10))

		// The next connection may arrive before its router knows that the last one has ended.
		for i := range 9 {
			r := routers[i%3]
			first.Nc.Close()
			first = ConnectJMS(t, r, "", "app")
			for _, other := range routers {
				if other != r {
					awaitClaim(t, other, r.Config.Node, auth.Anonymous, "app")
				}
			}
		}
		wantServed(first)
	})
}

func TestCloseExistingDisplacesTheHolderOfAClientID(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain)
		old := ConnectJMS(t, routers[0], "", "app")
		awaitClaim(t, routers[1], "a", auth.Anonymous, "app")
		for _, r := range []*Router{routers[1], routers[1]} {
			w := DialJMS(t, r, "", "app", map[amqp.Symbol]any{clients.PropEnforcementPolicy: clients.CloseExisting})
			if open, _ := NextFrame[*amqp.Open](w); open.Properties[endpoint.PropEstablishmentFailed] == true {
				t.Fatal("refused")
			} else if got := open.Properties[clients.PropEnforcementPolicy]; got != clients.CloseExisting {
				t.Errorf("the open confirms the enforcement policy %v, want %d", got, clients.CloseExisting)
			}
			wantDisplaced(old)
			old = w
		}
		wantServed(old)
		c, _ := NextFrame[*amqp.Close](DialJMS(t, routers[0], "", "other", map[amqp.Symbol]any{clients.PropEnforcementPolicy: "close-existing"}))
		if c.Error == nil || c.Error.Info["invalid-field"] != clients.PropEnforcementPolicy {
			t.Errorf("an invalid policy got %v", c.Error)
		}
	})
}

// A client that fails over across a partition is admitted, and its earlier connection is closed when the partition heals.
func TestNewerConnectionKeepsItsClientIDWhenAPartitionHeals(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, c := Network(t, 2, [][2]int{{0, 1}}, Plain)
		old := ConnectJMS(t, routers[1], "", "app")
		awaitClaim(t, routers[0], "b", auth.Anonymous, "app")
		c.Set(routers[0], routers[1], true)
		time.Sleep(time.Millisecond) // the simulated clock may not have moved, and a tie goes to b
		w := ConnectJMS(t, routers[0], "", "app")
		c.Set(routers[0], routers[1], false)
		wantDisplaced(old)
		wantServed(w)
	})
}

// freezingConn sends nothing, not even a close, once frozen is set.
type freezingConn struct {
	net.Conn
	frozen *atomic.Bool
}

func (c freezingConn) Write(b []byte) (int, error) {
	if c.frozen.Load() {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

func (c freezingConn) Close() error {
	if c.frozen.Load() {
		return c.SetDeadline(time.Unix(1, 0))
	}
	return c.Conn.Close()
}

// The claims of a silent router end with its idle timeout, before the wait for its close does.
func TestClientIDOfSilentRouterIsFreed(t *testing.T) {
	testenv.Slow(t)
	Simulate(t, func(t *testing.T) {
		var frozen atomic.Bool
		done := t.Context()
		routers := Start(t, Plain, func(c *router.Config) {
			c.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
				nc, err := DialPeer(ctx, p)
				if err != nil {
					return nil, err
				}
				context.AfterFunc(done, func() { nc.Close() })
				return freezingConn{nc, &frozen}, nil
			}
		})
		ConnectJMS(t, routers[1], "", "app")
		awaitClaim(t, routers[0], "b", auth.Anonymous, "app")
		frozen.Store(true)
		id := peering.NewClientID(auth.Anonymous, "app")
		Eventually(t, "the claim has ended", func() bool { return !routers[0].Peers.Testing().HasClientID("b", id) })
		if !PeerOf(routers[0], "b").HasInboundState {
			t.Error("the claim lasted until the connection was closed")
		}
		ConnectJMS(t, routers[0], "", "app")
	})
}

func TestG13ClientIDsBelongToTheirUser(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		withUsers := func(c *router.Config) { c.Guard, c.PlainWithoutTLS = GuardWithUsers(t, "alice", "bob"), true }
		routers := Start(t, withUsers, withUsers)
		alice := ConnectJMS(t, routers[0], "alice", "app")
		ConnectJMS(t, routers[0], "bob", "app")
		awaitClaim(t, routers[1], "a", "alice", "app")
		ConnectJMS(t, routers[1], "", "app")
		if !Admitted(DialJMS(t, routers[0], "bob", "app", map[amqp.Symbol]any{clients.PropEnforcementPolicy: clients.CloseExisting})) {
			t.Fatal("refused")
		}
		wantServed(alice)
	})
}

// A router that is not a member neither learns nor claims the client IDs of users that it is not granted.
func TestG13ClientIDsNeedAGrant(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		state, err := auth.Decode(GuardWithUsers(t, "alice", "bob").State().Encode())
		if err != nil {
			t.Fatal(err)
		}
		guard := auth.NewGuard(auth.Config{Node: "a", Members: []string{"a"}})
		grant := func(users ...string) {
			state.Version++
			state.Routers["b"] = &auth.Grant{Interior: true, Users: users, Addresses: []string{"#"}}
			if err := guard.Update(state.Encode(), false); err != nil {
				t.Fatal(err)
			}
		}
		grant("alice")
		routers, _ := Network(t, 2, [][2]int{{1, 0}}, func(c *router.Config) {
			if c.Guard, c.PlainWithoutTLS = guard, true; c.Node == "b" {
				c.Guard = GuardWithUsers(t, "alice", "bob") // it enforces nothing
			}
		})
		member, rogue := routers[0], routers[1]
		bob := ConnectJMS(t, member, "bob", "app")
		ConnectJMS(t, member, "alice", "marker")
		awaitClaim(t, rogue, "a", "alice", "marker")
		if rogue.Peers.Testing().HasClientID("a", peering.NewClientID("bob", "app")) {
			t.Fatal("the router has learned of bob's connection")
		}
		impostor := ConnectJMS(t, rogue, "bob", "app")
		ConnectJMS(t, rogue, "alice", "later")
		awaitClaim(t, member, "b", "alice", "later")
		wantServed(bob)
		impostor.Nc.Close()
		grant("alice", "bob")
		awaitClaim(t, rogue, "a", "bob", "app")
	})
}
