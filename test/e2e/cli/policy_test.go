//go:build e2e

package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestCLIDiffsAppliesAndExplainsAPolicy gets, edits, diffs, dry-runs, applies and explains a policy, using different nodes.
func TestCLIDiffsAppliesAndExplainsAPolicy(t *testing.T) {
	nodes := shared.For(t).Nodes
	a, b, c := nodes[0], nodes[1], nodes[2]
	name, address := unique("ruled"), unique("ruled-orders")
	run(t, a, "subscription", "create", name, address)
	run(t, a, "pub", address, "x", "--count", "3")

	before := run(t, a, "export", "--policy")
	wantContains(t, before, "version: ", `- pattern: "strict/#"`, "allow-reject: true")
	file := filepath.Join(t.TempDir(), "policy.yaml")
	write := func(text string) {
		t.Helper()
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	write(before)
	if out := run(t, b, "diff", "-f", file); out != "" {
		t.Errorf("diff of the unchanged policy:\n%s", out)
	}
	wantContains(t, run(t, b, "apply", "-f", file), "policy strict/# unchanged")
	withRule := func(rule string) string {
		return strings.Replace(before, "policies:\n", "policies:\n  - "+rule+"\n", 1)
	}
	write(withRule("{pattern: " + address + ", max-messages: 2}"))
	t.Cleanup(func() {
		_, rest, _ := strings.Cut(before, "\n") // drop the version line
		write(rest)
		run(t, a, "apply", "-f", file)
	})

	out, err := b.Command("diff", "-f", file)
	if err == nil || !strings.Contains(err.Error(), "exit status 1") {
		t.Errorf("diff of a changed policy: got %v, want exit status 1", err)
	}
	wantContains(t, out, "+ policy "+address+"\n", "+     max-messages: 2\n", "messages dropped: 1")
	wantContains(t, run(t, c, "apply", "-f", file, "--dry-run"), "policy "+address+" created (dry run)", name,
		"max-messages", "none", "messages dropped: 1")
	if s := showSubscription(t, a, name); s.Messages != 3 || s.Limits.MaxMessages != 0 {
		t.Errorf("subscription after a dry run = %+v", s)
	}
	wantFailure(t, c, 2, []string{"drops 1 message", "--yes"}, "apply", "-f", file)
	if s := showSubscription(t, a, name); s.Messages != 3 {
		t.Errorf("subscription after apply without --yes = %+v", s)
	}
	wantContains(t, run(t, c, "apply", "-f", file, "--yes"), "policy "+address+" created\n", "drops 1 message of "+name)
	wantContains(t, run(t, a, "policy", "ls"), "PATTERN", address, "max-messages: 2", "strict/#")
	wantContains(t, run(t, b, "policy", "explain", address), `rule "`+address+`" applies; no other rule`,
		"its namespace is "+strings.Split(address, ".")[0]+", in shard ",
		"max-messages", "rule", "built in", "max-messages 2,")
	wantContains(t, run(t, b, "policy", "explain", "strict/x", "-o", "json"), `"rule": "strict/#"`, `"source": "rule"`)
	wantContains(t, run(t, b, "export", "--policy", "-o", "json"), `"pattern": "`+address+`"`)

	write(withRule("{pattern: x, max-messages: 9}"))
	wantFailure(t, a, 1, []string{"the policy has changed"}, "apply", "-f", file) // stale version
	write("policies:\n  - pattern: x\n    max-age: 5\n")
	wantFailure(t, a, 1, []string{file + ":3:14", "max-age", "not a duration"}, "apply", "-f", file)
	wantFailure(t, a, 2, []string{"max-age"}, "diff", "-f", file)
	wantFailure(t, a, 2, []string{"yaml"}, "policy", "ls", "-o", "yaml")
}

// TestConfigCheckAcceptsOnlyValidFiles checks that `config check` validates a configuration file.
func TestConfigCheckAcceptsOnlyValidFiles(t *testing.T) {
	n := shared.For(t).Nodes[0]
	file := filepath.Join(t.TempDir(), "node.yaml")
	for text, want := range map[string]string{
		"node: x\namqp: {listen: \"127.0.0.1:5672\"}\n":                          "",
		"amqp:\n  tls: {cert: nowhere.crt, key: nowhere.key}\n":                  "nowhere.crt",
		"policies:\n  - {pattern: \"a/*\"}\n  - {pattern: \"*/b\"}\n":            `add a rule for "a/b"`,
		"default: {unrouted: release}\npolicies: []\n":                           "is a manifest, not a node's configuration",
		"node: x\ncluster: {nodes: [{name: a, raft: \"h:1\", router: \"h:2\"}]}": "not in cluster.nodes",
	} {
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if want == "" {
			wantContains(t, run(t, n, "config", "check", file), "node x, standalone", "AMQP at 127.0.0.1:5672")
		} else {
			wantFailure(t, n, 1, []string{want}, "config", "check", file)
		}
	}
}
