package peering_test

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

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/peering"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// If the old connection breaks during a handover, waypoint messages still use the new one.
func TestNewConnectionIsUsedIfTheOldOneBreaksDuringHandover(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Build(t, Plain, Plain)
		heard := make(chan string, 1)
		routers[0].Network().Receive(func(string, []byte) {})
		routers[1].Network().Receive(func(_ string, body []byte) { heard <- string(body) })
		Run(t, routers)
		old := PeerOf(routers[0], "b").Out
		old.TestingAbort()
		var next *peering.TestingConn
		Eventually(t, "a new connection is in use", func() bool { next = PeerOf(routers[0], "b").Out; return next != nil && next != old })
		old.TestingHandOver(next)
		if !routers[0].Network().Send("b", 1, []byte("hello")) {
			t.Fatal("Send found no path")
		}
		Eventually(t, "the message arrives", func() bool { return len(heard) > 0 })
	})
}

// Copies that wait during a handover do not expire, however long the old connection takes to drain.
func TestCopiesDoNotExpireDuringHandover(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain)
		a, b := routers[0], routers[1]
		r := Receiver(t, b, "news", 10)
		Reaches(t, a, "news", 1)
		link := PeerOf(a, "b").Direct
		link.Pause(endpoint.PriorityNormal)
		if err := SendAsync(Sender(t, a, "news", nil), "hello", true); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "it waits", link.IsBusy)
		a.Forwarder.Tick(time.Now().Add(time.Hour))
		link.Resume()
		if m := Receive(t, r); Text(m) != "hello" {
			t.Errorf("got %s", Text(m))
		}
	})
}

// Every retired connection stays open for its unsettled messages. Handovers pause while there are four such connections.
func TestRetiredConnectionsDoNotAccumulate(t *testing.T) {
	testenv.Slow(t)
	Simulate(t, func(t *testing.T) {
		var x cable
		// With end-to-end settlement, a message has no outcome until its consumer settles it.
		routers := Start(t, func(c *router.Config) { x.from(c); EndToEnd(c) }, EndToEnd, EndToEnd)
		a, b := routers[0], routers[1]
		r := TemporaryReceiver(t, Session(t, b))
		s := Sender(t, a, r.Address(), nil)
		var done []*peering.TestingConn
		var held []*goamqp.Message
		for range 4 {
			done = append(done, x.reroute(t, routers, true))
			if _, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("hello")), nil); err != nil {
				t.Fatal(err)
			}
			held = append(held, Receive(t, r))
			x.reroute(t, routers, false)
		}
		detour := x.reroute(t, routers, true)
		x.set(false)
		time.Sleep(10 * time.Second)
		if PeerOf(a, "b").Out != detour {
			t.Error("a fifth connection was retired")
		}
		for i, out := range done {
			if out.TestingClosed() || !out.TestingBusy() {
				t.Errorf("retired connection %d closed with unsettled messages", i)
			}
		}

		if err := r.AcceptMessage(Background(t), held[0]); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the first retired connection is closed", done[0].TestingClosed)
		x.reroute(t, routers, false)
	})
}

// When a tunnel to a peer breaks, a new tunnel opens without waiting for a hanging dial to the peer's own address.
func TestHangingDialDoesNotDelayTunnel(t *testing.T) {
	testenv.Slow(t)
	for name, dead := range map[string]func(context.Context) (net.Conn, error){
		"dial hangs": func(ctx context.Context) (net.Conn, error) { <-ctx.Done(); return nil, ctx.Err() },
		"silence": func(context.Context) (net.Conn, error) {
			near, far := net.Pipe()
			go func() { _, _ = io.Copy(io.Discard, far) }()
			return near, nil
		},
	} {
		SimulateSubtest(t, name, func(t *testing.T) {
			var cut, dying atomic.Bool
			patient := func(c *router.Config) { c.PeerIdleTimeout = 10 * Timeout }
			routers := Start(t, func(c *router.Config) {
				patient(c)
				c.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
					switch {
					case p.Name == "b" && dying.CompareAndSwap(true, false):
						return dead(ctx)
					case p.Name == "b" && cut.Load():
						return nil, errors.New("network is down")
					}
					return DialPeer(ctx, p)
				}
			}, patient, patient)
			cut.Store(true)
			PeerOf(routers[0], "b").Out.TestingAbort()
			var tunnel *peering.TestingConn
			Eventually(t, "b is reached through c",
				func() bool { tunnel = PeerOf(routers[0], "b").Out; return tunnel != nil && tunnel.TestingCost() == 0 })
			dying.Store(true)
			Eventually(t, "b's address is dialed", func() bool { return !dying.Load() })
			tunnel.TestingAbort()
			Eventually(t, "b is reached again", func() bool { out := PeerOf(routers[0], "b").Out; return out != nil && out != tunnel })
		})
	}
}

// The packets of each group stay in order, and none is lost, when a direct connection takes over from a tunneled one.
func TestHandoverKeepsPacketsOfEachGroupInOrder(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		var x cable
		routers := Build(t, x.from, Plain, Plain)
		groups := []uint32{0, 1, 2, wire.NoGroup}
		var received [4]atomic.Uint32
		routers[1].Network().Receive(func(_ string, packet []byte) {
			if got, want := binary.BigEndian.Uint32(packet[1:]), received[packet[0]].Add(1); got != want {
				t.Errorf("group %d: got packet %d, want %d", groups[packet[0]], got, want)
			}
		})
		Run(t, routers)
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
		Eventually(t, "the direct connection has taken over", func() bool {
			sendRound()
			return PeerOf(routers[0], "b").Out != tunneled
		})
		sendRound()
		for i := range groups {
			Eventually(t, "all packets have arrived", func() bool { return received[i].Load() == sent })
		}
	})
}
