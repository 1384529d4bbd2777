package node

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// TestMetricsReference generates the list at the end of the metrics reference.
func TestMetricsReference(t *testing.T) {
	const path, heading = "deploy/docs/reference/metrics.md", "## All metrics\n"
	page, err := os.ReadFile(filepath.Join(testenv.Root(), path))
	if err != nil {
		t.Fatal(err)
	}
	introduction, _, _ := strings.Cut(string(page), heading)
	list := "\n| Metric | Labels | Meaning |\n|---|---|---|\n" + strings.Join(metricRows(t, start(t).metrics), "")
	testenv.Golden(t, path, introduction+heading+list)
}

// metricRows returns a Markdown table row for each registered metric, sorted by name.
func metricRows(t *testing.T, r *prometheus.Registry) []string {
	t.Helper()
	descs := make(chan *prometheus.Desc)
	go func() {
		r.Describe(descs)
		close(descs)
	}()
	parts := regexp.MustCompile(`fqName: "([^"]+)", help: "([^"]*)".*constLabels: \{(.*)\}, variableLabels: \{([^}]*)\}`)
	var rows []string
	for d := range descs {
		m := parts.FindStringSubmatch(d.String())
		if m == nil {
			t.Fatalf("cannot parse the description %s", d)
		}
		if !strings.HasPrefix(m[1], "posthouse_") {
			continue // a metric of the runtime or the process
		}
		var labels []string
		for l := range strings.SplitSeq(m[3]+","+m[4], ",") {
			if name, _, _ := strings.Cut(l, "="); name != "" {
				labels = append(labels, "`"+name+"`")
			}
		}
		rows = append(rows, "| `"+m[1]+"` | "+strings.Join(labels, " ")+" | "+m[2]+" |\n")
	}
	slices.Sort(rows)
	return slices.Compact(rows) // each shard registers the same names
}

// The most important metrics have the right values after a stored publish, an unrouted publish, a released delivery and
// a backlog overflow.
func TestKeyMetricsAreServed(t *testing.T) {
	n := start(t, "--node", "solo")
	if code := n.call("POST", admin.PathSubscriptions, `{"name": "billing", "address": "orders", "limits": {"maxMessages": 2, "maxAge": "7d"}}`,
		nil); code != 200 {
		t.Fatalf("create: %d", code)
	}
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	session := n.dial(ctx, "")
	for address, count := range map[string]int{"orders": 5, "nobody": 1} {
		sender, err := session.NewSender(ctx, address, nil)
		if err != nil {
			t.Fatal(err)
		}
		for range count {
			if err := sender.Send(ctx, goamqp.NewMessage([]byte("order")), nil); err != nil {
				t.Fatal(err)
			}
		}
	}
	receiver, err := session.NewReceiver(ctx, "orders",
		&goamqp.ReceiverOptions{Name: "any",
			SourceExpiryPolicy: goamqp.ExpiryPolicyNever,
			Properties:         map[string]any{"posthouse:subscription": "billing"}})
	if err != nil {
		t.Fatal(err)
	}
	m, err := receiver.Receive(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := receiver.ReleaseMessage(ctx, m); err != nil {
		t.Fatal(err)
	}
	all := []string{
		"posthouse_node_info{name=\"solo\",role=\"member\",version=*} 1", "posthouse_node_memory_limit_bytes ",
		// Publishes, deliveries and outcomes.
		"posthouse_router_published_total 6", "posthouse_router_outcomes_total{outcome=\"accepted\"} 5",
		"posthouse_router_outcomes_total{outcome=\"none\"} 1",
		"posthouse_router_unrouted_total 1", "posthouse_router_delivered_durable_total ",
		"posthouse_leader_deliveries_total{",
		"posthouse_leader_publishes_total{result=\"stored\"*} 5",
		"posthouse_leader_outcomes_total{outcome=\"released\"*} 1",
		// Backlogs, limits and drops by cause.
		"posthouse_leader_subscription_backlog_messages{address=\"orders\"*owner=\"anonymous\"*subscription=\"billing\"} 2",
		"posthouse_leader_subscription_limit_messages{*subscription=\"billing\"} 2",
		"posthouse_leader_subscription_limit_age_seconds{*subscription=\"billing\"} 604800", "posthouse_leader_backlog_bytes{",
		"posthouse_leader_dropped_total{cause=\"max-messages\"*} 3", "posthouse_meta_gap_messages{cause=\"partitioned\"} 0",
		// Commit and fsync latency.
		"posthouse_storage_commit_seconds_count{", "posthouse_storage_fsync_seconds_count{", "posthouse_leader_batch_seconds_count{",
		// Leadership and replication lag.
		"posthouse_raft_leader{group=\"0\"} 1", "posthouse_raft_replica_lag_entries{*node=\"solo\"} 0",
		// Credit stalls and router drops.
		"posthouse_router_credit_stalls_total 0", "posthouse_store_client_credit_stalls_total{reason=\"window\"} 0",
		"posthouse_router_dropped_total{cause=\"window\"} 0",
		"posthouse_router_refused_total{what=\"connections\"} 0",
	}
	var missing string
	for deadline := time.Now().Add(20 * time.Second); ; time.Sleep(10 * time.Millisecond) {
		var text bytes.Buffer
		if code := n.call("GET", admin.PathMetrics, "", &text); code != 200 {
			t.Fatalf("metrics: %d", code)
		}
		if missing = firstMissing(text.String(), all); missing == "" {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("no metrics line begins with %s", missing)
		}
	}
}

// firstMissing returns the first pattern that matches the start of no line, or "". In a pattern, * matches anything.
func firstMissing(text string, patterns []string) string {
	for _, p := range patterns {
		quoted := strings.ReplaceAll(regexp.QuoteMeta(p), `\*`, ".*")
		if !regexp.MustCompile("(?m)^" + quoted).MatchString(text) {
			return p
		}
	}
	return ""
}
