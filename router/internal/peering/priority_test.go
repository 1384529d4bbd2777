package peering_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/endpoint"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// valve blocks the outgoing traffic of a connection while it is closed, without buffering it.
type valve struct{ closed atomic.Bool }

func (v *valve) wrap(nc net.Conn) net.Conn {
	near, far := net.Pipe()
	go func() {
		defer near.Close()
		_, _ = io.Copy(far, nc)
	}()
	go func() {
		defer nc.Close()
		for b := make([]byte, 64<<10); ; {
			n, err := far.Read(b)
			for v.closed.Load() {
				time.Sleep(time.Millisecond)
			}
			if err != nil {
				return
			}
			if _, err := nc.Write(b[:n]); err != nil {
				return
			}
		}
	}()
	return near
}

// High and normal priorities overtake low-priority bulk that is queued for a peer connection. Each priority stays in
// order.
func TestHighPriorityOvertakes(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		var gate valve
		routers := Start(t, func(c *router.Config) {
			c.PeerIdleTimeout = time.Minute
			c.Store = &FakeStore{Priorities: map[string]uint8{"alarms": 9}}
			c.LinkCredit = 10_000
			c.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
				nc, err := DialPeer(ctx, p)
				if err != nil {
					return nil, err
				}
				return gate.wrap(nc), nil
			}
		}, func(c *router.Config) { c.PeerIdleTimeout = time.Minute })
		r, alarms := Receiver(t, routers[1], "news", 10_000), Receiver(t, routers[1], "alarms", 10)
		Reaches(t, routers[0], "news", 1)
		Reaches(t, routers[0], "alarms", 1)
		s := Sender(t, routers[0], "news", nil)
		const bulk, few = 1000, 20
		publish := func(priority uint8, size, count int) {
			for i := range count {
				m := goamqp.NewMessage(append(fmt.Appendf(nil, "%d %d ", priority, i), make([]byte, size)...))
				m.Header = &goamqp.MessageHeader{Priority: priority}
				if err := s.Send(Background(t), m, &goamqp.SendOptions{Settled: true}); err != nil {
					t.Fatal(err)
				}
			}
		}
		gate.closed.Store(true)
		defer gate.closed.Store(false)
		publish(1, 10_000, bulk)
		publish(4, 10, few)
		publish(9, 10, few)
		// The address's policy sets the priority, whatever the message's header says.
		if err := SendAsync(Sender(t, routers[0], "alarms", nil), "fire", true); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "all messages are queued, the alarm with high priority", func() bool {
			normal := queuedTo(routers[0], "b", endpoint.PriorityNormal)
			urgent := queuedTo(routers[0], "b", endpoint.PriorityHigh)
			return normal == few && urgent == few+1
		})
		gate.closed.Store(false)
		Receive(t, alarms)
		next, last := map[int]int{}, map[int]int{}
		for n := range bulk + 2*few {
			var priority, i int
			if _, err := fmt.Sscan(Text(Receive(t, r)), &priority, &i); err != nil {
				t.Fatal(err)
			}
			if i != next[priority] {
				t.Fatalf("priority %d: got message %d, want %d", priority, i, next[priority])
			}
			next[priority], last[priority] = i+1, n
		}
		if last[9] > bulk/2 || last[4] > bulk/2 {
			t.Errorf("the last high-priority message arrived at position %d, and the last normal one at %d", last[9], last[4])
		}
	})
}

// Priorities also apply to the queues of a transit router.
func TestHighPriorityOvertakesInTransit(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		var gate valve
		routers, _ := Network(t, 3, [][2]int{{0, 1}, {1, 2}}, func(c *router.Config) {
			c.PeerIdleTimeout, c.LinkCredit = time.Minute, 10_000
			if dial := c.DialNode; c.Node == "b" {
				c.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
					nc, err := dial(ctx, p)
					if err != nil {
						return nil, err
					}
					return gate.wrap(nc), nil
				}
			}
		})
		r := Receiver(t, routers[2], "news", 10_000)
		Reaches(t, routers[0], "news", 1)
		s := Sender(t, routers[0], "news", nil)
		const bulk, few = 1000, 20
		publish := func(priority uint8, size, count int) {
			for range count {
				m := goamqp.NewMessage(append(fmt.Appendf(nil, "%d ", priority), make([]byte, size)...))
				m.Header = &goamqp.MessageHeader{Priority: priority}
				if err := s.Send(Background(t), m, &goamqp.SendOptions{Settled: true}); err != nil {
					t.Fatal(err)
				}
			}
		}
		gate.closed.Store(true)
		defer gate.closed.Store(false)
		publish(1, 10_000, bulk)
		publish(9, 10, few)
		Eventually(t, "the high-priority messages are queued at the transit router", func() bool {
			urgent := queuedTo(routers[1], "c", endpoint.PriorityHigh)
			return urgent == few
		})
		gate.closed.Store(false)
		last := 0
		for n := range bulk + few {
			if Text(Receive(t, r))[0] == '9' {
				last = n
			}
		}
		if last > bulk/2 {
			t.Errorf("the last high-priority message arrived at position %d", last)
		}
	})
}
