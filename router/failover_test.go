package router

import (
	"fmt"
	"reflect"
	"testing"

	goamqp "github.com/Azure/go-amqp"
)

// openedBy is what a router says of itself to a client.
func openedBy(t *testing.T, r *Router) map[string]any {
	t.Helper()
	conn, err := goamqp.Dial(background(t), r.url(), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	return conn.Properties()
}

// failovers is whom a router names to a client, as host:port.
func failovers(t *testing.T, r *Router) []string {
	t.Helper()
	list, _ := openedBy(t, r)["failover-server-list"].([]any)
	var all []string
	for _, x := range list {
		m, ok := x.(map[string]any)
		if !ok {
			t.Fatalf("an entry is a %T", x)
		}
		if _, ok := m["port"].(int32); !ok || m["scheme"] != SchemeAMQP || len(m) != 3 {
			t.Errorf("an entry is %v", m)
		}
		all = append(all, fmt.Sprintf("%v:%v", m["network-host"], m["port"]))
	}
	return all
}

// A client is told of the other nodes that are connected, where they are to be reached in the same way, and of none that is stopping or
// that keeps it to itself.
func TestFailoverList(t *testing.T) {
	at := func(entrance map[string]string) func(*Config) {
		return func(c *Config) { c.ClientAddresses, c.Version = entrance, "1.2.3" }
	}
	routers := start(t,
		at(map[string]string{SchemeAMQP: "a.example.com:5672"}),
		at(map[string]string{SchemeAMQP: "b.example.com:1", SchemeAMQPS: "b.example.com:2"}),
		at(map[string]string{SchemeAMQPS: "c.example.com:5671"}),
		at(nil),
		at(map[string]string{SchemeAMQP: "[::1]:5672"}))
	reported := func(r *Router, want ...string) {
		t.Helper()
		var got []string
		eventually(t, fmt.Sprint("the list is ", want), func() bool {
			got = failovers(t, r)
			return reflect.DeepEqual(got, want)
		})
	}
	reported(routers[0], "b.example.com:1", "::1:5672")
	reported(routers[1], "a.example.com:5672", "::1:5672")
	reported(routers[3], "a.example.com:5672", "b.example.com:1", "::1:5672")
	if p := openedBy(t, routers[0]); p["product"] != "Posthouse" || p["version"] != "1.2.3" || p["posthouse:node"] != "a" {
		t.Errorf("it says of itself %v", p)
	}
	routers[4].peers.WithdrawClientAddresses()
	reported(routers[0], "b.example.com:1")
	if list := routers[0].peers.FailoverList(SchemeAMQPS); len(list) != 2 {
		t.Errorf("a client that has come with TLS is told %v", list)
	}
}

// A node that is gone is named to nobody, and one that comes back, again.
func TestFailoverListFollowsTheNodes(t *testing.T) {
	entrance := func(c *Config) { c.ClientAddresses = map[string]string{SchemeAMQP: c.Node + ".example.com:5672"} }
	routers := start(t, entrance, entrance)
	eventually(t, "b is named", func() bool { return len(failovers(t, routers[0])) == 1 })
	control := routers[0].peers.Testing().SwapControl("b", nil) // as it is until the other node has answered
	if list := routers[0].peers.FailoverList(SchemeAMQP); len(list) > 0 {
		t.Errorf("b, which is not connected, is named: %v", list)
	}
	control.Conn().Abort()
	eventually(t, "b is named again", func() bool { return len(failovers(t, routers[0])) == 1 })
	routers[1].drainClients(t.Context())
	eventually(t, "b is stopping", func() bool { return len(failovers(t, routers[0])) == 0 })
}

// Clients may come while nodes are forgotten.
func TestFailoverWhileNodesAreForgotten(t *testing.T) {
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
}
