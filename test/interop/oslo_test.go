//go:build external

package interop

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

var checkOslo = sync.OnceValue(func() error {
	if out, err := exec.Command(python, "-c", "import oslo_messaging, pyngus").CombinedOutput(); err != nil {
		return fmt.Errorf("%s cannot import the AMQP 1.0 driver of oslo.messaging (Debian: python3-oslo.messaging, python3-pyngus): %v %s", python, err, lastLine(out))
	}
	return nil
})

// osloURL returns the transport URL for n with the given addressing mode.
func osloURL(n *cluster.Node, addressing string) string {
	return "amqp://" + n.AMQP + "//?addressing_mode=" + addressing
}

// TestOsloMessagesReachTheirRecipientsExactlyOnce runs oslo.messaging with two servers and a client in both addressing modes. A call or cast must
// reach one server, a fanout both, and a notification one listener, each exactly once.
func TestOsloMessagesReachTheirRecipientsExactlyOnce(t *testing.T) {
	if err := checkOslo(); err != nil {
		t.Skip(err)
	}
	nodes := shared.For(t) // not parallel: casts are presettled, and load affects which server responds
	a, b, c, router, edge := nodes.Nodes[0], nodes.Nodes[1], nodes.Nodes[2], nodes.Named("router"), nodes.Named("edge")
	// The edge fails over to c if the router stalls, which changes the distances that the cases rely on.
	if upstreamOf(t, edge) != router.Name {
		edge.Kill()
		edge.Restart()
		nodes.WaitReady(timeout)
		if now := upstreamOf(t, edge); now != router.Name {
			t.Fatalf("upstream of the edge = %q, want the router", now)
		}
	}
	for _, x := range []struct {
		name, addressing string
		servers          []*cluster.Node
		client           *cluster.Node
	}{
		{"three nodes", "legacy", []*cluster.Node{a, b}, c},
		{"server at an edge", "routable", []*cluster.Node{edge, a}, router},
		{"client at an edge", "routable", []*cluster.Node{router, b}, edge}, // equidistant, or the nearer server gets all calls
		{"client and server at one edge", "legacy", []*cluster.Node{edge, b}, edge},
	} {
		t.Run(x.addressing+" "+x.name, func(t *testing.T) {
			runOsloRPC(t, x.addressing, x.servers, x.client, func() {})
		})
	}
}

// upstreamOf returns the name of the router that edge is attached to.
func upstreamOf(t *testing.T, edge *cluster.Node) string {
	t.Helper()
	var n admin.Node
	if err := edge.Get(admin.PathNode, &n); err != nil {
		t.Fatal(err)
	}
	return n.Upstream
}

// TestOsloRPCSurvivesALeaderFailure checks that killing a shard leader does not affect oslo.messaging RPC.
func TestOsloRPCSurvivesALeaderFailure(t *testing.T) {
	if err := checkOslo(); err != nil {
		t.Skip(err)
	}
	nodes := shared.For(t)
	leader := nodes.Leader(0, timeout)
	others := nodes.Others(leader)
	runOsloRPC(t, "routable", others, others[0], leader.Kill)
}

// runOsloRPC starts the servers, runs a client that calls, casts and notifies, and checks what the servers received. It
// calls during while the client is running.
func runOsloRPC(t *testing.T, addressing string, servers []*cluster.Node, client *cluster.Node, during func()) {
	const count = 50
	topic := unique("work")
	output := &lineCounter{seen: map[string]int{}}
	for i, n := range servers {
		output.start(t, exec.Command(python, "testdata/oslo.py", "serve", osloURL(n, addressing), topic, fmt.Sprint("server-", i)))
	}
	output.waitFor(t, "ready", 2)
	wait := startOslo(t, fmt.Sprintf("answered %d by 2\ndone\n", count), "use", osloURL(client, addressing), topic, fmt.Sprint(count))
	output.waitFor(t, "cast all-5", 2)
	during()
	wait()
	for i := range count {
		output.waitFor(t, fmt.Sprint("cast one-", i), 1)
		output.waitFor(t, fmt.Sprint("cast all-", i), 2)
		output.waitFor(t, fmt.Sprint("notification ", i), 1)
	}
	output.mu.Lock()
	defer output.mu.Unlock()
	if want := 1 + 3*count; len(output.seen) != want {
		t.Errorf("servers printed %d distinct lines, want %d: %v", len(output.seen), want, output.seen)
	}
}

