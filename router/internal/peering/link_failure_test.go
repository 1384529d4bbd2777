package peering_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"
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

// A cable stops a node from connecting to node b while it is cut.
type cable struct {
	cut  atomic.Bool
	last atomic.Pointer[net.Conn]
}

func (x *cable) from(c *router.Config) {
	c.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
		if p.Name == "b" && x.cut.Load() {
			return nil, errors.New("the cable is cut")
		}
		nc, err := DialPeer(ctx, p)
		if p.Name == "b" {
			x.last.Store(&nc)
		}
		return nc, err
	}
}

func (x *cable) set(cut bool) {
	if x.cut.Store(cut); cut {
		(*x.last.Load()).Close()
	}
}

// reroute cuts or restores the cable from a to b in a cluster of three. It returns a's connection to b once all routes
// have changed: the detour through c, or the direct connection.
func (x *cable) reroute(t *testing.T, routers []*Router, cut bool) (out *peering.TestingConn) {
	t.Helper()
	x.set(cut)
	a, want := routers[0], "b"
	if cut {
		want = "c"
	}
	Eventually(t, "the next hop from a to b is "+want, func() bool {
		next, _, _ := Topology(a).Next("b")
		out = RoutedConn(a, "b")
		return next == want && out != nil && (out.TestingCost() == 0) == cut && Converged(routers)
	})
	return out
}

// While a node cannot connect to a live peer that has a subscriber, it releases messages for that subscriber.
func TestUnreachableSubscriberReleasesMessages(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		var x cable
		routers := Start(t, x.from, Plain)
		a, b := routers[0], routers[1]
		atB, atA := Receiver(t, b, "news", 10), Receiver(t, a, "weather", 10)
		Reaches(t, a, "news", 1)
		Reaches(t, b, "weather", 1)
		x.set(true)
		Eventually(t, "b is unreachable", func() bool { return !a.Connected()["b"] && DestinationCount(a, "news") == 0 })
		later := time.Now()
		for range 3 {
			if nodes, _ := a.Receivers("news"); len(nodes) != 1 {
				t.Fatalf("Receivers() = %v, want b", nodes)
			}
			if state := Send(t, Sender(t, a, "news", nil), "hello"); !Is[*goamqp.StateReleased](state) {
				t.Errorf("unexpected outcome %T", state)
			}
			later = later.Add(time.Hour)
			a.Peers.Testing().TickRouting(later)
			b.Peers.Testing().TickRouting(later)
		}
		// The opposite direction still works.
		receipt, err := Sender(t, b, "weather", nil).SendWithReceipt(Background(t), goamqp.NewMessage([]byte("hello")), nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := atA.AcceptMessage(Background(t), Receive(t, atA)); err != nil {
			t.Fatal(err)
		}
		if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
			t.Errorf("got %T, %v, want accepted", state, err)
		}
		x.set(false)
		Reaches(t, a, "news", 1)
		if err := Sender(t, a, "news", nil).Send(Background(t), goamqp.NewMessage([]byte("hello again")),
			&goamqp.SendOptions{Settled: true}); err != nil {
			t.Fatal(err)
		}
		if m := Receive(t, atB); Text(m) != "hello again" {
			t.Errorf("got %s", Text(m))
		}
	})
}

// Two nodes that cannot connect reach each other through a third. Messages stay in order across both route changes.
func TestPeerIsReachedThroughThirdNode(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		var x cable
		routers := Start(t, x.from, Plain, Plain)
		a, b := routers[0], routers[1]
		r := Receiver(t, b, "news", 10_000)
		Reaches(t, a, "news", 1)
		s, done := Sender(t, a, "news", nil), make(chan int, 1)
		stop, end := context.WithCancel(t.Context())
		defer end()
		go func() {
			n := 0
			for ; stop.Err() == nil; time.Sleep(time.Millisecond) {
				if err := SendAsync(s, fmt.Sprint(n), n%2 == 0); err != nil {
					t.Error(err)
					break
				}
				n++
			}
			done <- n - 1
		}()
		for _, cut := range []bool{true, false} {
			x.reroute(t, routers, cut)
			Reaches(t, a, "news", 1)
			reply := TemporaryReceiver(t, Session(t, b))
			if err := SendAsync(Sender(t, a, reply.Address(), nil), "answer", true); err != nil {
				t.Fatal(err)
			}
			if m := Receive(t, reply); Text(m) != "answer" {
				t.Errorf("got %s", Text(m))
			}
		}
		end()
		for last, sent := -1, <-done; last < sent; {
			m := Receive(t, r)
			n, err := strconv.Atoi(Text(m))
			if err != nil || n <= last {
				t.Fatalf("got %q after %d", Text(m), last)
			}
			last = n
			if err := r.AcceptMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
		}
	})
}

