package peering_test

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// If a second node uses an existing name, the first keeps working and the second logs the cause.
func TestDuplicateNodeLogsTheConflictAndTheFirstKeepsWorking(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Build(t, Plain, Plain)
		a, b := routers[0], routers[1]
		a.Peers.Testing().SetDuplicateTimeout(10 * time.Millisecond)
		Run(t, routers)
		var log LogBuffer
		startDuplicate(t, b, &log, a)
		Eventually(t, "the duplicate logs the error", func() bool {
			return strings.Contains(log.Text(), `another node named \"b\" is already connected: names must be unique`)
		})
		r := Receiver(t, a, "news", 1)
		Reaches(t, b, "news", 1)
		if err := Sender(t, b, "news", nil).Send(Background(t), goamqp.NewMessage([]byte("b is here")),
			&goamqp.SendOptions{Settled: true}); err != nil {
			t.Fatal(err)
		}
		Receive(t, r)
	})
}

// Traffic for a distant node does not go to a neighbor that has the same name.
func TestDuplicateNeighborGetsNoTraffic(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, _ := Network(t, 3, line(3), Plain)
		a, c := routers[0], routers[2]
		Eventually(t, "c is reachable", func() bool { return a.Connected()["c"] })
		startDuplicate(t, c, new(LogBuffer), a)
		Eventually(t, "the duplicate is a neighbor", func() bool { return a.Peers.Testing().HasTunnel("c") })
		accepted, err := a.Peers.Testing().DialTunnel(Background(t), "c")
		if err != nil {
			t.Fatal(err)
		}
		if accepted {
			t.Error("the duplicate accepted a tunnel meant for the distant node")
		}
	})
}

// startDuplicate runs a second node with the name of the router of, connected to the router to, until the test ends.
func startDuplicate(t *testing.T, of *Router, log *LogBuffer, to *Router) {
	t.Helper()
	time.Sleep(time.Millisecond) // routers of one name differ by the time at which they started
	duplicate, err := NewRouter(router.Config{Node: of.Config.Node, Cluster: "test", Clients: Listen(t), DialNode: DialPeer,
		Connectors: []router.Connector{{Address: to.Config.Nodes.Addr().String(), Cost: 1}}, Logger: slog.New(slog.NewTextHandler(log, nil))})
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
