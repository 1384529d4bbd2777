package node

import (
	"context"
	"net"
	"slices"
	"sync"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// stallingConn is a connection that stops writing after some bytes, like a client that hangs in the middle of a message.
type stallingConn struct {
	net.Conn
	remaining int
	resumed   <-chan struct{}
}

func (c *stallingConn) Write(p []byte) (int, error) {
	if c.remaining -= len(p); c.remaining < 0 {
		<-c.resumed
		return 0, net.ErrClosed
	}
	return c.Conn.Write(p)
}

func TestG18StatusWarnsWhileMessagesFillTheMemory(t *testing.T) {
	testenv.Slow(t)
	n := start(t, "--memory", "192MiB")
	isMemoryLow := func() bool {
		view, err := n.client().ClusterDetails(t.Context())
		return err == nil && slices.ContainsFunc(view.Conditions, func(c admin.Condition) bool { return c.Kind == admin.MemoryLow })
	}
	if isMemoryLow() {
		t.Fatal("an idle node is short of memory")
	}

	ctx, hangUp := context.WithCancel(t.Context())
	var publishers sync.WaitGroup
	defer publishers.Wait()
	defer hangUp()
	message := goamqp.NewMessage(make([]byte, 950_000))
	for range 60 {
		publishers.Go(func() {
			socket, err := net.Dial("tcp", n.clientListener.Addr().String())
			if err != nil {
				t.Error(err)
				return
			}
			defer socket.Close()
			// Once the memory is full, the node no longer serves the remaining publishers, so their errors do not matter.
			conn, err := goamqp.NewConn(ctx, &stallingConn{socket, 900_000, ctx.Done()}, nil)
			if err != nil {
				return
			}
			defer conn.Close()
			if session, err := conn.NewSession(ctx, nil); err == nil {
				if sender, err := session.NewSender(ctx, "uploads", nil); err == nil {
					_ = sender.Send(ctx, message, nil)
				}
			}
			<-ctx.Done()
		})
	}
	waitFor(t, "the status warns of low memory", isMemoryLow)
	hangUp()
	waitFor(t, "the warning ends", func() bool { return !isMemoryLow() })
}