// A working tunnel is not abandoned for a direct connection that never answers.
func TestTunnelSurvivesSilentDirectConnection(t *testing.T) {
	testenv.Slow(t)
	Simulate(t, func(t *testing.T) {
		const idleTimeout = time.Second
		var cut, mute atomic.Bool
		var silentDials atomic.Int64
		quick := func(c *router.Config) { c.PeerIdleTimeout = idleTimeout }
		routers := Start(t, func(c *router.Config) {
			quick(c)
			c.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
				switch {
				case p.Name == "b" && mute.Load():
					silentDials.Add(1)
					near, far := net.Pipe()
					go func() { _, _ = io.Copy(io.Discard, far) }()
					return near, nil
				case p.Name == "b" && cut.Load():
					return nil, errors.New("the cable is cut")
				}
				return DialPeer(ctx, p)
			}
		}, quick, quick)
		conn := func() *endpoint.Conn {
			if control := PeerOf(routers[0], "b").Control; control != nil {
				return control.Conn()
			}
			return nil
		}
		cut.Store(true)
		before := conn()
		before.Abort()
		Eventually(t,
			"a tunnel is in use", func() bool { now := conn(); return now != nil && now != before && PeerOf(routers[0], "b").Out != nil })
		tunnel := conn()
		mute.Store(true)
		Eventually(t, "the silent address is dialed twice", func() bool { return silentDials.Load() >= 2 })
		if conn() != tunnel {
			t.Error("the working tunnel was abandoned")
		}
	})
}

// After a peer vanishes, messages for its subscribers are released for a grace period, because the subscribers may be
// reconnecting or the peer may be partitioned. Once the peer's interest has expired, the address has no subscribers.
func TestMessagesForALostPeerAreReleasedForAGracePeriod(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, cuts := Network(t, 2, line(2), Plain)
		a := routers[0]
		Receiver(t, routers[1], "news", 10)
		Reaches(t, a, "news", 1)
		s := Sender(t, a, "news", nil)
		cuts.Set(routers[1], a, true)
		Eventually(t, "b is gone", func() bool {
			b := PeerOf(a, "b")
			return !b.HasInboundState && b.Out == nil && DestinationCount(a, "news") == 0
		})
		if state := Send(t, s, "hello"); !Is[*goamqp.StateReleased](state) {
			t.Errorf("unexpected outcome %T", state)
		}
		a.Peers.Testing().TickRouting(time.Now())
		a.Peers.Testing().TickRouting(time.Now().Add(time.Minute))
		if state := Send(t, s, "hello"); !Is[*goamqp.StateAccepted](state) {
			t.Errorf("unexpected outcome %T", state)
		}
	})
}

// A topic's publishers must not fail for long because of a dead node's subscribers. An end-to-end publisher keeps its outcome.
func TestG08MessagesForADeadPeerAreAcceptedWithinThreeSeconds(t *testing.T) {
	outcome := func(configure func(*router.Config)) (state goamqp.DeliveryState) {
		Simulate(t, func(t *testing.T) {
			routers, cuts := Network(t, 2, line(2), configure)
			a := routers[0]
			Receiver(t, routers[1], "news", 10)
			Reaches(t, a, "news", 1)
			s := Sender(t, a, "news", nil)
			cuts.Set(routers[1], a, true)
			Eventually(t, "b is gone", func() bool {
				b := PeerOf(a, "b")
				return !b.HasInboundState && b.Out == nil && DestinationCount(a, "news") == 0
			})
			time.Sleep(3 * time.Second)
			if nodes, _ := a.Receivers("news"); len(nodes) != 1 {
				t.Fatalf("Receivers() = %v, want b, whose interest lasts for 30 s", nodes)
			}
			state = Send(t, s, "hello")
		})
		return state
	}
	if state := outcome(Plain); !Is[*goamqp.StateAccepted](state) {
		t.Errorf("got %T, want accepted", state)
	}
	if state := outcome(EndToEnd); !Is[*goamqp.StateReleased](state) {
		t.Errorf("with end-to-end settlement, got %T, want released", state)
	}
}

