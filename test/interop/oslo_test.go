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

	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/waypoint/admin"
)

var osloIsThere = sync.OnceValue(func() error {
	if out, err := exec.Command(python, "-c", "import oslo_messaging, pyngus").CombinedOutput(); err != nil {
		return fmt.Errorf("%s can't import oslo.messaging's AMQP 1.0 driver (Debian: python3-oslo.messaging, python3-pyngus): %v %s", python, err, lastLine(out))
	}
	return nil
})

// osloURL is a node's, for the driver's way to make addresses.
func osloURL(n *proc.Node, addressing string) string {
	return "amqp://" + n.AMQP + "//?addressing_mode=" + addressing
}

// TestOsloMessaging: OpenStack's messaging library, with two servers and a client, and the addresses of either of its modes. A call and a cast go to one
// of the servers, a fan-out to both, a notification to one of the listeners, and each of them once.
func TestOsloMessaging(t *testing.T) {
	if err := osloIsThere(); err != nil {
		t.Skip(err)
	}
	nodes := shared.For(t) // one after the other: casts are sent settled, and which server answers is a matter of who is busy
	a, b, c, router, edge := nodes.Nodes[0], nodes.Nodes[1], nodes.Nodes[2], nodes.Named("router"), nodes.Named("edge")
	if above(t, edge) != router.Name { // it has moved below c, if nothing was heard of the router for a while, and is too far from some now
		edge.Kill()
		edge.Restart()
		nodes.WaitReady(patience)
		if now := above(t, edge); now != router.Name {
			t.Fatalf("the edge is below %q", now)
		}
	}
	for _, x := range []struct {
		name, addressing string
		servers          []*proc.Node
		client           *proc.Node
	}{
		{"at three nodes", "legacy", []*proc.Node{a, b}, c},
		{"over a network with an edge", "routable", []*proc.Node{edge, a}, router},
		{"at neighbours", "routable", []*proc.Node{router, b}, edge}, // the nearer of two would have all calls
		{"from an edge to itself", "legacy", []*proc.Node{edge, b}, edge},
	} {
		t.Run(x.addressing+" "+x.name, func(t *testing.T) {
			useOslo(t, x.addressing, x.servers, x.client, func() {})
		})
	}
}

// above is the node that an edge is below.
func above(t *testing.T, edge *proc.Node) string {
	t.Helper()
	var n admin.Node
	if err := edge.Get(admin.PathNode, &n); err != nil {
		t.Fatal(err)
	}
	return n.Upstream
}

// TestOsloMessagingWithoutALeader: nobody who uses the library notices that a leader is killed.
func TestOsloMessagingWithoutALeader(t *testing.T) {
	if err := osloIsThere(); err != nil {
		t.Skip(err)
	}
	nodes := shared.For(t)
	leader := nodes.Leader(0, patience)
	others := nodes.Others(leader)
	useOslo(t, "routable", others, others[0], leader.Kill)
}

// useOslo has a client call and cast, and something else happen meanwhile.
func useOslo(t *testing.T, addressing string, servers []*proc.Node, client *proc.Node, meanwhile func()) {
	const count = 50
	topic := unique("work")
	heard := &lines{seen: map[string]int{}}
	for i, n := range servers {
		heard.from(t, exec.Command(python, "testdata/oslo.py", "serve", osloURL(n, addressing), topic, fmt.Sprint("server-", i)))
	}
	heard.until(t, "ready", 2)
	wait := startOslo(t, fmt.Sprintf("answered %d by 2\ndone\n", count), "use", osloURL(client, addressing), topic, fmt.Sprint(count))
	heard.until(t, "cast all-5", 2)
	meanwhile()
	wait()
	for i := range count {
		heard.until(t, fmt.Sprint("cast one-", i), 1)
		heard.until(t, fmt.Sprint("cast all-", i), 2)
		heard.until(t, fmt.Sprint("notification ", i), 1)
	}
	heard.mu.Lock()
	defer heard.mu.Unlock()
	if want := 1 + 3*count; len(heard.seen) != want {
		t.Errorf("%d different things are told, want %d: %v", len(heard.seen), want, heard.seen)
	}
}

// TestOsloNotificationsAreKept: what is notified while nobody listens is there for the listeners that come later, also when the node is killed that has it.
// Listeners put some back, and each is handled once.
func TestOsloNotificationsAreKept(t *testing.T) {
	if err := osloIsThere(); err != nil {
		t.Skip(err)
	}
	const count = 60
	nodes := shared.For(t)
	topic := unique("events")
	notify := func(n *proc.Node, from, through int) {
		t.Helper()
		startOslo(t, "done\n", "notify", osloURL(n, "routable"), topic, fmt.Sprint(from), fmt.Sprint(through))()
	}
	notify(nodes.Nodes[0], 1, count/2)
	var kept []admin.Subscription
	if err := nodes.Nodes[1].Get(admin.PathSubscriptions, &kept); err != nil {
		t.Fatal(err)
	}
	kept = slices.DeleteFunc(kept, func(s admin.Subscription) bool { return !strings.Contains(s.Address, topic) })
	if len(kept) != 1 || !kept[0].Queue || kept[0].Messages != count/2 {
		t.Fatalf("nobody has listened yet: %+v", kept)
	}
	leader := nodes.Leader(kept[0].Shard, patience)
	leader.Kill()
	others := nodes.Others(leader)
	notify(others[0], count/2+1, count)
	heard := &lines{seen: map[string]int{}}
	for _, n := range others {
		heard.from(t, exec.Command(python, "testdata/oslo.py", "collect", osloURL(n, "routable"), topic))
	}
	for i := range count {
		heard.until(t, fmt.Sprint("notification ", i+1), 1)
	}
	untilNamed(t, others[1], kept[0].Name, "all are handled", confirmed(count))
	if n := heard.count("requeued"); n < count/3 {
		t.Errorf("%d were put back, of %d at least", n, count/3)
	}
}

// startOslo starts a client that ends by itself, which wait waits for.
func startOslo(t *testing.T, want string, args ...string) (wait func()) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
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

// lines are what processes print, and how often.
type lines struct {
	mu   sync.Mutex
	seen map[string]int
}

// from starts a process that is killed at the end of the test.
func (l *lines) from(t *testing.T, cmd *exec.Cmd) {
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

// until waits for a line to have come so often, and fails the test if it comes more often.
func (l *lines) until(t *testing.T, line string, n int) {
	t.Helper()
	proc.Eventually(t, patience, func() bool { return l.count(line) >= n }, func() string { return fmt.Sprintf("%q came %d times, want %d", line, l.count(line), n) })
	if got := l.count(line); got > n {
		t.Errorf("%q came %d times, want %d", line, got, n)
	}
}

func (l *lines) count(line string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.seen[line]
}
