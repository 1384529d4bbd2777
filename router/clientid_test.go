package router

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/peering"
)

// dialJMS sends the open and the begin of Qpid JMS. user is empty for an anonymous client.
func dialJMS(t *testing.T, r *Router, user, clientID string, properties map[amqp.Symbol]any) *rawConn {
	t.Helper()
	nc, err := dialPort(t, r.cfg.Clients)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { nc.Close() })
	var b []byte
	if user != "" {
		init := &amqp.SASLInit{Mechanism: "PLAIN", InitialResponse: []byte("\x00" + user + "\x00" + testPassword)}
		b = amqp.EndFrame(init.Append(amqp.BeginFrame(amqp.HeaderSASL.Append(b), amqp.FrameSASL, 0)), amqp.ProtocolHeaderSize, 0)
	}
	if _, err := nc.Write(amqp.HeaderAMQP.Append(b)); err != nil {
		t.Fatal(err)
	}
	_ = nc.SetReadDeadline(time.Now().Add(testTimeout))
	for last := make([]byte, amqp.ProtocolHeaderSize); string(last) != string(amqp.HeaderAMQP.Append(nil)); { // skip SASL
		last = append(last[1:], 0)
		if _, err := nc.Read(last[len(last)-1:]); err != nil {
			t.Fatal(err)
		}
	}
	w := newRawConn(t, nc)
	w.write(&amqp.Open{ContainerID: clientID, MaxFrameSize: 1 << 20, ChannelMax: 32767, Properties: properties,
		DesiredCapabilities: []amqp.Symbol{capabilitySoleConnection, "DELAYED_DELIVERY", capabilityRelay, "SHARED-SUBS"}})
	w.write(&amqp.Begin{IncomingWindow: 2047, OutgoingWindow: 1 << 30, HandleMax: 65535})
	return w
}

// admitted reads the router's open. If that announces a refusal, it must be the one for a client ID in use.
func admitted(w *rawConn) bool {
	w.t.Helper()
	open, _ := next[*amqp.Open](w)
	if len(intersect(open.OfferedCapabilities, capabilitySoleConnection)) == 0 {
		w.t.Errorf("offered capabilities %v lack %s", open.OfferedCapabilities, capabilitySoleConnection)
	}
	if open.Properties[endpoint.PropEstablishmentFailed] != true {
		return true
	}
	c, _ := next[*amqp.Close](w)
	if c.Error == nil || c.Error.Condition != amqp.ErrCondInvalidField || c.Error.Info["invalid-field"] != amqp.Symbol("container-id") {
		w.t.Errorf("refused with %v, want amqp:invalid-field for container-id", c.Error)
	}
	w.nc.Close()
	return false
}

func connectJMS(t *testing.T, r *Router, user, clientID string) *rawConn {
	t.Helper()
	w := dialJMS(t, r, user, clientID, nil)
	if !admitted(w) {
		t.Fatalf("client ID %q of user %q was refused at %s", clientID, user, r.cfg.Node)
	}
	return w
}

// wantServed checks that a connection still works.
func wantServed(w *rawConn) {
	w.t.Helper()
	w.write(&amqp.Attach{Name: "probe", Handle: 99, Role: amqp.RoleReceiver, Source: &amqp.Source{Address: "probe"}})
	next[*amqp.Attach](w)
}

func wantDisplaced(w *rawConn) {
	w.t.Helper()
	if c, _ := next[*amqp.Close](w); c.Error == nil || c.Error.Condition != amqp.ErrCondResourceLocked || c.Error.Info[infoEnforcement] != true {
		w.t.Errorf("closed with %v, want amqp:resource-locked", c.Error)
	}
	w.nc.Close()
}

func awaitClaim(t *testing.T, r *Router, node, user, clientID string) {
	t.Helper()
	eventually(t, r.cfg.Node+" knows the claim", func() bool { return r.peers.Testing().HasClientID(node, peering.NewClientID(user, clientID)) })
}

func TestClientIDIsUnique(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, _ := network(t, 3, [][2]int{{0, 1}, {1, 2}}, plain)
		first := connectJMS(t, routers[0], "", "app")
		var duplicates []*rawConn
		for i, r := range routers {
			if i > 0 {
				awaitClaim(t, r, "a", auth.Anonymous, "app")
			}
			duplicates = append(duplicates, dialJMS(t, r, "", "app", nil))
		}
		for i, w := range duplicates {
			if admitted(w) {
				t.Fatalf("a second connection was admitted at %s", routers[i].cfg.Node)
			}
		}
		wantServed(first)

		// A client that does not ask for the capability may share the container-id.
		next[*amqp.Attach](dialRawContainer(t, routers[0], func(net.Addr) string { return "app" },
			&amqp.Attach{Role: amqp.RoleReceiver, Source: &amqp.Source{Address: "x"}}, 10))

		// The next connection may arrive before its router knows that the last one has ended.
		for i := range 9 {
			r := routers[i%3]
			first.nc.Close()
			first = connectJMS(t, r, "", "app")
			for _, other := range routers {
				if other != r {
					awaitClaim(t, other, r.cfg.Node, auth.Anonymous, "app")
				}
			}
		}
		wantServed(first)
	})
}

