//go:build e2e && external

package monitoring

import (
	"bufio"
	"encoding/json"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

const policy = `
policies:
  - {pattern: orders, dead-letter-address: failed, dead-letter-expired: true}
  - {pattern: invoices, type: queue, default-max-messages: 1, default-overflow: reject}
  - {pattern: failed, type: queue}
`

// plentyOfSpace is a disk command that makes the alerts independent of the machine's free space.
const plentyOfSpace = "free 1000000000000"

// A real Prometheus scrapes three members, a router and an edge. No alert fires while they are healthy, each fault
// raises its alert, and every query of the dashboards has data.
func TestFaultsRaiseTheirAlertsAndDashboardsHaveData(t *testing.T) {
	testenv.SoakOnly(t)
	require(t, "prometheus")
	c := startCluster(t)
	a, b := c.Nodes[0], c.Nodes[1]
	policyFile := filepath.Join(t.TempDir(), "policy.yaml")
	write(t, policyFile, policy)
	run(t, a, "apply", "-f", policyFile)
	run(t, a, "subscription", "create", "billing", "orders", "--owner", "alice")
	run(t, a, c.login("pub", "orders", "an order")...)
	c.background("sub", "orders", "--durable", "billing")
	c.publishSteadily("orders")
	p := startPrometheus(t, c)

	// Stay healthy for longer than the `for` clause of any alert below. The test's certificates are valid for an hour.
	p.await(`count(count_over_time(posthouse_node_info[1h]) > %d) == 5`, 12*60/speedup)
	p.await(`rate(posthouse_leader_subscription_acknowledged_messages_total{subscription="billing"}[10s]) > 0`)
	p.await(`posthouse_tls_certificate_warning_seconds < posthouse_tls_certificate_expiry_seconds`)
	p.wantNeverFired(`alertname=~".+"`)

	// A subscription without a consumer fills up.
	const audit = `subscription="audit", owner="alice", address="orders"`
	run(t, a, "subscription", "create", "audit", "orders", "--owner", "alice", "--max-messages", "10000")
	p.awaitFiring("BacklogLimitSoon", audit)
	p.wantNeverFired(`alertname="PosthouseBacklogNearLimit"`)
	run(t, a, c.login("pub", "orders", "an order", "--count", "8000")...)
	p.awaitFiring("BacklogNearLimit", audit)
	p.wantNeverFired(`alertname=~"Posthouse(SubscriptionLosingMessages|DeadLetters)"`)
	run(t, a, c.login("pub", "orders", "an order", "--count", "2000")...)
	p.awaitFiring("SubscriptionLosingMessages", audit)
	run(t, a, "subscription", "pause", "billing")
	run(t, a, c.login("pub", "orders", "an order", "--ttl", "1ms")...)
	run(t, a, "subscription", "resume", "billing")
	p.awaitFiring("DeadLetters", `cause="expired"`)

	// A full queue rejects a publisher.
	if _, err := a.Command(c.login("pub", "invoices", "an invoice", "--count", "2")...); err == nil {
		t.Error("the full queue has accepted a message")
	}
	p.awaitFiring("SubscriptionRejecting", `address="invoices"`)

	// One disk falls below disk.warn, and then two fall below disk.full.
	c.disk(a, "max-free 90000000")
	p.awaitFiring("DiskLow", instance(a))
	p.wantNeverFired(`alertname=~"Posthouse(DiskAlmostFull|PublishesStopped)"`)
	c.disk(a, "max-free 30000000")
	c.disk(b, "max-free 30000000")
	p.awaitFiring("DiskAlmostFull", instance(a))
	p.awaitFiring("DiskAlmostFull", instance(b))
	p.awaitFiring("PublishesStopped", `reason="disk"`)
	c.disk(a, plentyOfSpace)
	c.disk(b, plentyOfSpace)
	p.awaitResolved("DiskLow", "DiskAlmostFull", "PublishesStopped")

	for _, file := range dashboardFiles {
		checkDashboard(t, p, file)
	}

	// The leader of the full subscription dies. Its alert stays active, with the same start time.
	c.WaitBalanced(timeout)
	const backlog = `posthouse_leader_subscription_backlog_messages{` + audit + `}`
	const activeSince = `ALERTS_FOR_STATE{alertname="PosthouseBacklogNearLimit", ` + audit + `}`
	before, shard := p.await(activeSince), p.await(backlog)[0].Metric["shard"]
	leader := c.Leader(uint32(shard[0]-'0'), timeout)
	others := c.Others(leader)
	leader.Kill()
	p.awaitFiring("NodeDown", instance(leader))
	p.awaitFiring("NoFailureTolerated")
	if after := p.query(activeSince); len(after) != 1 || after[0].Value[1] != before[0].Value[1] {
		t.Errorf("the leader change has restarted the alert: %v, then %v", before, after)
	}

	// The other members die, and all return.
	p.awaitResolved("NoQuorum", "ClusterDown")
	others[0].Kill()
	p.awaitFiring("NoQuorum")
	p.wantNeverFired(`alertname="PosthouseClusterDown"`)
	others[1].Kill()
	p.awaitFiring("ClusterDown")
	for _, n := range c.Routers {
		p.awaitFiring("RouterPartitioned", instance(n))
	}
	for _, n := range c.Nodes {
		n.Restart()
	}
	p.awaitResolved("ClusterDown", "NoQuorum", "NoFailureTolerated", "ClusterDegraded", "NodeDown", "RouterPartitioned")

	// A deleted subscription raises no alert, although it can still be restored.
	p.awaitFiring("BacklogNearLimit", audit)
	run(t, a, "subscription", "rm", "audit", "--yes")
	p.await(`absent(ALERTS{%s})`, audit+`, alertname="PosthouseBacklogNearLimit"`)
}

func instance(n *cluster.Node) string { return fmt.Sprintf("instance=%q", target(n)) }

// checkDashboard runs the queries of a dashboard's variables and panels over the time of the test. Like Grafana, it
// takes each variable's values from its query. It selects all of them.
func checkDashboard(t *testing.T, p *prometheus, file string) {
	d := decode[dashboard](t, file, json.Unmarshal)
	variables := []string{"$__rate_interval", "10s"}
	expand := func(s string) string { return strings.NewReplacer(variables...).Replace(s) }
	labelValues := regexp.MustCompile(`^label_values\((.*), (\w+)\)$`)
	for _, v := range d.Templating.List {
		if v.Type != "query" {
			continue
		}
		m := labelValues.FindStringSubmatch(expand(v.Query))
		if m == nil {
			t.Fatalf("%s: cannot parse the query of the variable %s", file, v.Name)
		}
		var values []string
		if err := p.get("label/"+m[2]+"/values", url.Values{"match[]": {m[1]}}, &values); err != nil || len(values) == 0 {
			t.Fatalf("%s: the variable %s has no values (error: %v)", file, v.Name, err)
		}
		variables = append(variables, "$"+v.Name, strings.Join(values, "|"))
	}
	for _, panel := range d.Panels {
		for _, target := range panel.Targets {
			params := url.Values{
				"query": {"(" + expand(target.Expr) + ") > -Inf"}, // NaN is no data
				"start": {fmt.Sprint(p.started.Unix())}, "end": {fmt.Sprint(time.Now().Unix())}, "step": {"2s"},
			}
			var data struct{ Result []any }
			if err := p.get("query_range", params, &data); err != nil || len(data.Result) == 0 {
				t.Errorf("%s: the panel %q has no data for %s (error: %v)", file, panel.Title, target.Expr, err)
			}
		}
	}
}

// monitoredCluster is a secure cluster whose disks the test controls. Its clients connect to the first node.
type monitoredCluster struct {
	*cluster.Cluster
	t       *testing.T
	sockets string // the directory of the nodes' fault control sockets

	ca           string // the CA's directory
	passwordFile string // of the user alice
}

func startCluster(t *testing.T) *monitoredCluster {
	const password = "correct-battery"
	passwordFile := filepath.Join(t.TempDir(), "password")
	write(t, passwordFile, password)
	ca := t.TempDir()
	if _, err := certs.InitCA(ca, "test", 24*time.Hour); err != nil {
		t.Fatal(err)
	}
	sockets, err := os.MkdirTemp("", "ph") // socket paths must be short
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(sockets) })
	c := &monitoredCluster{t: t, sockets: sockets, ca: ca, passwordFile: passwordFile, Cluster: cluster.Start(t, cluster.Options{
		Tags: []string{"posthouse_faults"}, CA: ca, AMQPS: true, Users: map[string]string{"alice": password}, Routers: routers,
		Env: map[string]string{
			"POSTHOUSE_TEST_FAULTS": filepath.Join(sockets, "$NODE"), "POSTHOUSE_LIMITS_UNDELETE": "1h",
			"POSTHOUSE_METRICS_NAMES": "false", // the default, which the harness would override
		},
	})}
	for _, n := range c.Nodes {
		c.disk(n, plentyOfSpace)
	}
	c.WaitBalanced(timeout)
	return c
}

