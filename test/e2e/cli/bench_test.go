//go:build e2e

package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestBenchRunsAsARestrictedUserOverTLS(t *testing.T) {
	t.Parallel()
	n := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1, CA: newCA(t), AMQPS: true, Users: map[string]string{"bob": "password"}}).Nodes[0]
	run(t, n, "role", "add", "team", "--send", "team/#", "--receive", "team/#", "--create", "team/#")
	run(t, n, "user", "set", "bob", "--role", "team")
	password := filepath.Join(t.TempDir(), "password")
	if err := os.WriteFile(password, []byte("password"), 0o600); err != nil {
		t.Fatal(err)
	}
	asBob := []string{"bench", "--url", "amqps://" + n.AMQPS, "--user", "bob", "--password-file", password, "--duration", "1m"}
	wantFailure(t, n, 1, []string{"choose a --prefix"}, asBob...)
	wantFailure(t, n, 2, []string{"plain address"}, "bench", "--prefix", "orders,team")
	wantFailure(t, n, 2, []string{"the monitor role", "--yes"}, append(asBob, "--prefix", "team")...)
	asBob = append(asBob, "--yes")

	var results []bench.Result
	decode(t, run(t, n, append(asBob, "--prefix", "team", "--pairs", "2", "-w", "10", "--max-bytes", "100KiB", "-o", "json")...), &results)
	if len(results) != 3 {
		t.Fatalf("got %+v, want three workloads", results)
	}
	for _, r := range results {
		if r.Sent != 100 || r.Delivered.P50 <= 0 || r.Confirmed.P50 <= 0 {
			t.Errorf("got %+v, want 100 messages with latencies", r)
		}
	}
	if list := run(t, n, "subscription", "ls"); strings.Contains(list, "bench-") {
		t.Errorf("a subscription remains:\n%s", list)
	}
}

func TestBenchCleansUpAfterASignal(t *testing.T) {
	t.Parallel()
	for _, signal := range []os.Signal{os.Interrupt, os.Kill} {
		t.Run(signal.String(), func(t *testing.T) {
			if signal == os.Kill {
				testenv.SoakOnly(t)
			}
			n := shared.For(t).Nodes[0]
			prefix := unique("signaled")
			list := func() string { return run(t, n, "subscription", "ls", "-o", "json") }
			exists := func() bool { return strings.Contains(list(), prefix) }
			cmd := n.Cmd("bench", "--prefix", prefix, "--rate", "50", "--duration", "5m")
			if err := cmd.Start(); err != nil {
				t.Fatal(err)
			}
			defer cmd.Process.Kill()
			cluster.Eventually(t, timeout, exists, list)
			cmd.Process.Signal(signal)
			cmd.Wait()
			if signal == os.Interrupt && exists() {
				t.Fatalf("the subscription remains:\n%s", list())
			}
			cluster.Eventually(t, 2*timeout, func() bool { return !exists() }, list)
		})
	}
}

func TestBenchRespectsThePolicyAndOtherReceivers(t *testing.T) {
	t.Parallel()
	n := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1}).Nodes[0]
	const policy = `
default-user: {max-bytes: 20MiB}
policies:
- {pattern: "jobs/#", type: queue}
- {pattern: "small/#", max-messages: 10}
- {pattern: "history/#", retain-bytes: 1MiB}
`
	file := filepath.Join(t.TempDir(), "policy.yaml")
	if err := os.WriteFile(file, []byte(policy), 0o600); err != nil {
		t.Fatal(err)
	}
	run(t, n, "apply", "-f", file, "--yes")

	wantFailure(t, n, 1, []string{"is a queue", "--prefix"}, "bench", "--prefix", "jobs")
	if list := run(t, n, "subscription", "ls"); strings.Contains(list, "bench-") {
		t.Errorf("a queue remains:\n%s", list)
	}

	run(t, n, "subscription", "create", "audit", "team/#", "--max-bytes", "1MiB")
	for _, prefix := range []string{"team/bench", "history"} {
		wantFailure(t, n, 2, []string{"can flood", "--yes"}, "bench", "--prefix", prefix)
	}

	run(t, n, "subscription", "create", "neighbor", "small/orders", "--max-bytes", "1MiB")
	var results []bench.Result
	decode(t, run(t, n, "bench", "stored", "--prefix", "small", "--pairs", "2", "--max-bytes", "40KiB", "-o", "json"), &results)
	if got := results[0].Window; got != 2 {
		t.Errorf("the window is %d, want 2", got)
	}
}
