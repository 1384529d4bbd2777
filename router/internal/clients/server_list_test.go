package clients_test

import (
	"fmt"
	"reflect"
	"testing"

	"github.com/posthouse/posthouse/router"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// The failover list has the other connected nodes that advertise the client's scheme and are not stopping.
func TestFailoverListNamesOtherLiveNodesWithTheClientsScheme(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		at := func(advertise map[string]string) func(*router.Config) {
			return func(c *router.Config) { c.ClientAddresses, c.Version = advertise, "1.2.3" }
		}
		routers := Start(t,
			at(map[string]string{router.SchemeAMQP: "a.example.com:5672"}),
			at(map[string]string{router.SchemeAMQP: "b.example.com:1", router.SchemeAMQPS: "b.example.com:2"}),
			at(map[string]string{router.SchemeAMQPS: "c.example.com:5671"}),
			at(nil),
			at(map[string]string{router.SchemeAMQP: "[::1]:5672"}))
		wantList := func(r *Router, want ...string) {
			t.Helper()
			var got []string
			Eventually(t, fmt.Sprint("the failover list is ", want), func() bool {
				got = FailoverList(t, r)
				return reflect.DeepEqual(got, want)
			})
		}
		wantList(routers[0], "b.example.com:1", "::1:5672")
		wantList(routers[1], "a.example.com:5672", "::1:5672")
		wantList(routers[3], "a.example.com:5672", "b.example.com:1", "::1:5672")
		if p := OpenProperties(t, routers[0]); p["product"] != "Posthouse" || p["version"] != "1.2.3" || p["posthouse:node"] != "a" {
			t.Errorf("unexpected open properties %v", p)
		}
		routers[4].Peers.SetDraining(true)
		wantList(routers[0], "b.example.com:1")
		if list := routers[0].Peers.FailoverList(router.SchemeAMQPS); len(list) != 2 {
			t.Errorf("failover list for TLS = %v, want 2 entries", list)
		}
	})
}

// A node leaves the failover list when it disconnects and returns when it reconnects.
func TestFailoverListFollowsTheNodes(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		advertise := func(c *router.Config) {
			c.ClientAddresses = map[string]string{router.SchemeAMQP: c.Node + ".example.com:5672"}
		}
		routers := Start(t, advertise, advertise)
		Eventually(t, "b is listed", func() bool { return len(FailoverList(t, routers[0])) == 1 })
		control := routers[0].Peers.Testing().SwapControl("b", nil) // the state before the peer has answered
		if list := routers[0].Peers.FailoverList(router.SchemeAMQP); len(list) > 0 {
			t.Errorf("disconnected node b is listed: %v", list)
		}
		control.Conn().Abort()
		Eventually(t, "b is listed again", func() bool { return len(FailoverList(t, routers[0])) == 1 })
		routers[1].Clients.Drain(t.Context())
		Eventually(t, "b is no longer listed", func() bool { return len(FailoverList(t, routers[0])) == 0 })
	})
}

// FailoverList is safe to call while peers are being removed.
func TestFailoverListIsSafeToReadDuringPeerRemoval(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		done := make(chan struct{})
		go func() {
			defer close(done)
			for i := range 3000 {
				name := fmt.Sprint("n", i%8)
				r.Peers.Testing().Add(name)
				r.Peers.Testing().Forget(name)
			}
		}()
		for ended := false; !ended; {
			r.Peers.FailoverList(router.SchemeAMQP)
			select {
			case <-done:
				ended = true
			default:
			}
		}
	})
}