// A node that loses power resets no connection. The other nodes notice only the silence.
func TestG08MessagesForASilentPeerAreAcceptedWithinThreeSeconds(t *testing.T) {
	// The limit must hold wherever the power loss falls between two heartbeats and between two routing ticks.
	for phase := time.Duration(0); phase < 3*time.Second; phase += 400 * time.Millisecond {
		SimulateSubtest(t, phase.String(), func(t *testing.T) {
			var isOff atomic.Bool
			silenceB := func(c *router.Config) {
				c.PeerIdleTimeout = 3 * time.Second
				c.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
					nc, err := DialPeer(ctx, p)
					if involvesB := c.Node == "b" || p.Name == "b"; involvesB && err == nil {
						nc = Silenceable(nc, &isOff)
					}
					return nc, err
				}
			}
			routers := Start(t, silenceB, silenceB, silenceB)
			a := routers[0]
			Receiver(t, routers[1], "news", 10)
			Reaches(t, a, "news", 1)
			s := Sender(t, a, "news", nil)
			time.Sleep(phase)

			isOff.Store(true)
			checkAcceptedThreeSecondsAfterPowerLoss(t, s)
		})
	}
}

// A router outside the cluster reaches its neighbors through tunnels, and the tunnel notices the silence instead of the connection.
func TestG08MessagesForASilentPeerBehindATunnelAreAcceptedWithinThreeSeconds(t *testing.T) {
	for phase := time.Duration(0); phase < 3*time.Second; phase += 400 * time.Millisecond {
		SimulateSubtest(t, phase.String(), func(t *testing.T) {
			var isOff atomic.Bool
			routers, _ := Network(t, 2, line(2), func(c *router.Config) {
				c.PeerIdleTimeout = 3 * time.Second
				if c.Node == "b" {
					// A node without power cannot close the tunnel, so b must not be the first to time out.
					c.PeerIdleTimeout = time.Minute
				}
				c.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
					nc, err := DialPeer(ctx, p)
					if err != nil {
						return nil, err
					}
					return Silenceable(nc, &isOff), nil
				}
			})
			a := routers[0]
			Receiver(t, routers[1], "news", 10)
			Reaches(t, a, "news", 1)
			s := Sender(t, a, "news", nil)
			time.Sleep(phase)

			isOff.Store(true)
			checkAcceptedThreeSecondsAfterPowerLoss(t, s)
		})
	}
}