// TestOsloNotificationsAreQueued checks that notifications sent without a listener reach later listeners, even if the
// shard leader is killed. The listeners requeue some, and each notification is handled once.
func TestOsloNotificationsAreQueued(t *testing.T) {
	if err := checkOslo(); err != nil {
		t.Skip(err)
	}
	const count = 60
	nodes := shared.For(t)
	topic := unique("events")
	notify := func(n *cluster.Node, from, last int) {
		t.Helper()
		startOslo(t, "done\n", "notify", osloURL(n, "routable"), topic, fmt.Sprint(from), fmt.Sprint(last))()
	}
	notify(nodes.Nodes[0], 1, count/2)
	var queues []admin.Subscription
	if err := nodes.Nodes[1].Get(admin.PathSubscriptions, &queues); err != nil {
		t.Fatal(err)
	}
	queues = slices.DeleteFunc(queues, func(s admin.Subscription) bool { return !strings.Contains(s.Address, topic) })
	if len(queues) != 1 || !queues[0].Queue || queues[0].Messages != count/2 {
		t.Fatalf("queues before any listener = %+v", queues)
	}
	leader := nodes.Leader(queues[0].Shard, timeout)
	leader.Kill()
	others := nodes.Others(leader)
	notify(others[0], count/2+1, count)
	output := &lineCounter{seen: map[string]int{}}
	for _, n := range others {
		output.start(t, exec.Command(python, "testdata/oslo.py", "collect", osloURL(n, "routable"), topic))
	}
	for i := range count {
		output.waitFor(t, fmt.Sprint("notification ", i+1), 1)
	}
	waitNamedSubscription(t, others[1], queues[0].Name, "all acknowledged", allAcked(count))
	if n := output.count("requeued"); n < count/3 {
		t.Errorf("%d notifications requeued, want at least %d", n, count/3)
	}
}

// startOslo starts testdata/oslo.py. The returned function waits for it to exit and checks that it printed want.
func startOslo(t *testing.T, want string, args ...string) (wait func()) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	cmd := exec.CommandContext(ctx, python, append([]string{"testdata/oslo.py"}, args...)...)
	var stdout, stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	ended := sync.OnceValue(cmd.Wait)
	t.Cleanup(func() {
		cancel()
		ended()
	})
	return func() {
		t.Helper()
		if err := ended(); err != nil || stdout.String() != want || stderr.Len() > 0 {
			t.Fatalf("%v: %v: %q, want %q; stderr: %s", args, err, stdout.String(), want, stderr.String())
		}
	}
}

// lineCounter counts the lines that processes print.
type lineCounter struct {
	mu   sync.Mutex
	seen map[string]int
}

// start starts cmd and counts its output. The process is killed when the test ends.
func (l *lineCounter) start(t *testing.T, cmd *exec.Cmd) {
	t.Helper()
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for s := bufio.NewScanner(out); s.Scan(); {
			l.mu.Lock()
			l.seen[s.Text()]++
			l.mu.Unlock()
		}
	}()
	t.Cleanup(func() {
		cmd.Process.Kill()
		<-done
		cmd.Wait()
		if t.Failed() {
			t.Logf("%s\n%s", strings.Join(cmd.Args[2:], " "), stderr.String())
		}
	})
}

// waitFor waits until line has been printed n times, and fails the test if it has been printed more often.
func (l *lineCounter) waitFor(t *testing.T, line string, n int) {
	t.Helper()
	cluster.Eventually(t, timeout, func() bool { return l.count(line) >= n },
		func() string { return fmt.Sprintf("%q printed %d times, want %d", line, l.count(line), n) })
	if got := l.count(line); got > n {
		t.Errorf("%q printed %d times, want %d", line, got, n)
	}
}

func (l *lineCounter) count(line string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.seen[line]
}
