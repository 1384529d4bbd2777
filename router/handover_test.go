package router

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/peering"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// If the old connection breaks during a handover, waypoint messages still use the new one.
func TestNewConnectionIsUsedIfTheOldOneBreaksDuringHandover(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := build(t, plain, plain)
		heard := make(chan string, 1)
		routers[0].Network().Receive(func(string, []byte) {})
		routers[1].Network().Receive(func(_ string, body []byte) { heard <- string(body) })
		run(t, routers)
		old := peerOf(routers[0], "b").Out
		old.TestingAbort()
		var next *peering.TestingConn
		eventually(t, "a new connection is in use", func() bool { next = peerOf(routers[0], "b").Out; return next != nil && next != old })
		old.TestingHandOver(next)
		if !routers[0].Network().Send("b", 1, []byte("hello")) {
			t.Fatal("Send found no path")
		}
		eventually(t, "the message arrives", func() bool { return len(heard) > 0 })
	})
}

// Copies that wait during a handover do not expire, however long the old connection takes to drain.
func TestCopiesDoNotExpireDuringHandover(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := start(t, plain, plain)
		a, b := routers[0], routers[1]
		r := receiver(t, b, "news", 10)
		reaches(t, a, "news", 1)
		link := peerOf(a, "b").Direct
		link.Pause(endpoint.PriorityNormal)
		if err := sendAsync(sender(t, a, "news", nil), "hello", true); err != nil {
			t.Fatal(err)
		}
		eventually(t, "it waits", link.IsBusy)
		a.fwd.Tick(time.Now().Add(time.Hour))
		link.Resume()
		if m := receive(t, r); text(m) != "hello" {
			t.Errorf("got %s", text(m))
		}
	})
}

// Repeated handovers keep only the most recently retired connection open for its unsettled messages.
func TestRetiredConnectionsDoNotAccumulate(t *testing.T) {
	simulate(t, func(t *testing.T) {
		var x cable
		// With end-to-end settlement, a message has no outcome until its consumer settles it.
		routers := start(t, func(c *Config) { x.from(c); endToEnd(c) }, endToEnd, endToEnd)
		a, b := routers[0], routers[1]
		r := temporaryReceiver(t, session(t, b))
		s := sender(t, a, r.Address(), nil)
		var done []*peering.TestingConn
		for range 2 {
			done = append(done, x.reroute(t, routers, true))
			if _, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte("hello")), nil); err != nil {
				t.Fatal(err)
			}
			receive(t, r)
			x.reroute(t, routers, false)
		}
		eventually(t, "the first retired connection is closed", func() bool { return done[0].TestingClosed() })
		if done[1].TestingClosed() || !done[1].TestingBusy() {
			t.Error("the last retired connection closed with unsettled messages")
		}
	})
}

// When a tunnel to a peer breaks, a new tunnel opens without waiting for a hanging dial to the peer's own address.
func TestHangingDialDoesNotDelayTunnel(t *testing.T) {
	for name, dead := range map[string]func(context.Context) (net.Conn, error){
		"dial hangs": func(ctx context.Context) (net.Conn, error) { <-ctx.Done(); return nil, ctx.Err() },
		"silence": func(context.Context) (net.Conn, error) {
			near, far := net.Pipe()
			go func() { _, _ = io.Copy(io.Discard, far) }()
			return near, nil
		},
	} {
		simulateSubtest(t, name, func(t *testing.T) {
			var cut, dying atomic.Bool
			patient := func(c *Config) { c.PeerIdleTimeout = 10 * testTimeout }
			routers := start(t, func(c *Config) {
				patient(c)
				c.DialNode = func(ctx context.Context, p Peer) (net.Conn, error) {
					switch {
					case p.Name == "b" && dying.CompareAndSwap(true, false):
						return dead(ctx)
					case p.Name == "b" && cut.Load():
						return nil, errors.New("network is down")
					}
					return dialPeer(ctx, p)
				}
			}, patient, patient)
			cut.Store(true)
			peerOf(routers[0], "b").Out.TestingAbort()
			var tunnel *peering.TestingConn
			eventually(t, "b is reached through c",
				func() bool { tunnel = peerOf(routers[0], "b").Out; return tunnel != nil && tunnel.TestingCost() == 0 })
			dying.Store(true)
			eventually(t, "b's address is dialed", func() bool { return !dying.Load() })
			tunnel.TestingAbort()
			eventually(t, "b is reached again", func() bool { out := peerOf(routers[0], "b").Out; return out != nil && out != tunnel })
		})
	}
}

// The packets of each group stay in order, and none is lost, when a direct connection takes over from a tunneled one.
func TestHandoverKeepsPacketsOfEachGroupInOrder(t *testing.T) {
	simulate(t, func(t *testing.T) {
		var x cable
		routers := build(t, x.from, plain, plain)
		groups := []uint32{0, 1, 2, wire.NoGroup}
		var received [4]atomic.Uint32
		routers[1].Network().Receive(func(_ string, packet []byte) {
			if got, want := binary.BigEndian.Uint32(packet[1:]), received[packet[0]].Add(1); got != want {
				t.Errorf("group %d: got packet %d, want %d", groups[packet[0]], got, want)
			}
		})
		run(t, routers)
		tunneled := x.reroute(t, routers, true)
		sent, packet := uint32(0), make([]byte, 1<<10)
		sendRound := func() {
			sent++
			binary.BigEndian.PutUint32(packet[1:], sent)
			for i, group := range groups {
				if packet[0] = byte(i); !routers[0].Network().Send("b", group, packet) {
					t.Fatalf("group %d: Send found no path", group)
				}
			}
		}
		sendRound()
		x.set(false)
		eventually(t, "the direct connection has taken over", func() bool {
			sendRound()
			return peerOf(routers[0], "b").Out != tunneled
		})
		sendRound()
		for i := range groups {
			eventually(t, "all packets have arrived", func() bool { return received[i].Load() == sent })
		}
	})
}
