package durable

import (
	"flag"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

var backlogMiB = flag.Int("backlog", 128, "MiB that TestG07 publishes into backlogs")

// memoryMiB is configured on the nodes that all tests of this package share. They are processes of their own, built as they are
// shipped: the race detector of the test has no part in it.
var memoryMiB = flag.Int64("memory", 512, "MiB of memory that each node is configured to take")

// Much goes into backlogs with limits, of consumers that never take credit, or take it and read nothing, or settle
// nothing. A direct receiver never reads its socket. No node's memory grows with any of it.
func TestG07BoundedMemory(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	nodes := s.Cluster.Nodes
	orders, news := s.Name("orders"), s.Name("news")
	for i, l := range []admin.Limits{{MaxBytes: 32 << 20}, {MaxMessages: 2000}, {MaxBytes: 16 << 20, MaxInFlight: 10_000}, {MaxBytes: 1 << 30}} {
		sub := s.Subscribe(fmt.Sprint("sub", i), nodes[i%3], actor.Subscription{Name: s.Create(nodes[0], s.Name(fmt.Sprint("limited", i)), orders, l).Name, Address: orders})
		sub.Leave()
		sub.Record.MayMiss()
		switch i {
		case 0: // no credit, ever
			s.AttachManual(sub, nodes[1])
		case 1: // credit for all, nothing settled
			if err := s.AttachManual(sub, nodes[2]).IssueCredit(1_000_000); err != nil {
				t.Fatal(err)
			}
		case 2: // credit for all, and a socket that is not read
			deaf := dialRaw(t, nodes[0], s.Name("deaf"))
			deaf.named(sub.Name(), orders, 1_000_000)
			deaf.wantAttached()
			deaf.socket.deafen()
		}
	}
	deaf := dialRaw(t, nodes[0], s.Name("deaf"))
	deaf.named("", news, 1_000_000)
	deaf.wantAttached()
	deaf.socket.deafen()

	stop := make(chan struct{})
	watched := make(chan []memory)
	go func() { watched <- watchMemory(nodes, stop) }()
	const size = 20_000
	count := *backlogMiB << 20 / size
	press := s.Publish("press", nodes[0], news, actor.Load{Count: count / 10, Size: size, MayBeReleased: true})
	var shops []*actor.Publisher
	for i, n := range nodes {
		shops = append(shops, s.Publish(fmt.Sprint("shop", i), n, orders, actor.Load{Count: count / 3, Size: size}))
	}
	for _, p := range shops {
		for !p.Finished(actor.Timeout) { // as long as it takes, if it goes on
			p.More(1)
		}
	}
	deaf.socket.Close() // its node would do so after 30 s: until then nobody says what became of these messages
	press.Wait()
	close(stop)
	bound := *memoryMiB << 20
	for i, peak := range <-watched {
		s.Step("node %s had up to %d MiB resident, and %d MiB of heap in use", nodes[i].Name, peak.resident>>20, peak.heap>>20)
		switch {
		case peak.resident == 0 || peak.heap == 0:
			t.Errorf("node %s was not measured", nodes[i].Name)
		case max(peak.resident, peak.heap) > bound:
			t.Errorf("node %s had %d MiB resident and %d MiB of heap; it is configured to take %d", nodes[i].Name, peak.resident>>20, peak.heap>>20, bound>>20)
		}
	}
	s.End()
}

// memory is what a process has, in bytes.
type memory struct{ resident, heap int64 }

// watchMemory looks at the nodes' memory until it is stopped, and returns the peaks.
func watchMemory(nodes []*proc.Node, stop <-chan struct{}) []memory {
	peaks := make([]memory, len(nodes))
	for round := 0; ; round++ {
		for i, n := range nodes {
			peaks[i].resident = max(peaks[i].resident, n.RSS())
			if round%10 == 0 { // reading the metrics costs the node something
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

// deafConn is a socket that can stop reading.
type deafConn struct {
	net.Conn
	deaf chan struct{} // closed from when on nothing more is read
	done chan struct{}
	once sync.Once
}

func newDeafConn(c net.Conn) *deafConn {
	return &deafConn{Conn: c, deaf: make(chan struct{}), done: make(chan struct{})}
}

func (c *deafConn) deafen() { close(c.deaf) }

func (c *deafConn) isDeaf() bool {
	select {
	case <-c.deaf:
		return true
	default:
		return false
	}
}

// Read heeds no deadline once it is deaf: only Close ends it.
func (c *deafConn) Read(b []byte) (int, error) {
	if !c.isDeaf() {
		return c.Conn.Read(b)
	}
	<-c.done
	return 0, net.ErrClosed
}

func (c *deafConn) Close() error {
	c.once.Do(func() { close(c.done) })
	return c.Conn.Close()
}