// checkAcceptedThreeSecondsAfterPowerLoss checks that every message that s sends between 3 and 10 seconds after a power loss is
// accepted. The caller must simulate the power loss immediately before the call.
func checkAcceptedThreeSecondsAfterPowerLoss(t *testing.T, s *goamqp.Sender) {
	t.Helper()
	powerLoss := time.Now()
	time.Sleep(3*time.Second + time.Millisecond)
	for time.Since(powerLoss) < 10*time.Second {
		if state := Send(t, s, "hello"); !Is[*goamqp.StateAccepted](state) {
			t.Fatalf("%v after the power loss, got %T, want accepted", time.Since(powerLoss), state)
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// Traffic tunneled through a third node is counted against that node.
func TestTunneledTrafficIsCountedAgainstTheTransitNode(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		var x cable
		routers := Start(t, x.from, Plain, Plain)
		a := routers[0]
		x.reroute(t, routers, true)
		reply := TemporaryReceiver(t, Session(t, routers[1]))
		s := Sender(t, a, reply.Address(), nil)
		Reaches(t, a, reply.Address(), 1)
		const size = 500_000
		if err := SendAsync(s, strings.Repeat("x", size), true); err != nil {
			t.Fatal(err)
		}
		Receive(t, reply)
		// Bytes are counted when their write returns, which may be after they have arrived.
		Eventually(t, "the message is counted against c", func() bool { return a.Traffic(0).To["c"].Bytes >= size })
		if sent := a.Traffic(0).To["b"].Bytes; sent >= size {
			t.Errorf("sent %d bytes to b, want the message counted only against c", sent)
		}
	})
}

// Messages queued on a tunnel are delivered before later ones, even if the direct connection returns in the meantime.
func TestG03TunnelDrainsBeforeHandover(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		var x cable
		var slow valve
		patient := func(c *router.Config) { c.PeerIdleTimeout, c.LinkCredit = time.Minute, 10_000 }
		routers := Start(t, func(c *router.Config) {
			patient(c)
			x.from(c)
			dial := c.DialNode
			c.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
				nc, err := dial(ctx, p)
				if err == nil && p.Name == "c" {
					nc = slow.wrap(nc)
				}
				return nc, err
			}
		}, patient, patient)
		a, b := routers[0], routers[1]
		x.reroute(t, routers, true)
		reply, err := Session(t, b).NewReceiver(Background(t), "", &goamqp.ReceiverOptions{DynamicAddress: true, Credit: 10_000})
		if err != nil {
			t.Fatal(err)
		}
		s := Sender(t, a, reply.Address(), nil)
		Reaches(t, a, reply.Address(), 1)

		slow.closed.Store(true)
		defer slow.closed.Store(false)
		const before, after = 3000, 100
		for i := range before {
			if err := SendAsync(s, fmt.Sprint(i), true); err != nil {
				t.Fatal(err)
			}
		}

		x.set(false)
		Eventually(t, "the direct connection is back", func() bool {
			b := PeerOf(a, "b")
			return b.Switching || b.Cost > 0
		})
		for i := range after {
			if err := SendAsync(s, fmt.Sprint(before+i), true); err != nil {
				t.Fatal(err)
			}
		}
		slow.closed.Store(false)
		for i := range before + after {
			if m := Receive(t, reply); Text(m) != fmt.Sprint(i) {
				t.Fatalf("got %s, want %d", Text(m), i)
			}
		}
		Eventually(t, "the direct connection is in use", func() bool {
			b := PeerOf(a, "b")
			return b.Cost > 0 && b.MeshLink != 0
		})
	})
}

// Copies queued on a link count as dropped when its connection breaks.
func TestCopiesOnBrokenLinkCountAsDropped(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		var x valve
		patient := func(c *router.Config) { c.PeerIdleTimeout, c.LinkCredit = time.Minute, 10_000 }
		routers := Start(t, func(c *router.Config) {
			patient(c)
			c.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
				nc, err := DialPeer(ctx, p)
				if err != nil {
					return nil, err
				}
				return x.wrap(nc), nil
			}
		}, patient)
		a := routers[0]
		Receiver(t, routers[1], "news", 10_000)
		Reaches(t, a, "news", 1)
		s := Sender(t, a, "news", nil)
		link := PeerOf(a, "b").Direct
		x.closed.Store(true)
		defer x.closed.Store(false)
		const many = 5000
		for range many {
			if err := SendAsync(s, "hello", true); err != nil {
				t.Fatal(err)
			}
		}
		Eventually(t, "all copies are queued", func() bool { return Metric(t, a, "outcomes_total", "accepted") == many })
		if queued := queuedTo(a, "b", endpoint.PriorityNormal); queued == 0 || queued == many {
			t.Fatalf("the connection has %d copies, want some there and some in the buffer", queued)
		}
		link.Conn().Abort()
		Eventually(t, "all copies are counted as dropped", func() bool { return Metric(t, a, "dropped_total", "no-path") == many })
	})
}

// queuedTo returns how many copies of a class r's connection to another router has yet to write.
func queuedTo(r *Router, node string, class endpoint.Priority) int {
	return LanesTo(r, node, wire.DirectLinks[wire.ClassIndex(class)])[0].Queued
}
