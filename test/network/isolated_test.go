package network

import (
	"bytes"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	files "github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/model"
)

const alice = "users:\n  - {name: alice, password: open sesame}\n"

// distant is a router that reaches the node that keeps messages by another one, and can be cut off from both.
var distant = proc.Options{
	Nodes:         1,
	ShortTimeouts: true,
	Env:           map[string]string{"POSTHOUSE_AMQP_PLAIN_WITHOUT_TLS": "true"},
	Config: `policies:
  - {pattern: strict/#, unrouted: release}
  - {pattern: refusing/#, isolated: refuse}
`,
	Routers: []proc.Router{{Name: "near", To: []string{"a"}}, {Name: "far", To: []string{"near"}, Config: alice}},
}

// A router that is cut off goes on by the cluster's policies and its own users, and says since when it has heard nothing. What has changed meanwhile is in force as soon as
// it is back.
func TestPoliciesStayInForce(t *testing.T) {
	s := begin(t, distant)
	far, a := s.Cluster.Named("far"), s.Cluster.Nodes[0]
	accepted := func(when string) int {
		p := s.Publish("nobody "+when, far, s.Name("strict/unwanted"), actor.Load{Count: 5, MayBeReleased: true, MayBeRefused: when == "alone"})
		p.Wait()
		return p.Accepted()
	}
	if n := accepted("first"); n > 0 {
		t.Fatalf("the policy is not in force: %d messages that nobody wants are accepted", n)
	}

	began := time.Now()
	s.Step("far is cut off, and the policy is changed")
	s.Cluster.Connector("far", "near").Disconnect()
	s.Eventually(func() bool { return s.Partitioned(far) }, func() string { return "far does not know that it is alone" })
	var p files.Policy
	if err := a.Get(admin.PathPolicy, &p); err != nil {
		t.Fatal(err)
	}
	p.Rules[0].Unrouted = model.UnroutedAccept
	var text bytes.Buffer
	if err := p.WriteYAML(&text); err != nil {
		t.Fatal(err)
	}
	if err := a.Call(http.MethodPut, admin.PathPolicy, &text, nil); err != nil {
		t.Fatal(err)
	}
	if n := accepted("alone"); n > 0 {
		t.Errorf("far has forgotten the policy: %d messages that nobody wants are accepted", n)
	}
	if since := unconfirmed(t, far); since == nil || since.Before(began) || since.After(time.Now()) {
		t.Errorf("far was cut off at %v, and goes by the policies of %v", began, since)
	}
	if e := explained(t, far); e.StaleSince == nil || e.Rule != "strict/#" {
		t.Errorf("far explains its policy so: %+v", e)
	}
	if out, _ := far.Command("network", "status"); !strings.Contains(out, "has been cut off from the cluster for") {
		t.Errorf("far says of the network:\n%s", out)
	}
	age := func() float64 {
		v, ok := far.Metric("posthouse_agent_policy_unconfirmed_seconds")
		if !ok {
			t.Fatal("there is no such metric")
		}
		return v
	}
	if age() == 0 {
		t.Error("its metrics say that far knows of every change")
	}
	logIn(t, far)

	s.Step("far is back")
	s.Cluster.Connector("far", "near").Heal()
	s.Cluster.WaitReady(actor.Timeout)
	s.Eventually(func() bool { return unconfirmed(t, far) == nil && age() == 0 && explained(t, far).StaleSince == nil }, func() string { return "far still says that its policies are old" })
	if n := accepted("again"); n != 5 {
		t.Errorf("the policy that was changed is not in force: %d of 5 messages are accepted", n)
	}
	s.End()
}

// An edge without a node above it does the same.
func TestAnEdgeKeepsItsPolicies(t *testing.T) {
	o := distant
	o.Routers = []proc.Router{{Name: "edge", To: []string{"a"}, Edge: true, Config: alice}}
	s := begin(t, o)
	edge := s.Cluster.Named("edge")
	s.Cluster.Connector("edge", "a").Disconnect()
	s.Eventually(func() bool { return s.Partitioned(edge) && unconfirmed(t, edge) != nil }, func() string { return "the edge does not know that it is alone" })
	if since, e := unconfirmed(t, edge), explained(t, edge); since == nil || e.StaleSince == nil || e.Rule != "strict/#" {
		t.Errorf("alone since %v, it explains its policy so: %+v", since, e)
	}
	logIn(t, edge)
	s.Cluster.Connector("edge", "a").Heal()
	s.Eventually(func() bool { return unconfirmed(t, edge) == nil && explained(t, edge).StaleSince == nil }, func() string { return "the edge still says that its policies are old" })
	s.End()
}

// unconfirmed is since when a node says that it goes by old policies.
func unconfirmed(t *testing.T, n *proc.Node) *time.Time {
	t.Helper()
	var view admin.Node
	if err := n.Get(admin.PathNode, &view); err != nil {
		t.Fatal(err)
	}
	return view.StaleSince
}

func explained(t *testing.T, n *proc.Node) (e admin.Explanation) {
	t.Helper()
	if err := n.Get(admin.PathExplain+"?address="+url.QueryEscape("strict/x"), &e); err != nil {
		t.Fatal(err)
	}
	return e
}

// logIn has alice log in, and nobody else as her.
func logIn(t *testing.T, n *proc.Node) {
	t.Helper()
	conn, err := actor.Dial(n, "office", actor.User{Name: "alice", Password: "open sesame"})
	if err != nil {
		t.Errorf("alice can't log in: %v", err)
	} else {
		conn.Close()
	}
	if conn, err := actor.Dial(n, "thief", actor.User{Name: "alice", Password: "open"}); err == nil {
		conn.Close()
		t.Error("anybody can log in as alice")
	}
}
