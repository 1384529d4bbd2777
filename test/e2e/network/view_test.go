//go:build e2e

package network

import (
	"encoding/json"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// "top --traffic" at an edge shows the traffic of all nodes, links and addresses.
func TestTopAtAnEdgeShowsAllTraffic(t *testing.T) {
	s := begin(t, cluster.Options{Nodes: 1, Routers: []cluster.Router{{Name: "near", To: []string{"a"}}, {Name: "far", To: []string{"near"}}, {Name: "edge", To: []string{"near"}, Edge: true}}})
	far, news := s.Cluster.Named("far"), s.Name("news")
	r := s.Receive("screen", s.Cluster.Nodes[0], news, 0)
	press := s.Publish("press", far, news, actor.Load{Topic: true, Window: 100, Every: time.Millisecond})
	press.More(10)
	r.More(10)
	type flow struct{ Messages, Bytes float64 }
	var seen struct {
		Nodes []struct {
			Node    string
			In, Out *flow
		}
		Between []struct {
			From, To string
			flow
		}
		Addresses []struct {
			Address string
			In, Out float64
		}
	}
	out, err := s.Cluster.Named("edge").Command("top", "--traffic", "--once", "--output", "json")
	if err == nil {
		err = json.Unmarshal([]byte(out), &struct{ Traffic any }{&seen})
	}
	if err != nil || len(seen.Nodes) != 3 || len(seen.Between) != 4 || len(seen.Addresses) != 1 {
		t.Fatalf("%v in %s", err, out)
	}
	if a, far := seen.Nodes[0], seen.Nodes[1]; a.Node != "a" || a.In.Messages > 0 || a.Out.Messages == 0 || far.Node != "far" || far.In.Messages == 0 || far.Out.Messages > 0 {
		t.Errorf("nodes: %s", out)
	}
	for _, b := range seen.Between {
		if link := b.From + b.To; (link == "farnear" || link == "neara") != (b.Messages > 0) || b.Bytes == 0 {
			t.Errorf("from %s to %s: got %v", b.From, b.To, b.flow)
		}
	}
	if x := seen.Addresses[0]; x.Address != news || x.In == 0 || x.Out == 0 {
		t.Errorf("addresses: %s", out)
	}
	press.Stop()
	s.End()
}

// Any node shows the topology and the current path of an address, before and after a link fails.
func TestAnyNodeShowsTheTopologyAndCurrentPaths(t *testing.T) {
	s := begin(t, cluster.Options{Routers: []cluster.Router{{Name: "near", To: []string{"a", "b"}}, {Name: "far", To: []string{"near"}}, {Name: "van", To: []string{"far"}, Edge: true}}})
	far, van := s.Cluster.Named("far"), s.Cluster.Named("van")
	orders, news := s.Name("orders"), s.Name("news")
	billing := s.Subscribe("billing", s.Cluster.Nodes[0], actor.Subscription{Address: orders})
	s.Receive("screen", s.Cluster.Nodes[0], news, 0)

	path := func(address string) (p admin.NetworkPaths) {
		if err := far.Get(admin.PathNetworkPaths+"?address="+address, &p); err != nil {
			t.Fatal(err)
		}
		return p
	}
	want := func(address string, want ...string) {
		t.Helper()
		var got admin.NetworkPaths
		s.Eventually(func() bool {
			got = path(address)
			return len(got.To) == 1 && slices.Equal(got.To[0].Path, want)
		}, func() string { return "the path does not converge" })
	}
	want(news, "far", "near", "a")
	s.Cluster.Connector("near", "a").Disconnect()
	want(news, "far", "near", "b", "a")
	s.Cluster.Connector("near", "a").Heal()
	want(news, "far", "near", "a")

	leader, reported := "", (*admin.StorePath)(nil)
	s.Eventually(func() bool { // the leader may just have moved
		leader, reported = s.LeaderOf(billing.Name()).Name, path(orders).Store
		return reported != nil && reported.Node == leader && reported.Path[0] == "far" && reported.Path[len(reported.Path)-1] == leader
	}, func() string { return fmt.Sprintf("%s is stored at %s, but the path is %+v", orders, leader, reported) })
	var n admin.Network
	if err := far.Get(admin.PathNetwork, &n); err != nil || len(n.Nodes) != 5 {
		t.Fatalf("%+v, %v", n, err)
	}
	for _, x := range n.Nodes {
		if !x.Connected || (x.Name == "near" && len(x.Neighbors) != 3) {
			t.Errorf("%+v", x)
		}
	}
	var traced admin.NetworkTrace
	if err := s.Cluster.Nodes[1].Get(admin.PathNetworkTrace+"?from=far&address="+news, &traced); err != nil || len(traced.Hops) != 2 {
		t.Fatalf("%+v, %v", traced, err)
	}
	for _, h := range traced.Hops {
		if h.RTTMicros == 0 || h.Error != "" {
			t.Errorf("%+v", h)
		}
	}
	for _, tc := range []struct {
		node  *cluster.Node
		query string
	}{{s.Cluster.Nodes[1], "from=van&address=" + news}, {van, "address=" + news}} { // an edge traces from itself
		var traced admin.NetworkTrace
		if err := tc.node.Get(admin.PathNetworkTrace+"?"+tc.query, &traced); err != nil || len(traced.Hops) != 3 || len(traced.To) != 1 || !slices.Equal(traced.To[0].Path, []string{"van", "far", "near", "a"}) {
			t.Errorf("trace at %s: %+v, %v", tc.node.Name, traced, err)
		}
	}
	var c admin.Cluster
	if err := far.Get(admin.PathCluster, &c); err != nil || len(c.Nodes) != 3 || len(c.Groups) == 0 {
		t.Errorf("cluster status at far: %+v, %v", c, err)
	}
	s.End()
}
