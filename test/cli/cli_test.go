// Package cli runs the command line as a person or a script does: real processes against a real cluster.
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

	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// patience bounds every wait for something that must happen.
const patience = 60 * time.Second

var shared = proc.Shared{Options: proc.Options{ShortTimeouts: true, Config: "policies:\n  - {pattern: strict/#, allow-reject: true}\n"}}

func TestMain(m *testing.M) {
	proc.SetParallelism(6)
	code := m.Run()
	shared.End()
	proc.RemoveBinaries()
	os.Exit(code)
}

var counter atomic.Int64

// unique gives names that no other test of the cluster uses.
func unique(name string) string { return fmt.Sprintf("%s.%d", name, counter.Add(1)) }

// run runs a command that works.
func run(t *testing.T, n *proc.Node, args ...string) string {
	t.Helper()
	out, err := n.Command(args...)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// fails runs a command that ends with an exit code, and with a message that has these words in it.
func fails(t *testing.T, n *proc.Node, code int, words []string, args ...string) {
	t.Helper()
	out, err := n.Command(args...)
	var exit *exec.ExitError
	if !errors.As(err, &exit) || exit.ExitCode() != code {
		t.Fatalf("posthouse %q prints %q and ends with %v, not with exit code %d", args, out, err, code)
	}
	for _, word := range words {
		if !strings.Contains(err.Error(), word) {
			t.Errorf("posthouse %q does not say %q: %v", args, word, err)
		}
	}
}

// show is a subscription as --output json has it.
func show(t *testing.T, n *proc.Node, name string) (s admin.Subscription) {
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

// wants checks that a text has all words.
func wants(t *testing.T, text string, words ...string) {
	t.Helper()
	for _, word := range words {
		if !strings.Contains(text, word) {
			t.Errorf("%q is missing in\n%s", word, text)
		}
	}
}

// printed is a message as `sub --output json` prints it.
type printed struct {
	Body       string
	Subject    string
	Properties map[string]any
	Gap        *struct {
		Messages uint64
		Causes   map[string]uint64
	}
}

func messages(t *testing.T, out string) (all []printed) {
	t.Helper()
	for line := range strings.Lines(out) {
		var m printed
		decode(t, line, &m)
		all = append(all, m)
	}
	return all
}

// A subscription's whole life from the command line: made by subscribing, filled, read in part at another node, narrowed, told what it has
// lost, and deleted.
func TestDurableSubscription(t *testing.T) {
	t.Parallel()
	nodes := shared.For(t).Nodes
	a, b, c := nodes[0], nodes[1], nodes[2]
	name, address := unique("billing"), unique("orders")
	run(t, a, "sub", address, "--durable", name, "--max-messages", "100", "--max-age", "36h", "--idle", "1ms")
	if s := show(t, b, name); s.Address != address || s.State != "active" || s.Limits.MaxMessages != 100 || s.Limits.MaxAge != "36h" && s.Limits.MaxAge != "1d12h" || s.Messages != 0 {
		t.Errorf("after the first subscribe: %+v", s)
	}

	run(t, b, "pub", address, "order 1", "--subject", "order", "--property", "type=new")
	for i := 2; i <= 4; i++ {
		wants(t, run(t, b, "pub", address, "order "+strconv.Itoa(i)), "1 accepted, 0 refused, 0 unknown")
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
		found = found || s.Name == name && s.Messages == 10
	}
	if !found {
		t.Errorf("ls does not have %s with 10 messages: %+v", name, all)
	}
	wants(t, run(t, c, "subscription", "ls"), "NAME", "BACKLOG", name, address)
	wants(t, run(t, c, "subscription", "show", name), name+" on "+address, "10 messages", "max-messages 100,", "overflow drop-oldest")

	got := messages(t, run(t, c, "sub", address, "--durable", name, "--count", "2", "--output", "json"))
	if len(got) != 2 || got[0].Body != "order 1" || got[0].Subject != "order" || got[0].Properties["type"] != "new" || got[1].Body != "order 2" {
		t.Errorf("sub --count 2 prints %+v", got)
	}
	proc.Eventually(t, patience, func() bool {
		s := show(t, a, name)
		return s.Messages == 8 && s.Acknowledged == 2 && s.AttachedNode == ""
	},
		func() string { return fmt.Sprintf("two are not confirmed: %+v", show(t, a, name)) })

	wants(t, run(t, b, "subscription", "set", name, "--max-messages", "7", "--yes"), "max-messages 7,")
	proc.Eventually(t, patience, func() bool {
		s := show(t, a, name)
		return s.Messages == 7 && s.Dropped == 1 && s.Causes["max-messages"] == 1 && s.Unreported == 1
	},
		func() string { return fmt.Sprintf("the limit does not hold: %+v", show(t, a, name)) })
	wants(t, run(t, b, "subscription", "show", name), "10 = confirmed 2 + given up 1 + backlog 7", "1 (max-messages: 1); 1 not yet heard of")
	got = messages(t, run(t, a, "sub", address, "--durable", name, "--count", "1", "--output", "json"))
	if len(got) != 1 || got[0].Body != "order 4" || got[0].Gap == nil || got[0].Gap.Messages != 1 || got[0].Gap.Causes["max-messages"] != 1 {
		t.Errorf("after the loss sub prints %+v", got)
	}

	// The operator's limit overrides the client's until it is reset.
	wants(t, run(t, b, "subscription", "set", name, "--reset"), "max-messages 100,")

	if out := run(t, a, "sub", address, "--durable", name, "--unsubscribe", "--count", "6"); strings.Count(out, "\n") < 6 {
		t.Errorf("sub --unsubscribe prints %q", out)
	}
	fails(t, b, proc.ExitFailed, []string{name}, "subscription", "show", name)
}

// What the operator makes with `create` is continued with `sub --durable`, and removed with its backlog by `rm`.
func TestCreateAndRemove(t *testing.T) {
	t.Parallel()
	nodes := shared.For(t).Nodes
	a, b := nodes[0], nodes[1]
	name, address := unique("audit"), unique("events")
	wants(t, run(t, a, "subscription", "create", name, address, "--max-bytes", "1MiB"), name+" on "+address, "max-bytes 1MiB")
	fails(t, b, proc.ExitFailed, []string{name}, "subscription", "create", name, address+".other")
	run(t, b, "pub", address, "one")
	run(t, b, "pub", address, "two")
	if out := run(t, b, "sub", address, "--durable", name, "--count", "1"); out != "one\n" {
		t.Errorf("sub prints %q", out)
	}
	proc.Eventually(t, patience, func() bool { return show(t, a, name).Messages == 1 }, func() string { return "one is not confirmed" })
	wants(t, run(t, b, "subscription", "rm", name), "removed "+name+" on "+address, "its backlog was 1 messages")
	fails(t, a, proc.ExitFailed, []string{name}, "subscription", "rm", name)
}

// Exit codes: 3 where a message was refused, 2 for a wrong command line, 1 where there is no node; the message says what and why.
func TestExitCodes(t *testing.T) {
	t.Parallel()
	a := shared.For(t).Nodes[0]
	name, address := unique("strict"), unique("strict/orders")
	run(t, a, "subscription", "create", name, address, "--max-messages", "2", "--overflow", "reject")
	fails(t, a, proc.ExitUnsent, []string{"not all were accepted", "limit"}, "pub", address, "x", "--count", "5")
	if s := show(t, a, name); s.Messages != 2 {
		t.Errorf("%d messages are kept, not 2", s.Messages)
	}
	fails(t, a, proc.ExitUsage, []string{"--bogus", "--help"}, "sub", address, "--bogus")
	fails(t, a, proc.ExitUsage, []string{"--max-age", "yesterday"}, "sub", address, "--durable", name, "--max-age", "yesterday")
	fails(t, a, proc.ExitUsage, []string{"--durable"}, "sub", address, "--unsubscribe")
	fails(t, a, proc.ExitFailed, []string{"posthouse: attach to $waypoint/1: amqp:not-found: "}, "sub", "$waypoint/1")
	nobody := proc.Address(t)
	fails(t, a, proc.ExitFailed, []string{"connect to amqp://" + nobody}, "pub", address, "x", "--url", "amqp://"+nobody, "--timeout", "5s")
	fails(t, a, proc.ExitFailed, []string{nobody}, "cluster", "status", "--api", "http://"+nobody)
}

// `cluster status` and `top` show all nodes and groups from any node, and fail where a group has no leader.
func TestClusterStatus(t *testing.T) {
	c := shared.For(t)
	for _, n := range c.Nodes {
		wants(t, run(t, n, "cluster", "status"), "seen from node "+n.Name, "NODE", "FEATURE LEVEL", "GROUP", "meta", "shard 1", "shard 2", "shard 3")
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
		wants(t, run(t, n, "top", "--once"), "seen from node "+n.Name, "meta", "shard 3", "SUBSCRIPTION", "STALLED")
	}
	c.Nodes[1].Kill()
	c.Nodes[2].Kill()
	proc.Eventually(t, patience, func() bool {
		_, err := c.Nodes[0].Command("cluster", "status")
		return err != nil
	}, func() string { return "one node of three still has leaders" })
	fails(t, c.Nodes[0], proc.ExitFailed, []string{"has no leader", "a majority of its nodes must be running"}, "cluster", "status")
	out, err := c.Nodes[0].Command("top", "--once", "--timeout", "2s")
	wants(t, out, "NO LEADER") // whatever else has no answer now
	if err == nil {
		t.Errorf("top has subscriptions without a leader: %s", out)
	}
	c.Nodes[1].Restart()
	c.Nodes[2].Restart()
	c.WaitReady(patience)
	proc.Eventually(t, patience, func() bool {
		_, err := c.Nodes[0].Command("cluster", "status")
		return err == nil
	}, func() string { return "there is no leader again" })
}

// inNamespace says to the test binary that it runs in a network namespace of its own.
const inNamespace = "POSTHOUSE_TEST_IN_NAMESPACE"

// `posthouse serve` without flags is a node that is useful at once, at the places that the README names. They are fixed, so the test has a
// network of its own.
func TestServeWithoutFlags(t *testing.T) {
	t.Parallel()
	if os.Getenv(inNamespace) != "" {
		serveWithoutFlags(t)
		return
	}
	if out, err := exec.Command("unshare", "--map-root-user", "--net", "ip", "link", "set", "lo", "up").CombinedOutput(); err != nil {
		t.Skipf("no network namespace can be made here (root, or user namespaces, and iproute2): %v: %s", err, out)
	}
	cmd := exec.Command("unshare", "--map-root-user", "--net", "sh", "-ec", `ip link set lo up; exec "$@"`, "sh", os.Args[0], "-test.run=^TestServeWithoutFlags$", "-test.count=1")
	cmd.Env = append(os.Environ(), inNamespace+"=1", "POSTHOUSE_TEST_BINARY="+proc.Binary(t))
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}

func serveWithoutFlags(t *testing.T) {
	dir := t.TempDir()
	var env []string
	for _, e := range os.Environ() {
		if !strings.HasPrefix(e, "POSTHOUSE_") {
			env = append(env, e)
		}
	}
	command := func(args ...string) *exec.Cmd {
		cmd := exec.Command(proc.Binary(t), args...)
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
	ended := make(chan error, 1)
	go func() { ended <- serve.Wait() }()
	t.Cleanup(func() {
		serve.Process.Kill()
		if t.Failed() {
			<-ended
			t.Logf("the node's log:\n%s", log)
		}
	})
	get := func(path string) int {
		answer, err := http.Get("http://127.0.0.1:8672" + path)
		if err != nil {
			return 0
		}
		answer.Body.Close()
		return answer.StatusCode
	}
	proc.Eventually(t, patience, func() bool { return get(admin.PathReady) == http.StatusOK }, func() string { return "the node is not ready" })
	if got := get(admin.PathMetrics); got != http.StatusOK {
		t.Errorf("metrics: status %d", got)
	}
	if _, err := os.Stat(filepath.Join(dir, "posthouse-data", "identity")); err != nil {
		t.Error(err)
	}
	tell := func(want string, args ...string) {
		t.Helper()
		out, err := command(args...).CombinedOutput()
		if err != nil || !strings.Contains(string(out), want) {
			t.Fatalf("posthouse %q: %v: %s", args, err, out)
		}
	}
	tell("0 messages", "sub", "orders", "--durable", "billing", "--idle", "1ms")
	tell("1 accepted", "pub", "orders", "order 4711")
	tell("order 4711\n", "sub", "orders", "--durable", "billing", "--count", "1")
	tell("billing", "subscription", "ls")
	tell("shard 1", "cluster", "status")
	// It listens for nobody else than this machine, and for no other nodes.
	if c, err := net.Dial("tcp", "127.0.0.2:5672"); err == nil {
		c.Close()
		t.Error("it listens on more than 127.0.0.1")
	}
	if err := serve.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	select {
	case err := <-ended:
		ended <- err
		if err != nil {
			t.Errorf("after SIGTERM: %v", err)
		}
	case <-time.After(patience):
		t.Fatal("it does not end")
	}
}
