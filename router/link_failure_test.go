package router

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

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/peering"
)

// A cable stops a node from connecting to node b while it is cut.
type cable struct {
	cut  atomic.Bool
	last atomic.Pointer[net.Conn]
}

func (x *cable) from(c *Config) {
	c.DialNode = func(ctx context.Context, p Peer) (net.Conn, error) {
		if p.Name == "b" && x.cut.Load() {
			return nil, errors.New("the cable is cut")
		}
		nc, err := dialPeer(ctx, p)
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
	eventually(t, "the next hop from a to b is "+want, func() bool {
		next, _, _ := topology(a).Next("b")
		out = routedConn(a, "b")
		return next == want && out != nil && (out.TestingCost() == 0) == cut && converged(routers)
	})
	return out
}

// While a node cannot connect to a live peer that has a subscriber, it releases messages for that subscriber.
func TestUnreachableSubscriberReleasesMessages(t *testing.T) {
	simulate(t, func(t *testing.T) {
		var x cable
		routers := start(t, x.from, plain)
		a, b := routers[0], routers[1]
		atB, atA := receiver(t, b, "news", 10), receiver(t, a, "weather", 10)
		reaches(t, a, "news", 1)
		reaches(t, b, "weather", 1)
		x.set(true)
		eventually(t, "b is unreachable", func() bool { return !a.Connected()["b"] && destinationCount(a, "news") == 0 })
		later := time.Now()
		for range 3 {
			if nodes, _ := a.Receivers("news"); len(nodes) != 1 {
				t.Fatalf("Receivers() = %v, want b", nodes)
			}
			if state := send(t, sender(t, a, "news", nil), "hello"); !is[*goamqp.StateReleased](state) {
				t.Errorf("unexpected outcome %T", state)
			}
			later = later.Add(time.Hour)
			a.peers.Testing().TickRouting(later)
			b.peers.Testing().TickRouting(later)
		}
		// The opposite direction still works.
		receipt, err := sender(t, b, "weather", nil).SendWithReceipt(background(t), goamqp.NewMessage([]byte("hello")), nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := atA.AcceptMessage(background(t), receive(t, atA)); err != nil {
			t.Fatal(err)
		}
		if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
			t.Errorf("got %T, %v, want accepted", state, err)
		}
		x.set(false)
		reaches(t, a, "news", 1)
		if err := sender(t, a, "news", nil).Send(background(t), goamqp.NewMessage([]byte("hello again")),
			&goamqp.SendOptions{Settled: true}); err != nil {
			t.Fatal(err)
		}
		if m := receive(t, atB); text(m) != "hello again" {
			t.Errorf("got %s", text(m))
		}
	})
}

// Two nodes that cannot connect reach each other through a third. Messages stay in order across both route changes.
func TestPeerIsReachedThroughThirdNode(t *testing.T) {
	simulate(t, func(t *testing.T) {
		var x cable
		routers := start(t, x.from, plain, plain)
		a, b := routers[0], routers[1]
		r := receiver(t, b, "news", 10_000)
		reaches(t, a, "news", 1)
		s, done := sender(t, a, "news", nil), make(chan int, 1)
		stop, end := context.WithCancel(t.Context())
		defer end()
		go func() {
			n := 0
			for ; stop.Err() == nil; time.Sleep(time.Millisecond) {
				if err := sendAsync(s, fmt.Sprint(n), n%2 == 0); err != nil {
					t.Error(err)
					break
				}
				n++
			}
			done <- n - 1
		}()
		for _, cut := range []bool{true, false} {
			x.reroute(t, routers, cut)
			reaches(t, a, "news", 1)
			reply := temporaryReceiver(t, session(t, b))
			if err := sendAsync(sender(t, a, reply.Address(), nil), "answer", true); err != nil {
				t.Fatal(err)
			}
			if m := receive(t, reply); text(m) != "answer" {
				t.Errorf("got %s", text(m))
			}
		}
		end()
		for last, sent := -1, <-done; last < sent; {
			m := receive(t, r)
			n, err := strconv.Atoi(text(m))
			if err != nil || n <= last {
				t.Fatalf("got %q after %d", text(m), last)
			}
			last = n
			if err := r.AcceptMessage(background(t), m); err != nil {
				t.Fatal(err)
			}
		}
	})
}

// A working tunnel is not abandoned for a direct connection that never answers.
func TestTunnelSurvivesSilentDirectConnection(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const idleTimeout = time.Second
		var cut, mute atomic.Bool
		var silentDials atomic.Int64
		quick := func(c *Config) { c.PeerIdleTimeout = idleTimeout }
		routers := start(t, func(c *Config) {
			quick(c)
			c.DialNode = func(ctx context.Context, p Peer) (net.Conn, error) {
				switch {
				case p.Name == "b" && mute.Load():
					silentDials.Add(1)
					near, far := net.Pipe()
					go func() { _, _ = io.Copy(io.Discard, far) }()
					return near, nil
				case p.Name == "b" && cut.Load():
					return nil, errors.New("the cable is cut")
				}
				return dialPeer(ctx, p)
			}
		}, quick, quick)
		conn := func() *endpoint.Conn {
			if control := peerOf(routers[0], "b").Control; control != nil {
				return control.Conn()
			}
			return nil
		}
		cut.Store(true)
		before := conn()
		before.Abort()
		eventually(t,
			"a tunnel is in use", func() bool { now := conn(); return now != nil && now != before && peerOf(routers[0], "b").Out != nil })
		tunnel := conn()
		mute.Store(true)
		eventually(t, "the silent address is dialed twice", func() bool { return silentDials.Load() >= 2 })
		if conn() != tunnel {
			t.Error("the working tunnel was abandoned")
		}
	})
}

