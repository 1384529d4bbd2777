package monitor

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestDuplicateEdgesAreShown(t *testing.T) {
	var out strings.Builder
	printNetwork(&out, admin.Network{Nodes: []admin.NetworkNode{{Name: "a"}, {Name: "b"}},
		DuplicateEdges: map[string][]string{"till-7": {"a", "b"}}})
	if !strings.Contains(out.String(), "edge till-7 is connected to both a and b") {
		t.Errorf("got\n%s", &out)
	}
}

func TestUnreachableNodesAreNamed(t *testing.T) {
	n := admin.Network{Node: "a", Nodes: []admin.NetworkNode{{Name: "a", Connected: true}, {Name: "b"}, {Name: "c", Connected: true}}}
	if err := unreachableError(&n); err == nil || err.Error() != "node b is unreachable from node a" {
		t.Errorf("%v", err)
	}
	n.Nodes[2].Connected = false
	if err := unreachableError(&n); err == nil || err.Error() != "2 nodes are unreachable from node a: b, c" {
		t.Errorf("%v", err)
	}
}

func TestPathsShowLeaderlessShard(t *testing.T) {
	p := admin.NetworkPaths{Address: "orders", From: "a", Distribution: "multicast", Store: &admin.StorePath{Shard: 1}}
	for name, show := range map[string]func(*strings.Builder){
		"paths": func(out *strings.Builder) { printPaths(out, p) },
		"ping":  func(out *strings.Builder) { printRoundTrips(out, admin.NetworkTrace{NetworkPaths: p}) },
	} {
		var out strings.Builder
		if show(&out); !strings.Contains(out.String(), "(no leader)") || !strings.Contains(out.String(), "no route") {
			t.Errorf("%s shows\n%s", name, &out)
		}
	}
}

func TestPathsShowRoundTripTimesOnRequest(t *testing.T) {
	api, _ := clitest.FakeAPI(t, map[string]any{"GET " + admin.PathNetworkTrace + "?address=orders": admin.NetworkTrace{
		NetworkPaths: admin.NetworkPaths{To: []admin.NetworkPath{{Node: "c", Path: []string{"a", "b", "c"}}}},
		Hops:         []admin.NetworkHop{{Node: "b", RTTMicros: 1500}, {Node: "c", Error: "timeout"}},
	}})
	out := posthouse.Step(t, "network paths orders --ping --api "+api, 0)
	clitest.WantOrder(t, out, "a > b > c", "ROUND TRIP", "b", "1.5ms", "c", "no response: timeout")
}

// --api accepts a bare HOST:PORT, as it appears in a node's log and configuration.
func TestAPIFlagAcceptsAnAddressWithoutAScheme(t *testing.T) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != admin.PathNetwork {
			t.Errorf("unexpected request for %s", r.URL.Path)
		}
		io.WriteString(w, `{"id": "orders", "node": "a"}`)
	}))
	defer s.Close()
	for _, address := range []string{strings.TrimPrefix(s.URL, "http://"), s.URL + "/"} {
		if code, out, stderr := posthouse.Run("network", "status", "--api", address); code != 0 || !strings.Contains(out, "network orders") {
			t.Errorf("--api %s: exit %d, %s", address, code, stderr)
		}
	}
}