// disk sends a command to a node's faulty disk. See faultfs.Controller for the commands.
func (c *monitoredCluster) disk(n *cluster.Node, command string) {
	c.t.Helper()
	conn, err := net.Dial("unix", filepath.Join(c.sockets, n.Name))
	if err != nil {
		c.t.Fatal(err)
	}
	defer conn.Close()
	fmt.Fprintln(conn, command)
	if response, err := bufio.NewReader(conn).ReadString('\n'); response != "ok\n" {
		c.t.Fatalf("node %s, disk, %s: %q, %v", n.Name, command, response, err)
	}
}

// login adds the credentials of an AMQP client to a command's arguments.
func (c *monitoredCluster) login(args ...string) []string {
	return append(args, "--url", "amqps://"+c.Nodes[0].AMQPS, "--user", "alice", "--password-file", c.passwordFile)
}

// background runs an AMQP command until the test ends.
func (c *monitoredCluster) background(args ...string) {
	cmd := c.Nodes[0].Cmd(c.login(args...)...)
	if err := cmd.Start(); err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() {
		cmd.Process.Kill()
		cmd.Wait()
	})
}

// publishSteadily publishes about ten messages per second until the test ends, whatever their outcomes.
func (c *monitoredCluster) publishSteadily(address string) {
	done := make(chan struct{})
	c.t.Cleanup(func() { <-done })
	go func() {
		defer close(done)
		for tick := time.Tick(500 * time.Millisecond); ; {
			select {
			case <-c.t.Context().Done():
				return
			case <-tick:
				c.Nodes[0].Command(c.login("pub", address, "an order", "--count", "5")...)
			}
		}
	}()
}
