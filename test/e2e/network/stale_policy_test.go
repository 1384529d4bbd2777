//go:build e2e

package network

import (
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// distant has a router, far, that reaches the waypoint only through another router.
var distant = cluster.Options{
	Nodes:         1,
	ShortTimeouts: true,
	Env:           map[string]string{"POSTHOUSE_AMQP_PLAIN_WITHOUT_TLS": "true"},
	Config: `policies:
  - {pattern: strict/#, unrouted: release}
  - {pattern: refusing/#, isolated: refuse}
`,
	Routers: []cluster.Router{{Name: "near", To: []string{"a"}}, {Name: "far", To: []string{"near"}}},
	Users:   map[string]string{"alice": "open sesame"},
}

// A partitioned router keeps using the cluster's policies and users, and reports since when they may be stale.
// Changes take effect when it reconnects.
func TestPartitionedRouterKeepsPolicies(t *testing.T) {
	s := begin(t, distant)
	far, a := s.Cluster.Named("far"), s.Cluster.Nodes[0]
	accepted := func(when string) int {
		p := s.Publish("nobody "+when, far, s.Name("strict/unwanted"), actor.Load{Count: 5, MayBeReleased: true, MayBeRefused: when == "alone"})
		p.Wait()
		return p.Accepted()
	}
	if n := accepted("first"); n > 0 {
		t.Fatalf("the policy is not in effect: %d unrouted messages were accepted", n)
	}

	began := time.Now()
	s.Step("partition far, and change the policy")
	s.Cluster.Connector("far", "near").Disconnect()
	s.Eventually(func() bool { return s.Partitioned(far) }, func() string { return "far does not know that it is alone" })
	var p admin.PolicyDocument
	if err := a.Get(admin.PathPolicy, &p); err != nil {
		t.Fatal(err)
	}
	p.Rules[0].Unrouted = model.UnroutedAccept
	if _, err := a.API().SetPolicy(t.Context(), admin.SetPolicyRequest{Policy: p}); err != nil {
		t.Fatal(err)
	}
	if n := accepted("alone"); n > 0 {
		t.Errorf("far has lost the policy: %d unrouted messages were accepted", n)
	}
	if since := staleSince(t, far); since == nil || since.Before(began) || since.After(time.Now()) {
		t.Errorf("far was partitioned at %v, but reports stale policies since %v", began, since)
	}
	if e := explained(t, far); e.StaleSince == nil || e.Rule != "strict/#" {
		t.Errorf("unexpected explanation: %+v", e)
	}
	if out, _ := far.Command("network", "status"); !strings.Contains(out, "has been partitioned from the cluster for") {
		t.Errorf("unexpected network status:\n%s", out)
	}
	age := func() float64 {
		v, ok := far.Metric("posthouse_store_client_policy_stale_seconds")
		if !ok {
			t.Fatal("there is no such metric")
		}
		return v
	}
	if age() == 0 {
		t.Error("the metric reports that far's policies are current")
	}
	logIn(t, far)

	s.Step("far is back")
	s.Cluster.Connector("far", "near").Heal()
	s.Cluster.WaitReady(actor.Timeout)
	s.Eventually(func() bool { return staleSince(t, far) == nil && age() == 0 && explained(t, far).StaleSince == nil }, func() string { return "far still reports stale policies" })
	if n := accepted("again"); n != 5 {
		t.Errorf("the new policy is not in effect: %d of 5 messages were accepted", n)
	}
	s.End()
}

// The same holds for a disconnected edge.
func TestDisconnectedEdgeKeepsPolicies(t *testing.T) {
	o := distant
	o.Routers = []cluster.Router{{Name: "edge", To: []string{"a"}, Edge: true}}
	s := begin(t, o)
	edge := s.Cluster.Named("edge")
	s.Cluster.Connector("edge", "a").Disconnect()
	s.Eventually(func() bool { return s.Partitioned(edge) && staleSince(t, edge) != nil }, func() string { return "the edge does not report the partition" })
	if since, e := staleSince(t, edge), explained(t, edge); since == nil || e.StaleSince == nil || e.Rule != "strict/#" {
		t.Errorf("stale since %v, with the explanation %+v", since, e)
	}
	logIn(t, edge)
	s.Cluster.Connector("edge", "a").Heal()
	s.Eventually(func() bool { return staleSince(t, edge) == nil && explained(t, edge).StaleSince == nil }, func() string { return "the edge still reports stale policies" })
	s.End()
}

// staleSince returns the time since which a node's policies may be stale, or nil.
func staleSince(t *testing.T, n *cluster.Node) *time.Time {
	t.Helper()
	var view admin.Node
	if err := n.Get(admin.PathNode, &view); err != nil {
		t.Fatal(err)
	}
	return view.StaleSince
}

func explained(t *testing.T, n *cluster.Node) (e admin.Explanation) {
	t.Helper()
	if err := n.Get(admin.PathExplain+"?address="+url.QueryEscape("strict/x"), &e); err != nil {
		t.Fatal(err)
	}
	return e
}

// logIn checks that alice can log in, but not with a wrong password.
func logIn(t *testing.T, n *cluster.Node) {
	t.Helper()
	conn, err := actor.Dial(n, "office", actor.User{Name: "alice", Password: "open sesame"})
	if err != nil {
		t.Errorf("alice cannot log in: %v", err)
	} else {
		conn.Close()
	}
	if conn, err := actor.Dial(n, "thief", actor.User{Name: "alice", Password: "open"}); err == nil {
		conn.Close()
		t.Error("a wrong password was accepted")
	}
}
