//go:build external

package interop

import (
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
)

// tap is a TCP proxy that counts empty frames, which serve as heartbeats (section 2.4.5).
type tap struct {
	listener   net.Listener
	target     string
	fromClient atomic.Int64
	fromNode   atomic.Int64
	wg         sync.WaitGroup
}

func newTap(t *testing.T, n *cluster.Node) *tap {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	w := &tap{listener: l, target: n.AMQP}
	w.wg.Go(w.accept)
	t.Cleanup(func() {
		l.Close()
		w.wg.Wait()
	})
	return w
}

func (w *tap) accept() {
	for {
		client, err := w.listener.Accept()
		if err != nil {
			return
		}
		node, err := net.Dial("tcp", w.target)
		if err != nil {
			client.Close()
			continue
		}
		w.wg.Go(func() { copyFrames(node, client, &w.fromClient) })
		w.wg.Go(func() { copyFrames(client, node, &w.fromNode) })
	}
}

// copyFrames copies protocol headers and frames until either connection closes, and counts the empty frames.
func copyFrames(to, from net.Conn, empty *atomic.Int64) {
	defer to.Close()
	defer from.Close()
	head := make([]byte, 8)
	for {
		if _, err := io.ReadFull(from, head); err != nil {
			return
		}
		if _, err := to.Write(head); err != nil {
			return
		}
		if string(head[:4]) == "AMQP" {
			continue
		}
		size := int64(binary.BigEndian.Uint32(head))
		if size == 8 && head[5] == 0 {
			empty.Add(1)
		}
		if _, err := io.CopyN(to, from, size-8); err != nil {
			return
		}
	}
}

// idleClient is a peer with an idle connection through a tap.
type idleClient struct {
	*peer
	*tap
	heartbeat string // the connect argument that requests heartbeats, or ""
}

// TestHeartbeatsKeepIdleConnectionsOpen checks that an idle connection outlives the idle timeouts of both sides. Each library must send
// heartbeats by default, and the node must send them when the client asks.
func TestHeartbeatsKeepIdleConnectionsOpen(t *testing.T) {
	a, _, _ := sharedNodes(t)
	var idle []idleClient // all clients wait concurrently
	for _, l := range installedLibraries(t) {
		for _, heartbeat := range []string{"", "heartbeat=2"} {
			w := newTap(t, a) // created first so that it is cleaned up after its client
			i := idleClient{l.start(t, unique("idle")), w, heartbeat}
			args := []string{"conn=1", "url=amqp://" + i.listener.Addr().String()}
			if heartbeat != "" {
				args = append(args, heartbeat)
			}
			i.do("connect", args...)
			i.awaitConnected("1")
			address := unique("idle.topic")
			i.sender("1", "to", address)
			i.receiver("1", "sub", address)
			i.publish("to", 1, 1)
			i.wantDirect("sub", 1, 1)
			idle = append(idle, i)
		}
	}
	start := time.Now()
	for _, i := range idle {
		cluster.Eventually(t, timeout, func() bool {
			enough := i.fromClient.Load() >= 2 && (i.heartbeat == "" || i.fromNode.Load() >= 2)
			return enough && time.Since(start) > idleTimeout+idleTimeout/4
		}, func() string {
			return fmt.Sprintf("%s %s: %d heartbeats from the client, %d from the node", i.name,
				i.heartbeat, i.fromClient.Load(), i.fromNode.Load())
		})
	}
	for _, i := range idle {
		i.publish("to", 2, 2)
		i.wantDirect("sub", 2, 2)
		i.disconnect("1")
		i.finish()
	}
}