// After a peer vanishes, messages for its subscribers are released for a grace period, because the subscribers may be
// reconnecting or the peer may be partitioned. After that the address counts as having no subscribers.
func TestMessagesForALostPeerAreReleasedForAGracePeriod(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, cuts := network(t, 2, line(2), plain)
		a := routers[0]
		receiver(t, routers[1], "news", 10)
		reaches(t, a, "news", 1)
		s := sender(t, a, "news", nil)
		cuts.set(routers[1], a, true)
		eventually(t, "b is gone", func() bool {
			b := peerOf(a, "b")
			return !b.Heard && b.Out == nil && destinationCount(a, "news") == 0
		})
		if state := send(t, s, "hello"); !is[*goamqp.StateReleased](state) {
			t.Errorf("unexpected outcome %T", state)
		}
		a.peers.Testing().TickRouting(time.Now())
		a.peers.Testing().TickRouting(time.Now().Add(time.Minute))
		if state := send(t, s, "hello"); !is[*goamqp.StateAccepted](state) {
			t.Errorf("unexpected outcome %T", state)
		}
	})
}

// Traffic tunneled through a third node is counted against that node.
func TestTunneledTrafficIsCountedAgainstTheTransitNode(t *testing.T) {
	simulate(t, func(t *testing.T) {
		var x cable
		routers := start(t, x.from, plain, plain)
		a := routers[0]
		x.reroute(t, routers, true)
		reply := temporaryReceiver(t, session(t, routers[1]))
		s := sender(t, a, reply.Address(), nil)
		reaches(t, a, reply.Address(), 1)
		const size = 500_000
		if err := sendAsync(s, strings.Repeat("x", size), true); err != nil {
			t.Fatal(err)
		}
		receive(t, reply)
		// Bytes are counted when their write returns, which may be after they have arrived.
		eventually(t, "the message is counted against c", func() bool { return a.Traffic(0).To["c"].Bytes >= size })
		if sent := a.Traffic(0).To["b"].Bytes; sent >= size {
			t.Errorf("sent %d bytes to b, want the message counted only against c", sent)
		}
	})
}

// Messages queued on a tunnel are delivered before later ones, even if the direct connection returns in the meantime.
func TestG03TunnelDrainsBeforeHandover(t *testing.T) {
	simulate(t, func(t *testing.T) {
		var x cable
		var slow valve
		patient := func(c *Config) { c.PeerIdleTimeout, c.LinkCredit = time.Minute, 10_000 }
		routers := start(t, func(c *Config) {
			patient(c)
			x.from(c)
			dial := c.DialNode
			c.DialNode = func(ctx context.Context, p Peer) (net.Conn, error) {
				nc, err := dial(ctx, p)
				if err == nil && p.Name == "c" {
					nc = slow.wrap(nc)
				}
				return nc, err
			}
		}, patient, patient)
		a, b := routers[0], routers[1]
		x.reroute(t, routers, true)
		reply, err := session(t, b).NewReceiver(background(t), "", &goamqp.ReceiverOptions{DynamicAddress: true, Credit: 10_000})
		if err != nil {
			t.Fatal(err)
		}
		s := sender(t, a, reply.Address(), nil)
		reaches(t, a, reply.Address(), 1)

		slow.closed.Store(true)
		defer slow.closed.Store(false)
		const before, after = 3000, 100
		for i := range before {
			if err := sendAsync(s, fmt.Sprint(i), true); err != nil {
				t.Fatal(err)
			}
		}

		x.set(false)
		eventually(t, "the direct connection is back", func() bool {
			b := peerOf(a, "b")
			return b.Switching || b.Cost > 0
		})
		for i := range after {
			if err := sendAsync(s, fmt.Sprint(before+i), true); err != nil {
				t.Fatal(err)
			}
		}
		slow.closed.Store(false)
		for i := range before + after {
			if m := receive(t, reply); text(m) != fmt.Sprint(i) {
				t.Fatalf("got %s, want %d", text(m), i)
			}
		}
		eventually(t, "the direct connection is in use", func() bool {
			b := peerOf(a, "b")
			return b.Cost > 0 && b.MeshLink != 0
		})
	})
}

// Copies queued on a link count as dropped when its connection breaks.
func TestCopiesOnBrokenLinkCountAsDropped(t *testing.T) {
	simulate(t, func(t *testing.T) {
		var x valve
		patient := func(c *Config) { c.PeerIdleTimeout, c.LinkCredit = time.Minute, 10_000 }
		routers := start(t, func(c *Config) {
			patient(c)
			c.DialNode = func(ctx context.Context, p Peer) (net.Conn, error) {
				nc, err := dialPeer(ctx, p)
				if err != nil {
					return nil, err
				}
				return x.wrap(nc), nil
			}
		}, patient)
		a := routers[0]
		receiver(t, routers[1], "news", 10_000)
		reaches(t, a, "news", 1)
		s := sender(t, a, "news", nil)
		link := peerOf(a, "b").Direct
		x.closed.Store(true)
		defer x.closed.Store(false)
		const many = 5000
		for range many {
			if err := sendAsync(s, "hello", true); err != nil {
				t.Fatal(err)
			}
		}
		eventually(t, "all copies are queued", func() bool { return metric(t, a, "outcomes_total", "accepted") == many })
		if queued := queuedTo(a, "b", endpoint.PriorityNormal); queued == 0 || queued == many {
			t.Fatalf("the connection has %d copies, want some there and some in the buffer", queued)
		}
		link.Conn().Abort()
		eventually(t, "all copies are counted as dropped", func() bool { return metric(t, a, "dropped_total", "no-path") == many })
	})
}
