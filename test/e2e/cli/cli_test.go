//go:build e2e

// Package cli tests the posthouse command as a user or script runs it, with real processes and a real cluster.
package cli

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// timeout bounds every wait for an expected event.
const timeout = 60 * time.Second

var shared = cluster.Shared{Options: cluster.Options{ShortTimeouts: true, Config: "policies:\n  - {pattern: strict/#, allow-reject: true}\n"}}

func TestMain(m *testing.M) {
	cluster.SetParallelism(6)
	code := m.Run()
	shared.End()
	cluster.RemoveBinaries()
	os.Exit(code)
}

var counter atomic.Int64

// unique returns name with a suffix that makes it unique on the shared cluster.
func unique(name string) string { return fmt.Sprintf("%s.%d", name, counter.Add(1)) }

// run runs a command against n and returns its output. The command must succeed.
func run(t *testing.T, n *cluster.Node, args ...string) string {
	t.Helper()
	out, err := n.Command(args...)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// wantFailure runs a command and checks its exit code and that its error message contains all substrings.
func wantFailure(t *testing.T, n *cluster.Node, code int, substrings []string, args ...string) {
	t.Helper()
	out, err := n.Command(args...)
	var exit *exec.ExitError
	if !errors.As(err, &exit) || exit.ExitCode() != code {
		t.Fatalf("posthouse %q: output %q, error %v; want exit code %d", args, out, err, code)
	}
	for _, s := range substrings {
		if !strings.Contains(err.Error(), s) {
			t.Errorf("posthouse %q: error lacks %q: %v", args, s, err)
		}
	}
}

// showSubscription returns the decoded output of `subscription show --output json`.
func showSubscription(t *testing.T, n *cluster.Node, name string) (s admin.Subscription) {
	t.Helper()
	decode(t, run(t, n, "subscription", "show", name, "--output", "json"), &s)
	return s
}

func decode(t *testing.T, text string, into any) {
	t.Helper()
	if err := json.Unmarshal([]byte(text), into); err != nil {
		t.Fatalf("%v: %s", err, text)
	}
}

// wantContains checks that text contains all substrings.
func wantContains(t *testing.T, text string, substrings ...string) {
	t.Helper()
	for _, s := range substrings {
		if !strings.Contains(text, s) {
			t.Errorf("%q is missing in\n%s", s, text)
		}
	}
}

// printedMessage is a line of `sub --output json`.
type printedMessage struct {
	Body       string
	Subject    string
	Properties map[string]any
	Gap        *struct {
		Messages uint64
		Causes   map[string]uint64
	}
}

func decodeMessages(t *testing.T, out string) (all []printedMessage) {
	t.Helper()
	for line := range strings.Lines(out) {
		var m printedMessage
		decode(t, line, &m)
		all = append(all, m)
	}
	return all
}

func TestG06CLIAsksBeforeItLowersALimit(t *testing.T) {
	t.Parallel()
	n := shared.For(t).Nodes[0]
	name, address := unique("billing"), unique("orders")
	sub := func(flags ...string) []string {
		return append([]string{"sub", address, "--durable", name, "--idle", "1ms"}, flags...)
	}
	run(t, n, sub("--max-messages", "50")...)
	run(t, n, sub("--max-messages", "60")...)
	run(t, n, "pub", address, "x", "--count", "20")

	wantFailure(t, n, cluster.ExitUsage, []string{"max-messages from 60 to 10", "--count N", "--yes"}, sub("--max-messages", "10")...)
	wantFailure(t, n, cluster.ExitUsage, []string{"expires-after from none to 1s"}, sub("--expires-after", "1s")...)
	wantFailure(t, n, cluster.ExitUsage, []string{"max-messages from 60 to 30"}, "subscription", "set", name, "--max-messages", "30")
	wantFailure(t, n, 1, []string{"overflow reject", "allow-reject: true"}, sub("--overflow", "reject")...)
	if s := showSubscription(t, n, name); s.Messages != 20 || s.Limits.MaxMessages != 60 {
		t.Errorf("the refused commands have changed the subscription: %+v", s)
	}

	run(t, n, sub("--max-messages", "10", "--yes")...)
	if s := showSubscription(t, n, name); s.Limits.MaxMessages != 10 {
		t.Errorf("max-messages is %d after --yes, want 10", s.Limits.MaxMessages)
	}
}

// TestCLIManagesASubscriptionThroughItsLifeCycle follows a subscription through its life cycle: create it by subscribing, publish, consume
// part at another node, lower its limit, receive the gap, and unsubscribe.
func TestCLIManagesASubscriptionThroughItsLifeCycle(t *testing.T) {
	t.Parallel()
	nodes := shared.For(t).Nodes
	a, b, c := nodes[0], nodes[1], nodes[2]
	name, address := unique("billing"), unique("orders")
	run(t, a, "sub", address, "--durable", name, "--max-messages", "100", "--max-age", "36h", "--idle", "1ms")
	if s := showSubscription(t, b, name); s.Address != address || s.State != "active" ||
		s.Limits.MaxMessages != 100 || s.Limits.MaxAge() != 36*time.Hour || s.Messages != 0 {
		t.Errorf("subscription after the first sub = %+v", s)
	}

	run(t, b, "pub", address, "order 1", "--subject", "order", "--property", "type=new")
	for i := 2; i <= 4; i++ {
		wantContains(t, run(t, b, "pub", address, "order "+strconv.Itoa(i)), "1 accepted, 0 refused, 0 unknown")
	}
	var result struct{ Accepted, Refused, Unknown int }
	decode(t, run(t, c, "pub", address, "--count", "6", "--size", "1KiB", "--output", "json"), &result)
	if result.Accepted != 6 || result.Refused != 0 || result.Unknown != 0 {
		t.Errorf("pub --count 6: %+v", result)
	}
	var all []admin.Subscription
	decode(t, run(t, c, "subscription", "ls", "--output", "json"), &all)
	found := false
	for _, s := range all {
		found = found || (s.Name == name && s.Messages == 10)
	}
	if !found {
		t.Errorf("ls does not list %s with 10 messages: %+v", name, all)
	}
	wantContains(t, run(t, c, "subscription", "ls"), "NAME", "BACKLOG", name, address)
	wantContains(t, run(t, c, "subscription", "show", name), name+" on "+address, "10 messages",
		"max-messages 100,", "overflow drop-oldest")

	got := decodeMessages(t, run(t, c, "sub", address, "--durable", name, "--count", "2", "--output", "json"))
	if len(got) != 2 || got[0].Body != "order 1" || got[0].Subject != "order" ||
		got[0].Properties["type"] != "new" || got[1].Body != "order 2" {
		t.Errorf("sub --count 2 printed %+v", got)
	}
	cluster.Eventually(t, timeout, func() bool {
		s := showSubscription(t, a, name)
		return s.Messages == 8 && s.Acknowledged == 2 && s.AttachedNode == ""
	},
		func() string { return fmt.Sprintf("want 2 acknowledged, got %+v", showSubscription(t, a, name)) })

	wantContains(t, run(t, b, "subscription", "set", name, "--max-messages", "7", "--yes"), "max-messages: 100 -> 7\n")
	cluster.Eventually(t, timeout, func() bool {
		s := showSubscription(t, a, name)
		return s.Messages == 7 && s.Dropped == 1 && s.Causes["max-messages"] == 1 && s.Unreported == 1
	},
		func() string { return fmt.Sprintf("limit not enforced: %+v", showSubscription(t, a, name)) })
	wantContains(t, run(t, b, "subscription", "show", name), "10 = acknowledged 2 + dropped 1 + backlog 7",
		"1 (max-messages: 1); 1 not yet reported")
	got = decodeMessages(t, run(t, a, "sub", address, "--durable", name, "--count", "1", "--output", "json"))
	if len(got) != 1 || got[0].Body != "order 4" || got[0].Gap == nil || got[0].Gap.Messages != 1 ||
		got[0].Gap.Causes["max-messages"] != 1 {
		t.Errorf("sub after the drop printed %+v", got)
	}

	// The operator's limit overrides the client's until it is reset.
	wantContains(t, run(t, b, "subscription", "set", name, "--reset"), "max-messages: 7 -> 100\n")

	if out := run(t, a, "sub", address, "--durable", name, "--unsubscribe", "--count", "6"); strings.Count(out, "\n") < 6 {
		t.Errorf("sub --unsubscribe printed %q", out)
	}
	wantFailure(t, b, cluster.ExitFailed, []string{name}, "subscription", "show", name)
}

// TestCreatedSubscriptionCanBeResumedAndRemoved checks that `sub --durable` resumes a subscription made by `subscription create`, and that
// `subscription rm` deletes it with its backlog.
func TestCreatedSubscriptionCanBeResumedAndRemoved(t *testing.T) {
	t.Parallel()
	nodes := shared.For(t).Nodes
	a, b := nodes[0], nodes[1]
	name, address := unique("audit"), unique("events")
	wantContains(t, run(t, a, "subscription", "create", name, address, "--max-bytes", "1MiB"), name+" on "+address, "max-bytes 1MiB")
	wantFailure(t, b, cluster.ExitFailed, []string{name}, "subscription", "create", name, address+".other")
	run(t, b, "pub", address, "one")
	run(t, b, "pub", address, "two")
	if out := run(t, b, "sub", address, "--durable", name, "--count", "1"); out != "one\n" {
		t.Errorf("sub printed %q", out)
	}
	cluster.Eventually(t, timeout, func() bool { return showSubscription(t, a, name).Messages == 1 },
		func() string { return "first message not acknowledged" })
	wantContains(t, run(t, b, "subscription", "rm", name, "--yes"), "removed "+name+" on "+address, "its backlog was 1 message\n")
	wantFailure(t, a, cluster.ExitFailed, []string{name}, "subscription", "rm", name)
}

// TestEachKindOfFailureHasItsExitCode checks the exit code and error message for a rejected message, a usage error and an unreachable node.
func TestEachKindOfFailureHasItsExitCode(t *testing.T) {
	t.Parallel()
	a := shared.For(t).Nodes[0]
	name, address := unique("strict"), unique("strict/orders")
	run(t, a, "subscription", "create", name, address, "--max-messages", "2", "--overflow", "reject")
	wantFailure(t, a, cluster.ExitUnsent, []string{"not all messages were accepted", "limit"}, "pub", address, "x", "--count", "5")
	if s := showSubscription(t, a, name); s.Messages != 2 {
		t.Errorf("%d messages stored, want 2", s.Messages)
	}
	wantFailure(t, a, cluster.ExitUsage, []string{"--bogus", "--help"}, "sub", address, "--bogus")
	wantFailure(t, a, cluster.ExitUsage, []string{"--max-age", "yesterday"}, "sub", address, "--durable", name, "--max-age", "yesterday")
	wantFailure(t, a, cluster.ExitUsage, []string{"--durable"}, "sub", address, "--unsubscribe")
	wantFailure(t, a, cluster.ExitFailed, []string{"posthouse: subscribe to $waypoint/1: ", "(amqp:not-found)"}, "sub", "$waypoint/1")
	unreachable := testenv.FreeAddress(t)
	wantFailure(t, a, cluster.ExitFailed, []string{"connect to amqp://" + unreachable}, "pub", address,
		"x", "--url", "amqp://"+unreachable, "--timeout", "5s")
	wantFailure(t, a, cluster.ExitFailed, []string{unreachable}, "cluster", "status", "--api", "http://"+unreachable)
}

// TestStatusAndTopShowTheClusterAndFailWithoutAQuorum checks that `cluster status` and `top` show all nodes and groups from any node, and fail if a group
// has no leader.
func TestStatusAndTopShowTheClusterAndFailWithoutAQuorum(t *testing.T) {
	c := shared.For(t)
	for _, n := range c.Nodes {
		wantContains(t, run(t, n, "cluster", "status", "--wait", timeout.String()), "seen from node "+n.Name, "NODE",
			"can tolerate 1 more failure", "FEATURE LEVEL", "GROUP", "meta", "shard 1", "shard 2", "shard 3")
		var s admin.Cluster
		decode(t, run(t, n, "cluster", "status", "--output", "json"), &s)
		if len(s.Nodes) != 3 || len(s.Groups) != 4 {
			t.Errorf("node %s shows %d nodes and %d groups", n.Name, len(s.Nodes), len(s.Groups))
		}
		for _, m := range s.Nodes {
			if m.Live && m.FeatureLevel == 0 {
				t.Errorf("node %s shows no feature level for live node %s", n.Name, m.Name)
			}
		}
		wantContains(t, run(t, n, "top", "--once"), "seen from node "+n.Name, "meta", "shard 3", "SUBSCRIPTION", "STALLED")
	}
	c.Nodes[1].Kill()
	c.Nodes[2].Kill()
	cluster.Eventually(t, timeout, func() bool {
		_, err := c.Nodes[0].Command("cluster", "status")
		return err != nil && strings.Contains(err.Error(), "meta has no quorum")
	}, func() string { return "cluster status does not report the lost quorum" })
	wantFailure(t, c.Nodes[0], cluster.ExitFailed, []string{"no contact with b, c", "posthouse cluster recover"}, "cluster", "status")
	out, err := c.Nodes[0].Command("top", "--once", "--timeout", "2s")
	wantContains(t, out, "NO LEADER") // printed even though other requests time out
	if err == nil {
		t.Errorf("top succeeded without a leader: %s", out)
	}
	c.Nodes[1].Restart()
	c.Nodes[2].Restart()
	c.WaitReady(timeout)
	cluster.Eventually(t, timeout, func() bool {
		_, err := c.Nodes[0].Command("cluster", "status")
		return err == nil
	}, func() string { return "cluster status still fails after the restart" })
}

// inNamespace is the environment variable that is set when the test binary runs in its own network namespace.
const inNamespace = "POSTHOUSE_TEST_IN_NAMESPACE"

// TestServeWorksWithoutFlags checks that `posthouse serve` works without flags, on the ports and directory that the README
// names. The ports are fixed, so the test runs in its own network namespace.
func TestServeWorksWithoutFlags(t *testing.T) {
	t.Parallel()
	if os.Getenv(inNamespace) != "" {
		serveWithoutFlags(t)
		return
	}
	if out, err := exec.Command("unshare", "--map-root-user", "--net", "ip", "link", "set", "lo", "up").CombinedOutput(); err != nil {
		t.Skipf("cannot create a network namespace (needs iproute2, and root or user namespaces): %v: %s", err, out)
	}
	cmd := exec.Command("unshare", "--map-root-user", "--net", "sh", "-ec", `ip link set lo up; exec "$@"`,
		"sh", os.Args[0], "-test.run=^TestServeWorksWithoutFlags$", "-test.count=1")
	cmd.Env = append(os.Environ(), inNamespace+"=1", "POSTHOUSE_TEST_BINARY="+cluster.Binary(t))
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}

func serveWithoutFlags(t *testing.T) {
	dir := t.TempDir()
	env := []string{"POSTHOUSE_CONTEXTS=" + cluster.NoContexts}
	for _, e := range os.Environ() {
		if !strings.HasPrefix(e, "POSTHOUSE_") {
			env = append(env, e)
		}
	}
	command := func(args ...string) *exec.Cmd {
		cmd := exec.Command(cluster.Binary(t), args...)
		cmd.Dir, cmd.Env = dir, env
		return cmd
	}
	log := &strings.Builder{}
	serve := command("serve")
	serve.Stderr = log
	serve.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := serve.Start(); err != nil {
		t.Fatal(err)
	}
	exited := make(chan error, 1)
	go func() { exited <- serve.Wait() }()
	t.Cleanup(func() {
		serve.Process.Kill()
		if t.Failed() {
			<-exited
			t.Logf("node log:\n%s", log)
		}
	})
	get := func(path string) int {
		resp, err := http.Get("http://127.0.0.1:8672" + path)
		if err != nil {
			return 0
		}
		resp.Body.Close()
		return resp.StatusCode
	}
	cluster.Eventually(t, timeout, func() bool { return get(admin.PathReady) == http.StatusOK }, func() string { return "node is not ready" })
	if got := get(admin.PathMetrics); got != http.StatusOK {
		t.Errorf("metrics: status %d", got)
	}
	if _, err := os.Stat(filepath.Join(dir, "posthouse-data", "identity")); err != nil {
		t.Error(err)
	}
	check := func(want string, args ...string) {
		t.Helper()
		out, err := command(args...).CombinedOutput()
		if err != nil || !strings.Contains(string(out), want) {
			t.Fatalf("posthouse %q: %v: %s", args, err, out)
		}
	}
	check("0 messages", "sub", "orders", "--durable", "billing", "--idle", "1ms")
	check("1 accepted", "pub", "orders", "order 4711")
	check("order 4711\n", "sub", "orders", "--durable", "billing", "--count", "1")
	check("billing", "subscription", "ls")
	check("shard 1", "cluster", "status")
	// By default the node listens only on 127.0.0.1.
	if c, err := net.Dial("tcp", "127.0.0.2:5672"); err == nil {
		c.Close()
		t.Error("node accepts connections on 127.0.0.2")
	}
	if err := serve.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	select {
	case err := <-exited:
		exited <- err
		if err != nil {
			t.Errorf("exit after SIGTERM: %v", err)
		}
	case <-time.After(timeout):
		t.Fatal("node did not exit")
	}
}

// sub --count must not prefetch: a message that is unsettled when the link ends counts as a failed delivery.
func TestSubCountTakesOnlyWhatItPrints(t *testing.T) {
	t.Parallel()
	n := shared.For(t).Nodes[0]
	name := unique("counted")
	run(t, n, "subscription", "create", name, name, "--max-deliveries", "1")
	for _, body := range []string{"first", "second", "third", "fourth", "fifth"} {
		run(t, n, "pub", name, body)
	}
	wantContains(t, run(t, n, "sub", name, "--durable", name, "--count", "1"), "first")
	wantContains(t, run(t, n, "sub", name, "--durable", name, "--count", "3", "--credit", "2"), "second\nthird\nfourth\n")
	if s := showSubscription(t, n, name); s.Dropped != 0 {
		t.Errorf("%d messages were dropped: %v", s.Dropped, s.Causes)
	}
	wantContains(t, run(t, n, "sub", name, "--durable", name, "--count", "1"), "fifth")
}

// Every name that a client can give a subscription can also be managed.
func TestNamesThatArePathSyntaxAreManageableOrRefused(t *testing.T) {
	t.Parallel()
	a, address := shared.For(t).Nodes[0], unique("odd")
	for _, name := range []string{".", ".."} {
		run(t, a, "sub", address, "--durable", name, "--idle", "1ms")
		wantContains(t, run(t, a, "subscription", "rm", name, "--now", "--yes"), "removed "+name+" on "+address)
	}
	wantFailure(t, a, cluster.ExitFailed, []string{`cannot be named "/"`}, "sub", address, "--durable", "/", "--idle", "1ms")
	wantFailure(t, a, cluster.ExitFailed, []string{`cannot be named "/"`}, "subscription", "create", "/", address)
}

func TestRequeueMovesWhatShowListsWithTheSameFilters(t *testing.T) {
	t.Parallel()
	config := "policies:\n  - {pattern: jobs, type: queue, dead-letter-address: dead}\n  - {pattern: dead, type: queue}\n"
	n := cluster.Start(t, cluster.Options{Nodes: 1, Config: config}).Nodes[0]
	for i, region := range []string{"us", "eu", "us", "eu", "eu"} {
		run(t, n, "pub", "jobs", fmt.Sprint("job ", i), "--property", "region="+region)
	}
	// This one's properties are longer than the part of a message that a page has.
	run(t, n, "pub", "jobs", "job 5", "--property", "trace="+strings.Repeat("x", 20_000))
	list := func(args ...string) (messages []admin.Message) {
		if err := json.Unmarshal([]byte(run(t, n, append(args, "--output", "json")...)), &messages); err != nil {
			t.Fatal(err)
		}
		return messages
	}
	for _, m := range list("queue", "peek", "jobs") {
		run(t, n, "queue", "skip", "jobs", fmt.Sprint(m.Seq), "--yes")
	}
	cluster.Eventually(t, timeout, func() bool { return len(list("dlq", "show")) == 6 }, func() string { return "dead letters are missing" })
	if all := list("dlq", "show", "--subscription", "/jobs"); len(all) != 6 || all[5].DeadLetter == nil {
		t.Errorf("got %d dead letters of /jobs, want 6, each with its origin", len(all))
	}
	wantContains(t, run(t, n, "dlq", "show", "--count", "2"), "there are more")

	filters := []string{"--selector", "region = 'eu'", "--subscription", "jobs", "--count", "2"}
	shown := list(append([]string{"dlq", "show"}, filters...)...)
	wantContains(t, run(t, n, append([]string{"dlq", "requeue", "--dry-run"}, filters...)...), "requeues up to 2 dead letters")
	wantFailure(t, n, cluster.ExitFailed, []string{"no dead letter of subscription"}, "dlq", "requeue", "--subscription", "job", "--dry-run")
	wantContains(t, run(t, n, append([]string{"dlq", "requeue"}, filters...)...), "requeued 2 dead letters")
	for _, messages := range [][]admin.Message{shown, list("queue", "peek", "jobs")} {
		if len(messages) != 2 || !strings.Contains(messages[0].Text, "job 1") || !strings.Contains(messages[1].Text, "job 3") {
			t.Errorf("want job 1 and job 3, got %+v", messages)
		}
	}
	run(t, n, "subscription", "create", "small", "retry", "--max-messages", "1", "--overflow", "drop-newest")
	wantFailure(t, n, cluster.ExitUsage, []string{"drops messages: small has no room"}, "dlq", "requeue", "--to", "retry")
	wantFailure(t, n, cluster.ExitFailed, []string{"no dead letter with the ID"}, "dlq", "requeue", "--message-id", "unknown")
	wantContains(t, run(t, n, "dlq", "requeue", "--seq", fmt.Sprint(list("dlq", "show")[0].Seq)), "requeued 1 dead letter")
	wantContains(t, run(t, n, "dlq", "requeue", "--at", fmt.Sprint(list("dlq", "show")[0].Seq)), "requeued 3 dead letters")
}

func TestG19PubFailsIfItsMessageCanReachNoOne(t *testing.T) {
	t.Parallel()
	a, address := shared.For(t).Nodes[0], unique("ordres")
	wantFailure(t, a, cluster.ExitUnsent, []string{"check the spelling"}, "pub", address, "x")
	wantContains(t, run(t, a, "pub", address, "x", "--topic"), "1 accepted")
}

// Flags that would have no effect are reported.
func TestIneffectiveFlagsAreReported(t *testing.T) {
	t.Parallel()
	a, name, address := shared.For(t).Nodes[0], unique("capped"), unique("orders")
	wantFailure(t, a, cluster.ExitUsage, []string{"--durable", "empty"}, "sub", address, "--durable", "", "--idle", "1ms")
	wantFailure(t, a, cluster.ExitUsage, []string{"--subscription", "empty"}, "dlq", "requeue", "--subscription", "")
	wantFailure(t, a, cluster.ExitUsage, []string{"--at"}, "dlq", "requeue", "--at", "0")
	wantFailure(t, a, cluster.ExitUsage, []string{"--from", "past the end"}, "pub", address, "x", "--producer", "p", "--from", "5")
	wantFailure(t, a, cluster.ExitUsage, []string{"--count"}, "pub", address, "--lines", "--count", "5")
	wantFailure(t, a, cluster.ExitUsage, []string{"only one of"}, "subscription", "ls", "--risk", "--deleted")

	out, err := exec.Command(cluster.Binary(t), "sub", address, "--url", "amqp://"+a.AMQP, "--durable", name, "--idle", "1ms",
		"--max-age", "900d", "--keep-dropped", "30d", "--max-messages", "7", "--overflow", "suspend").CombinedOutput()
	if err != nil || strings.Count(string(out), "warning") != 1 {
		t.Errorf("sub with one limit above its cap printed %q, error %v; want one warning", out, err)
	}
	wantContains(t, string(out), "keep-dropped is 7d instead of 30d", "in the policy if that caps it")
	wantContains(t, showSubscription(t, a, name).Warning, "a cap lowers keep-dropped from the requested 30d to 7d")
}
