package router

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
)

// If a second node uses an existing name, the first keeps working and the second logs the cause.
func TestDuplicateNodeLogsTheConflictAndTheFirstKeepsWorking(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := build(t, plain, plain)
		a, b := routers[0], routers[1]
		a.peers.Testing().SetDuplicateTimeout(10 * time.Millisecond)
		run(t, routers)
		var log logBuffer
		startDuplicate(t, b, &log, a)
		eventually(t, "the duplicate logs the error", func() bool {
			return strings.Contains(log.text(), `another node named \"b\" is already connected: names must be unique`)
		})
		r := receiver(t, a, "news", 1)
		reaches(t, b, "news", 1)
		if err := sender(t, b, "news", nil).Send(background(t), goamqp.NewMessage([]byte("b is here")),
			&goamqp.SendOptions{Settled: true}); err != nil {
			t.Fatal(err)
		}
		receive(t, r)
	})
}

// Traffic for a distant node does not go to a neighbor that has the same name.
func TestDuplicateNeighborGetsNoTraffic(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, _ := network(t, 3, line(3), plain)
		a, c := routers[0], routers[2]
		eventually(t, "c is reachable", func() bool { return a.Connected()["c"] })
		startDuplicate(t, c, new(logBuffer), a)
		eventually(t, "the duplicate is a neighbor", func() bool { return a.peers.Testing().HasTunnel("c") })
		accepted, err := a.peers.Testing().DialTunnel(background(t), "c")
		if err != nil {
			t.Fatal(err)
		}
		if accepted {
			t.Error("the duplicate accepted a tunnel meant for the distant node")
		}
	})
}

// startDuplicate runs a second node with the name of the router of, connected to the router to, until the test ends.
func startDuplicate(t *testing.T, of *Router, log *logBuffer, to *Router) {
	t.Helper()
	time.Sleep(time.Millisecond) // routers of one name differ by the time at which they started
	duplicate, err := New(Config{Node: of.cfg.Node, Cluster: "test", Clients: listen(t), DialNode: dialPeer,
		Connectors: []Connector{{Address: to.cfg.Nodes.Addr().String(), Cost: 1}}, Logger: slog.New(slog.NewTextHandler(log, nil))})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	t.Cleanup(func() { cancel(); running.Wait() })
	running.Go(func() {
		if err := duplicate.Run(ctx); err != nil {
			t.Error(err)
		}
	})
}
