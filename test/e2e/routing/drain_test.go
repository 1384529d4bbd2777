//go:build e2e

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

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// dialMany opens size connections to a node.
func dialMany(t *testing.T, n *cluster.Node, size int) []*goamqp.Conn {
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

// watchCloses returns a function that waits for all connections to close, and returns the delays in order. Each must be
// closed with amqp:connection:forced.
func watchCloses(t *testing.T, clients []*goamqp.Conn) func() []time.Duration {
	start := time.Now()
	var mu sync.Mutex
	var ends []time.Duration
	var wg sync.WaitGroup
	for _, c := range clients {
		wg.Go(func() {
			<-c.Done()
			mu.Lock()
			defer mu.Unlock()
			ends = append(ends, time.Since(start))
			if condition(c.Err()) != goamqp.ErrCondConnectionForced {
				t.Errorf("a connection was closed with %v", c.Err())
			}
		})
	}
	return func() []time.Duration {
		wg.Wait()
		return ends
	}
}

// condition returns the error condition with which the node closed a connection.
func condition(err error) goamqp.ErrCond {
	var e *goamqp.ConnError
	if errors.As(err, &e) && e.RemoteErr != nil {
		return e.RemoteErr.Condition
	}
	return ""
}

// failoverList returns the failover-server-list that a node sends to clients.
func failoverList(t *testing.T, n *cluster.Node) []string {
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

// A stopping node closes its connections gradually, and serves each until then. It refuses new clients, and the other
// nodes stop advertising it.
func TestG12ClientsAreShedGradually(t *testing.T) {
	s := beginParallel(t)
	a, b, c := s.Cluster.Nodes[0], s.Cluster.Nodes[1], s.Cluster.Nodes[2]
	for _, n := range s.Cluster.Nodes {
		var want []string
		for _, other := range s.Cluster.Others(n) {
			want = append(want, other.AMQP)
		}
		s.Eventually(func() bool { return slices.Equal(failoverList(t, n), want) }, func() string { return fmt.Sprintf("node %s advertises %v, want %v", n.Name, failoverList(t, n), want) })
	}
	const size = 40
	clients := dialMany(t, b, size)
	publishers := make(chan int, size)
	for _, conn := range clients {
		sender := publisher(t, conn, s.Name("orders"))
		go func() { publishers <- publishUntilClosed(t, sender) }()
	}

	s.Step("SIGTERM")
	ends, start := watchCloses(t, clients), time.Now()
	b.SignalTerm()
	s.Eventually(func() bool { return b.Get(admin.PathReady, nil) != nil }, func() string { return "the stopping node is still ready" })
	if err := b.Get(admin.PathReady, nil); !strings.Contains(err.Error(), "stopping") {
		t.Errorf("readiness error: %v", err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), actor.Timeout)
	defer cancel()
	late, err := goamqp.Dial(ctx, "amqp://"+b.AMQP, nil)
	if err == nil {
		defer late.Close()
		_, err = late.NewSession(ctx, nil)
	}
	if condition(err) != goamqp.ErrCondConnectionForced {
		t.Errorf("a new client got %v", err)
	}
	for n, want := range map[*cluster.Node]string{a: c.AMQP, c: a.AMQP} {
		s.Eventually(func() bool { return slices.Equal(failoverList(t, n), []string{want}) }, func() string { return "node " + n.Name + " still advertises the stopping node" })
	}

	at := ends()
	if err := b.WaitExit(actor.Timeout); err != nil {
		t.Errorf("the node exited with %v", err)
	}
	s.Step("the first connection closed after %v and the last after %v; the process exited %v later", at[0], at[size-1], time.Since(start)-at[size-1])
	if at[size-1]-at[0] < 3*time.Second {
		t.Errorf("all connections closed within %v", at[size-1]-at[0])
	}
	if half := at[size/2]; half < time.Second {
		t.Errorf("half of the connections closed within %v", half)
	}
	peak := 0
	for range size {
		peak = max(peak, <-publishers)
	}
	if peak < 20 {
		t.Errorf("no client has published more than %d messages while the node stopped", peak)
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

// publishUntilClosed publishes until the connection closes, and returns the number of accepted messages.
func publishUntilClosed(t *testing.T, sender *goamqp.Sender) (accepted int) {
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

// A second SIGTERM ends the drain early, and a node without clients stops at once.
func TestSecondSignalEndsDrain(t *testing.T) {
	testenv.SoakOnly(t)
	s := beginParallel(t)
	b := s.Cluster.Nodes[1]
	s.Step("two signals")
	clients := dialMany(t, b, 100)
	ends := watchCloses(t, clients)
	b.SignalTerm()
	s.Eventually(func() bool { return b.Get(admin.PathReady, nil) != nil }, func() string { return "the stopping node is still ready" })
	b.SignalTerm()
	hurried := time.Now()
	at := ends()
	if err := b.WaitExit(actor.Timeout); err != nil {
		t.Errorf("the node exited with %v", err)
	}
	s.Step("the last connection closed after %v, and the process exited %v after the second signal", at[len(at)-1], time.Since(hurried))
	if at[len(at)-1] > 4*time.Second {
		t.Errorf("the last connection closed %v after the first signal", at[len(at)-1])
	}

	s.Step("no clients")
	b.Restart()
	s.Cluster.WaitReady(actor.Timeout)
	start := time.Now()
	if err := b.Terminate(); err != nil {
		t.Errorf("the node exited with %v", err)
	}
	s.Step("the process exited after %v", time.Since(start))
	if took := time.Since(start); took > 4*time.Second {
		t.Errorf("stopping without clients took %v", took)
	}
}
