//go:build e2e

package durable

import (
	"flag"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

var backlogMiB = flag.Int("backlog", 128, "MiB that TestG07 publishes into backlogs")

// memoryMiB is the memory limit of the shared cluster's nodes. They are built without the race detector.
var memoryMiB = flag.Int64("memory", 512, "memory limit of each node, in MiB")

// A large volume goes to subscribers that give no credit, do not read or never settle, and to a direct receiver that
// does not read. Every node stays within its memory limit.
func TestG07MemoryStaysBoundedWithStalledSubscribers(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	nodes := s.Cluster.Nodes
	orders, news := s.Name("orders"), s.Name("news")
	for i, l := range []model.Limits{{MaxBytes: 32 << 20}, {MaxMessages: 2000}, {MaxBytes: 16 << 20, MaxInFlight: 10_000}, {MaxBytes: 1 << 30}} {
		sub := s.Subscribe(fmt.Sprint("sub", i), nodes[i%3], actor.Subscription{Name: s.Create(nodes[0], s.Name(fmt.Sprint("limited", i)), orders, l).Name, Address: orders})
		sub.Leave()
		sub.Record.MayMiss()
		switch i {
		case 0: // no credit
			s.AttachManual(sub, nodes[1])
		case 1: // unlimited credit, no settlement
			if err := s.AttachManual(sub, nodes[2]).IssueCredit(1_000_000); err != nil {
				t.Fatal(err)
			}
		case 2: // unlimited credit, and an unread socket
			stalled := dialRaw(t, nodes[0], s.Name("deaf"))
			stalled.named(sub.Name(), orders, 1_000_000).wantAttached()
			stalled.socket.stall()
		}
	}
	stalled := dialRaw(t, nodes[0], s.Name("deaf"))
	stalled.named("", news, 1_000_000).wantAttached()
	stalled.socket.stall()

	stop := make(chan struct{})
	watched := make(chan []memory)
	go func() { watched <- watchMemory(nodes, stop) }()
	const size = 20_000
	count := *backlogMiB << 20 / size
	press := s.Publish("press", nodes[0], news, actor.Load{Topic: true, Count: count / 10, Size: size, MayBeReleased: true})
	var shops []*actor.Publisher
	for i, n := range nodes {
		shops = append(shops, s.Publish(fmt.Sprint("shop", i), n, orders, actor.Load{Count: count / 3, Size: size}))
	}
	for _, p := range shops {
		for !p.Finished(actor.Timeout) { // wait as long as there is progress
			p.More(1)
		}
	}
	stalled.socket.Close() // otherwise the outcomes wait for the node's 30 s timeout
	press.Wait()
	close(stop)
	bound := *memoryMiB << 20
	for i, peak := range <-watched {
		s.Step("node %s had up to %d MiB resident, and %d MiB of heap in use", nodes[i].Name, peak.resident>>20, peak.heap>>20)
		switch {
		case peak.resident == 0 || peak.heap == 0:
			t.Errorf("node %s was not measured", nodes[i].Name)
		case max(peak.resident, peak.heap) > bound:
			t.Errorf("node %s had %d MiB resident and %d MiB of heap, above its limit of %d", nodes[i].Name, peak.resident>>20, peak.heap>>20, bound>>20)
		}
	}
	s.End()
}

// memory is a process's memory use in bytes.
type memory struct{ resident, heap int64 }

// watchMemory samples the nodes' memory until stop is closed, and returns the peaks.
func watchMemory(nodes []*cluster.Node, stop <-chan struct{}) []memory {
	peaks := make([]memory, len(nodes))
	for round := 0; ; round++ {
		for i, n := range nodes {
			peaks[i].resident = max(peaks[i].resident, n.RSS())
			if round%10 == 0 { // scraping is expensive for the node
				peaks[i].heap = max(peaks[i].heap, n.Heap())
			}
		}
		select {
		case <-stop:
			return peaks
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// stallConn is a connection that can stop reading.
type stallConn struct {
	net.Conn
	stalled chan struct{} // closed to stop reading
	done    chan struct{}
	once    sync.Once
}

func newStallConn(c net.Conn) *stallConn {
	return &stallConn{Conn: c, stalled: make(chan struct{}), done: make(chan struct{})}
}

func (c *stallConn) stall() { close(c.stalled) }

func (c *stallConn) isStalled() bool {
	select {
	case <-c.stalled:
		return true
	default:
		return false
	}
}

// Read blocks until Close once the connection is stalled, ignoring deadlines.
func (c *stallConn) Read(b []byte) (int, error) {
	if !c.isStalled() {
		return c.Conn.Read(b)
	}
	<-c.done
	return 0, net.ErrClosed
}

func (c *stallConn) Close() error {
	c.once.Do(func() { close(c.done) })
	return c.Conn.Close()
}