func TestCloseExistingDisplacesTheHolderOfAClientID(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := start(t, plain, plain)
		old := connectJMS(t, routers[0], "", "app")
		awaitClaim(t, routers[1], "a", auth.Anonymous, "app")
		for _, r := range []*Router{routers[1], routers[1]} {
			w := dialJMS(t, r, "", "app", map[amqp.Symbol]any{propEnforcementPolicy: closeExisting})
			if open, _ := next[*amqp.Open](w); open.Properties[endpoint.PropEstablishmentFailed] == true {
				t.Fatal("refused")
			} else if got := open.Properties[propEnforcementPolicy]; got != closeExisting {
				t.Errorf("the open confirms the enforcement policy %v, want %d", got, closeExisting)
			}
			wantDisplaced(old)
			old = w
		}
		wantServed(old)
		c, _ := next[*amqp.Close](dialJMS(t, routers[0], "", "other", map[amqp.Symbol]any{propEnforcementPolicy: "close-existing"}))
		if c.Error == nil || c.Error.Info["invalid-field"] != propEnforcementPolicy {
			t.Errorf("an invalid policy got %v", c.Error)
		}
	})
}

// A client that fails over across a partition is admitted, and its earlier connection is closed when the partition heals.
func TestNewerConnectionKeepsItsClientIDWhenAPartitionHeals(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, c := network(t, 2, [][2]int{{0, 1}}, plain)
		old := connectJMS(t, routers[1], "", "app")
		awaitClaim(t, routers[0], "b", auth.Anonymous, "app")
		c.set(routers[0], routers[1], true)
		w := connectJMS(t, routers[0], "", "app")
		c.set(routers[0], routers[1], false)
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
	simulate(t, func(t *testing.T) {
		var frozen atomic.Bool
		done := t.Context()
		routers := start(t, plain, func(c *Config) {
			c.DialNode = func(ctx context.Context, p Peer) (net.Conn, error) {
				nc, err := dialPeer(ctx, p)
				if err != nil {
					return nil, err
				}
				context.AfterFunc(done, func() { nc.Close() })
				return freezingConn{nc, &frozen}, nil
			}
		})
		connectJMS(t, routers[1], "", "app")
		awaitClaim(t, routers[0], "b", auth.Anonymous, "app")
		frozen.Store(true)
		id := peering.NewClientID(auth.Anonymous, "app")
		eventually(t, "the claim has ended", func() bool { return !routers[0].peers.Testing().HasClientID("b", id) })
		if !peerOf(routers[0], "b").Heard {
			t.Error("the claim lasted until the connection was closed")
		}
		connectJMS(t, routers[0], "", "app")
	})
}

func TestG13ClientIDsBelongToTheirUser(t *testing.T) {
	simulate(t, func(t *testing.T) {
		withUsers := func(c *Config) { c.Guard, c.PlainWithoutTLS = guardWithUsers(t, "alice", "bob"), true }
		routers := start(t, withUsers, withUsers)
		alice := connectJMS(t, routers[0], "alice", "app")
		connectJMS(t, routers[0], "bob", "app")
		awaitClaim(t, routers[1], "a", "alice", "app")
		connectJMS(t, routers[1], "", "app")
		if !admitted(dialJMS(t, routers[0], "bob", "app", map[amqp.Symbol]any{propEnforcementPolicy: closeExisting})) {
			t.Fatal("refused")
		}
		wantServed(alice)
	})
}

// A router that is not a member neither learns nor claims the client IDs of users that it is not granted.
func TestG13ClientIDsNeedAGrant(t *testing.T) {
	simulate(t, func(t *testing.T) {
		state, err := auth.Decode(guardWithUsers(t, "alice", "bob").State().Encode())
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
		routers, _ := network(t, 2, [][2]int{{1, 0}}, func(c *Config) {
			if c.Guard, c.PlainWithoutTLS = guard, true; c.Node == "b" {
				c.Guard = guardWithUsers(t, "alice", "bob") // it enforces nothing
			}
		})
		member, rogue := routers[0], routers[1]
		bob := connectJMS(t, member, "bob", "app")
		connectJMS(t, member, "alice", "marker")
		awaitClaim(t, rogue, "a", "alice", "marker")
		if rogue.peers.Testing().HasClientID("a", peering.NewClientID("bob", "app")) {
			t.Fatal("the router has learned of bob's connection")
		}
		impostor := connectJMS(t, rogue, "bob", "app")
		connectJMS(t, rogue, "alice", "later")
		awaitClaim(t, member, "b", "alice", "later")
		wantServed(bob)
		impostor.nc.Close()
		grant("alice", "bob")
		awaitClaim(t, rogue, "a", "bob", "app")
	})
}
