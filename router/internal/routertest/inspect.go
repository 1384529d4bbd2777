package routertest

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/clients"
	"github.com/posthouse/posthouse/router/internal/peering"
)

// DestinationCount counts the clients, edges and reachable routers that a message would go to.
func DestinationCount(r *Router, address string) int {
	a := r.Forwarder.Table.Find(address)
	if a == nil {
		return 0
	}
	to := a.Targets()
	return len(to.Subscribers) + len(to.Edges) + len(to.Peers) + r.Forwarder.Paths.Reachable(to.Audience(), endpoint.PriorityNormal)
}

// Reaches waits until r has n destinations for an address.
func Reaches(t testing.TB, r *Router, address string, n int) {
	t.Helper()
	Eventually(t, fmt.Sprintf("%s has %d destinations for %s", r.Config.Node, n, address),
		func() bool { return DestinationCount(r, address) == n })
}

// AnnotationGap is the annotation that reports dropped messages to a subscriber.
const AnnotationGap amqp.Symbol = "x-opt-posthouse-gap"

// Limits of package forward that clients can observe.
const (
	MaxUnsettledLowMemory = 1024             // unsettled deliveries of one subscriber when memory is low
	StuckTimeout          = 2 * time.Second  // how long one address may block an anonymous link
	StaleLinkTimeout      = 10 * time.Second // how long an unreachable router's links keep a temporary address alive
)

// LanesTo returns snapshots of r's links to another router that have the given target.
func LanesTo(r *Router, node, target string) []endpoint.LinkInfo {
	links, _, _ := r.Forwarder.Paths.Link(node).Conn().Links(endpoint.LinkPosition{})
	return slices.DeleteFunc(links, func(l endpoint.LinkInfo) bool { return l.Target.Address != target })
}

// PeerOf returns a snapshot of r's connections with another router.
func PeerOf(r *Router, node string) peering.PeerState { return r.Peers.Testing().Peer(node) }

// Metric returns the value of a counter or gauge of r. name omits the prefix posthouse_router_, and labels holds the label
// values.
func Metric(t testing.TB, r *Router, name string, labels ...string) float64 {
	t.Helper()
	families, err := r.Config.Registerer.(prometheus.Gatherer).Gather()
	if err != nil {
		t.Fatal(err)
	}
	hasValue := func(label *dto.LabelPair, value string) bool { return label.GetValue() == value }
	for _, family := range families {
		for _, m := range family.Metric {
			if family.GetName() == "posthouse_router_"+name && slices.EqualFunc(m.Label, labels, hasValue) {
				return m.GetCounter().GetValue() + m.GetGauge().GetValue() // the getter for the other kind of metric returns 0
			}
		}
	}
	t.Fatalf("%s has no metric %s%q", r.Config.Node, name, labels)
	return 0
}

// AwaitIdle waits until the routers have released all large payloads.
func AwaitIdle(t *testing.T, routers ...*Router) {
	t.Helper()
	for _, r := range routers {
		Eventually(t, "no large message is left at "+r.Config.Node, func() bool {
			return r.Forwarder.Budget.Used() < 1<<20
		})
	}
}

// LinkOn returns the only link attached to address.
func LinkOn(t testing.TB, r *Router, address string) router.LinkInfo {
	t.Helper()
	links, _, _ := r.Links(router.Filter{Address: address}, 0, router.LinkPosition{}, 10)
	if len(links) != 1 {
		t.Fatalf("got %d links on %s, want 1", len(links), address)
	}
	return links[0]
}

// WantStallReason waits until the link on an address is stalled for the given reason. An empty reason means not stalled.
func WantStallReason(t testing.TB, r *Router, address, reason string) {
	t.Helper()
	Eventually(t, address+" has stall reason: "+reason, func() bool {
		s := LinkOn(t, r, address).Stalled
		return s.Reason == reason && s.Since.IsZero() == (reason == "") && time.Since(s.Since) < time.Minute == (reason != "")
	})
}

// CopiesSent waits until the routers have counted atLeast or more deliveries of direct messages, and returns the count. The wait
// is needed because a router counts a delivery after sending, so the receiver can get the message before the count changes.
func CopiesSent(t *testing.T, atLeast int, routers ...*Router) (copies int) {
	t.Helper()
	Eventually(t, fmt.Sprint(atLeast, " copies are counted"), func() bool {
		copies = 0
		for _, r := range routers {
			copies += int(Metric(t, r, "delivered_direct_total"))
		}
		return copies >= atLeast
	})
	return copies
}

// OpenProperties returns the properties of the open frame that r sends to a client.
func OpenProperties(t *testing.T, r *Router) map[string]any {
	t.Helper()
	conn, err := DialAMQP(t, r.Config.Clients, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	return conn.Properties()
}

// FailoverList returns the failover servers that r offers to a client, as host:port.
func FailoverList(t *testing.T, r *Router) []string {
	t.Helper()
	list, _ := OpenProperties(t, r)["failover-server-list"].([]any)
	var all []string
	for _, x := range list {
		m, ok := x.(map[string]any)
		if !ok {
			t.Fatalf("entry has type %T, want a map", x)
		}
		if _, ok := m["port"].(int32); !ok || m["scheme"] != router.SchemeAMQP || len(m) != 3 {
			t.Errorf("malformed entry %v", m)
		}
		all = append(all, fmt.Sprintf("%v:%v", m["network-host"], m["port"]))
	}
	return all
}

// ConnectionCount returns the number of client and edge connections at r that have opened, and have not been cleaned up.
func ConnectionCount(r *Router) int {
	edges, others := r.Clients.Testing().Connections()
	return edges + others
}

// EdgeCount returns the number of edges whose connection to r has not been cleaned up.
func EdgeCount(r *Router) int {
	edges, _ := r.Clients.Testing().Connections()
	return edges
}

// PublishersOf returns a snapshot of each of r's publishers.
func PublishersOf(r *Router) []clients.TestingPublisher { return r.Clients.Testing().Publishers() }
