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

// Somebody has copied a node, and forgotten to give the copy a name of its own. The first one is heard as before, and the other is told what is wrong.
func TestTwoNodesOfOneName(t *testing.T) {
	mostlyWaits(t)
	routers := build(t, plain, plain)
	a, b := routers[0], routers[1]
	a.peers.Testing().SetDuplicateTimeout(10 * time.Millisecond)
	run(t, routers)
	var log logged
	startTwin(t, b, &log, a)
	eventually(t, "the other one is told", func() bool {
		return strings.Contains(log.text(), `another node \"b\" is connected: names must be unique`)
	})
	r := receiver(t, a, "news", 1)
	reaches(t, b, "news", 1)
	if err := sender(t, b, "news", nil).Send(background(t), goamqp.NewMessage([]byte("b is here")), &goamqp.SendOptions{Settled: true}); err != nil {
		t.Fatal(err)
	}
	receive(t, r)
}

// What is for a node far away does not go to one nearby that has its name.
func TestATwinNearbyGetsNothing(t *testing.T) {
	routers, _ := network(t, 3, line(3), plain)
	a, c := routers[0], routers[2]
	eventually(t, "c is heard", func() bool { return a.Connected()["c"] })
	startTwin(t, c, new(logged), a)
	eventually(t, "the other one is a neighbour", func() bool { return a.peers.Testing().HasTunnel("c") })
	accepted, err := a.peers.Testing().DialTunnel(background(t), "c")
	if err != nil {
		t.Fatal(err)
	}
	if accepted {
		t.Error("it is taken for the one that is far away")
	}
}

// startTwin runs another node with a node's name, which connects to a third, until the test ends.
func startTwin(t *testing.T, of *Router, log *logged, to *Router) {
	t.Helper()
	twin, err := New(Config{Node: of.cfg.Node, Cluster: "test", Clients: listen(t), Connectors: []Connector{{to.cfg.Nodes.Addr().String(), 1}}, Logger: slog.New(slog.NewTextHandler(log, nil))})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	t.Cleanup(func() { cancel(); running.Wait() })
	running.Go(func() {
		if err := twin.Run(ctx); err != nil {
			t.Error(err)
		}
	})
}
