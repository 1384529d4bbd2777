package router

import (
	"fmt"
	"reflect"
	"testing"
)

// openProperties returns the properties of the open frame that r sends to a client.
func openProperties(t *testing.T, r *Router) map[string]any {
	t.Helper()
	conn, err := dialAMQP(t, r.cfg.Clients, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	return conn.Properties()
}

// failoverList returns the failover servers that r offers to a client, as host:port.
func failoverList(t *testing.T, r *Router) []string {
	t.Helper()
	list, _ := openProperties(t, r)["failover-server-list"].([]any)
	var all []string
	for _, x := range list {
		m, ok := x.(map[string]any)
		if !ok {
			t.Fatalf("entry has type %T, want a map", x)
		}
		if _, ok := m["port"].(int32); !ok || m["scheme"] != SchemeAMQP || len(m) != 3 {
			t.Errorf("malformed entry %v", m)
		}
		all = append(all, fmt.Sprintf("%v:%v", m["network-host"], m["port"]))
	}
	return all
}

// The failover list has the other connected nodes that advertise the client's scheme and are not stopping.
func TestFailoverListNamesOtherLiveNodesWithTheClientsScheme(t *testing.T) {
	simulate(t, func(t *testing.T) {
		at := func(advertise map[string]string) func(*Config) {
			return func(c *Config) { c.ClientAddresses, c.Version = advertise, "1.2.3" }
		}
		routers := start(t,
			at(map[string]string{SchemeAMQP: "a.example.com:5672"}),
			at(map[string]string{SchemeAMQP: "b.example.com:1", SchemeAMQPS: "b.example.com:2"}),
			at(map[string]string{SchemeAMQPS: "c.example.com:5671"}),
			at(nil),
			at(map[string]string{SchemeAMQP: "[::1]:5672"}))
		wantList := func(r *Router, want ...string) {
			t.Helper()
			var got []string
			eventually(t, fmt.Sprint("the failover list is ", want), func() bool {
				got = failoverList(t, r)
				return reflect.DeepEqual(got, want)
			})
		}
		wantList(routers[0], "b.example.com:1", "::1:5672")
		wantList(routers[1], "a.example.com:5672", "::1:5672")
		wantList(routers[3], "a.example.com:5672", "b.example.com:1", "::1:5672")
		if p := openProperties(t, routers[0]); p["product"] != "Posthouse" || p["version"] != "1.2.3" || p["posthouse:node"] != "a" {
			t.Errorf("unexpected open properties %v", p)
		}
		routers[4].peers.SetDraining(true)
		wantList(routers[0], "b.example.com:1")
		if list := routers[0].peers.FailoverList(SchemeAMQPS); len(list) != 2 {
			t.Errorf("failover list for TLS = %v, want 2 entries", list)
		}
	})
}

// A node leaves the failover list when it disconnects and returns when it reconnects.
func TestFailoverListFollowsTheNodes(t *testing.T) {
	simulate(t, func(t *testing.T) {
		advertise := func(c *Config) { c.ClientAddresses = map[string]string{SchemeAMQP: c.Node + ".example.com:5672"} }
		routers := start(t, advertise, advertise)
		eventually(t, "b is listed", func() bool { return len(failoverList(t, routers[0])) == 1 })
		control := routers[0].peers.Testing().SwapControl("b", nil) // the state before the peer has answered
		if list := routers[0].peers.FailoverList(SchemeAMQP); len(list) > 0 {
			t.Errorf("disconnected node b is listed: %v", list)
		}
		control.Conn().Abort()
		eventually(t, "b is listed again", func() bool { return len(failoverList(t, routers[0])) == 1 })
		routers[1].drainClients(t.Context())
		eventually(t, "b is no longer listed", func() bool { return len(failoverList(t, routers[0])) == 0 })
	})
}

// FailoverList is safe to call while peers are being removed.
func TestFailoverListIsSafeToReadDuringPeerRemoval(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, plain)[0]
		done := make(chan struct{})
		go func() {
			defer close(done)
			for i := range 3000 {
				name := fmt.Sprint("n", i%8)
				r.peers.Testing().Add(name)
				r.peers.Testing().Forget(name)
			}
		}()
		for ended := false; !ended; {
			r.peers.FailoverList(SchemeAMQP)
			select {
			case <-done:
				ended = true
			default:
			}
		}
	})
}
