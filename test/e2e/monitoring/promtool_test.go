//go:build e2e && external

package monitoring

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// routers are an interior router that is no member, and an edge.
var routers = []cluster.Router{
	{Name: "hub", To: []string{"a"}},
	{Name: "van", To: []string{"a"}, Edge: true},
}

// require skips the test unless a program of Prometheus is installed.
func require(t *testing.T, program string) {
	t.Helper()
	if _, err := exec.LookPath(program); err != nil {
		t.Skipf("%s is missing; install the Debian package prometheus", program)
	}
}

func promtool(t *testing.T, stdin string, args ...string) {
	t.Helper()
	cmd := exec.Command("promtool", args...)
	cmd.Dir, cmd.Stdin = testenv.Root(), strings.NewReader(stdin)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%v: %v\n%s", cmd, err, out)
	}
}

// run runs a command of the CLI against a node.
func run(t *testing.T, n *cluster.Node, args ...string) {
	t.Helper()
	if _, err := n.Command(args...); err != nil {
		t.Fatal(err)
	}
}

func TestRulesPassPromtoolChecksAndTests(t *testing.T) {
	require(t, "promtool")
	t.Parallel()
	promtool(t, "", "check", "config", "--syntax-only", configFile) // the operator supplies the token and the CA
	promtool(t, "", "check", "rules", "--lint-fatal", rulesFile)
	promtool(t, "", "test", "rules", ruleTestsFile)
}

// The metrics of a member, a router and an edge follow the conventions of Prometheus, after traffic through each.
func TestMetricsPassLint(t *testing.T) {
	require(t, "promtool")
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Routers: routers})
	run(t, c.Nodes[0], "subscription", "create", "billing", "orders", "--max-messages", "10")
	for name, role := range map[string]string{"a": "member", "hub": "router", "van": "edge"} {
		n := c.Named(name)
		run(t, n, "pub", "orders", "an order", "--count", "20")
		run(t, n, "sub", "orders", "--durable", "billing", "--count", "5")
		var metrics string
		if err := n.Get(admin.PathMetrics, &metrics); err != nil {
			t.Fatal(err)
		}
		if !strings.Contains(metrics, `posthouse_node_info{name="`+name+`",role="`+role+`"`) {
			t.Errorf("node %s does not report the role %s", name, role)
		}
		promtool(t, metrics, "check", "metrics")
	}
}
