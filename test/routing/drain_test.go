package routing

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// crowd connects so many clients to a node.
func crowd(t *testing.T, n *proc.Node, size int) []*goamqp.Conn {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), actor.Timeout)
	defer cancel()
	all := make([]*goamqp.Conn, size)
	for i := range all {
		conn, err := goamqp.Dial(ctx, "amqp://"+n.AMQP, nil)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		all[i] = conn
	}
	return all
}

// leaving notes when each client's connection has ended, in order of time and reckoned from now, and fails the test if one was not told why.
func leaving(t *testing.T, clients []*goamqp.Conn) func() []time.Duration {
	began := time.Now()
	var mu sync.Mutex
	var ends []time.Duration
	var wg sync.WaitGroup
	for _, c := range clients {
		wg.Go(func() {
			<-c.Done()
			mu.Lock()
			defer mu.Unlock()
			ends = append(ends, time.Since(began))
			if condition(c.Err()) != goamqp.ErrCondConnectionForced {
				t.Errorf("a client is told %v", c.Err())
			}
		})
	}
	return func() []time.Duration {
		wg.Wait()
		return ends
	}
}

// condition is that with which the node closed the connection.
func condition(err error) goamqp.ErrCond {
	var e *goamqp.ConnError
	if errors.As(err, &e) && e.RemoteErr != nil {
		return e.RemoteErr.Condition
	}
	return ""
}

// alternatives are the nodes that a node names to a client.
func alternatives(t *testing.T, n *proc.Node) []string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), actor.Timeout)
	defer cancel()
	conn, err := goamqp.Dial(ctx, "amqp://"+n.AMQP, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	list, _ := conn.Properties()["failover-server-list"].([]any)
	all := []string{}
	for _, x := range list {
		m := x.(map[string]any)
		all = append(all, fmt.Sprintf("%v:%v", m["network-host"], m["port"]))
	}
	return all
}

// G12. A node that is told to stop lets its clients go one after another. Until it is a client's turn all is as it was for it; one that
// comes is told that the node is stopping, and the other nodes send nobody there.
func TestG12ClientsAreShedGradually(t *testing.T) {
	s := beginParallel(t)
	a, b, c := s.Cluster.Nodes[0], s.Cluster.Nodes[1], s.Cluster.Nodes[2]
	for _, n := range s.Cluster.Nodes {
		var want []string
		for _, other := range s.Cluster.Others(n) {
			want = append(want, other.AMQP)
		}
		s.Eventually(func() bool { return slices.Equal(alternatives(t, n), want) }, func() string { return fmt.Sprintf("node %s names %v, not %v", n.Name, alternatives(t, n), want) })
	}
	const size = 40
	clients := crowd(t, b, size)
	publishers := make(chan int, size)
	for _, conn := range clients {
		sender := publisher(t, conn, s.Name("orders"))
		go func() { publishers <- publishWhileItLasts(t, sender) }()
	}

	s.Step("SIGTERM")
	ends, began := leaving(t, clients), time.Now()
	b.SignalTerm()
	s.Eventually(func() bool { return b.Get(admin.PathReady, nil) != nil }, func() string { return "the node is ready though it stops" })
	if err := b.Get(admin.PathReady, nil); !strings.Contains(err.Error(), "stopping") {
		t.Errorf("it is not ready: %v", err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), actor.Timeout)
	defer cancel()
	late, err := goamqp.Dial(ctx, "amqp://"+b.AMQP, nil)
	if err == nil {
		defer late.Close()
		_, err = late.NewSession(ctx, nil)
	}
	if condition(err) != goamqp.ErrCondConnectionForced {
		t.Errorf("a client that comes late is told %v", err)
	}
	for n, want := range map[*proc.Node]string{a: c.AMQP, c: a.AMQP} {
		s.Eventually(func() bool { return slices.Equal(alternatives(t, n), []string{want}) }, func() string { return "node " + n.Name + " still sends clients to one that stops" })
	}

	at := ends()
	if err := b.WaitExit(actor.Timeout); err != nil {
		t.Errorf("it ended with %v", err)
	}
	s.Step("the first client was let go after %v, the last after %v; the process ended %v after that", at[0], at[size-1], time.Since(began)-at[size-1])
	if at[size-1]-at[0] < 3*time.Second {
		t.Errorf("they were let go within %v", at[size-1]-at[0])
	}
	if half := at[size/2]; half < time.Second {
		t.Errorf("half of them were let go within %v", half)
	}
	most := 0
	for range size {
		most = max(most, <-publishers)
	}
	if most < 20 {
		t.Errorf("no client has published more than %d messages while the node stopped", most)
	}
}

func publisher(t *testing.T, conn *goamqp.Conn, address string) *goamqp.Sender {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), actor.Timeout)
	defer cancel()
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	sender, err := session.NewSender(ctx, address, nil)
	if err != nil {
		t.Fatal(err)
	}
	return sender
}

// publishWhileItLasts counts what was accepted.
func publishWhileItLasts(t *testing.T, sender *goamqp.Sender) (accepted int) {
	ctx, cancel := context.WithTimeout(context.Background(), actor.Timeout)
	defer cancel()
	for {
		if err := sender.Send(ctx, goamqp.NewMessage([]byte("x")), nil); err != nil {
			if condition(err) != goamqp.ErrCondConnectionForced {
				t.Errorf("publish: %v", err)
			}
			return accepted
		}
		accepted++
		time.Sleep(20 * time.Millisecond)
	}
}

// A second SIGTERM is from somebody who can't wait; and a node without clients has nobody to wait for.
func TestDrainInAHurry(t *testing.T) {
	testenv.SoakOnly(t)
	s := beginParallel(t)
	b := s.Cluster.Nodes[1]
	s.Step("two signals")
	clients := crowd(t, b, 100)
	ends := leaving(t, clients)
	b.SignalTerm()
	s.Eventually(func() bool { return b.Get(admin.PathReady, nil) != nil }, func() string { return "the node is ready though it stops" })
	b.SignalTerm()
	hurried := time.Now()
	at := ends()
	if err := b.WaitExit(actor.Timeout); err != nil {
		t.Errorf("it ended with %v", err)
	}
	s.Step("the last client was let go after %v, and the process has ended %v after the second signal", at[len(at)-1], time.Since(hurried))
	if at[len(at)-1] > 4*time.Second {
		t.Errorf("clients were let go until %v after the first signal", at[len(at)-1])
	}

	s.Step("nobody there")
	b.Restart()
	s.Cluster.WaitReady(actor.Timeout)
	began := time.Now()
	if err := b.Terminate(); err != nil {
		t.Errorf("it ended with %v", err)
	}
	s.Step("the process has ended after %v", time.Since(began))
	if took := time.Since(began); took > 4*time.Second {
		t.Errorf("without clients it takes %v to stop", took)
	}
}
