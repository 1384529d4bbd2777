package router

import (
	"context"
	"errors"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/internal/peering"
)

// inUse is the connection on which a node is spoken to; nil: there is none.

// A connection breaks while it is being left. The next one is in use by then, and what waypoints say goes by that.
func TestAConnectionBreaksWhileItIsLeft(t *testing.T) {
	routers := build(t, plain, plain)
	heard := make(chan string, 1)
	routers[0].Network().Receive(func(string, []byte) {})
	routers[1].Network().Receive(func(_ string, body []byte) { heard <- string(body) })
	run(t, routers)
	old := peerOf(routers[0], "b").Out
	old.TestingAbort()
	var next *peering.TestingConn
	eventually(t, "there is another one", func() bool { next = peerOf(routers[0], "b").Out; return next != nil && next != old })
	old.TestingHandOver(next)
	if !routers[0].Network().Send("b", []byte("hello")) {
		t.Fatal("there is no way")
	}
	eventually(t, "it is there", func() bool { return len(heard) > 0 })
}

// However long a connection takes to be emptied, what waits for the next one is not too late for that.
func TestWhatWaitsForABetterWayIsNotLate(t *testing.T) {
	routers := start(t, plain, plain)
	a, b := routers[0], routers[1]
	r := receiver(t, b, "news", 10)
	reaches(t, a, "news", 1)
	link := peerOf(a, "b").Direct.ByPriority()[normalPriority]
	link.SetPaused(true)
	if err := sendAsync(sender(t, a, "news", nil), "hello", true); err != nil {
		t.Fatal(err)
	}
	eventually(t, "it waits", func() bool { return link.Pending() == 1 })
	a.fwd.Testing().ExpireCopies(time.Now().Add(time.Hour))
	link.SetPaused(false)
	if m := receive(t, r); text(m) != "hello" {
		t.Errorf("got %s", text(m))
	}
}

// A better way comes and goes, and each time something has no outcome yet on the connection that is left for it. Only the last of these is kept.
func TestConnectionsThatAreLeftDoNotPileUp(t *testing.T) {
	mostlyWaits(t)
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
	eventually(t, "the first one is closed", func() bool { return done[0].TestingClosed() })
	if done[1].TestingClosed() || !done[1].TestingBusy() {
		t.Error("the last one is closed before all has an outcome")
	}
}

// A node is reached by others, and what its address does is not worth waiting for when that way breaks: there is another one.
func TestNobodyWaitsForADeadAddress(t *testing.T) {
	mostlyWaits(t)
	for name, dead := range map[string]func(context.Context) (net.Conn, error){
		"no answer": func(ctx context.Context) (net.Conn, error) { <-ctx.Done(); return nil, ctx.Err() },
		"silence": func(context.Context) (net.Conn, error) {
			open, there := net.Pipe()
			go func() { _, _ = io.Copy(io.Discard, there) }()
			return open, nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			mostlyWaits(t)
			var cut, dying atomic.Bool
			patient := func(c *Config) { c.PeerIdleTimeout = 10 * testTimeout }
			routers := start(t, func(c *Config) {
				patient(c)
				c.DialNode = func(ctx context.Context, p Peer) (net.Conn, error) {
					switch {
					case p.Name == "b" && dying.CompareAndSwap(true, false):
						return dead(ctx)
					case p.Name == "b" && cut.Load():
						return nil, errors.New("the cable is cut")
					}
					var d net.Dialer
					return d.DialContext(ctx, "tcp", p.Address)
				}
			}, patient, patient)
			cut.Store(true)
			peerOf(routers[0], "b").Out.TestingAbort()
			var way *peering.TestingConn
			eventually(t, "b is reached by c", func() bool { way = peerOf(routers[0], "b").Out; return way != nil && way.TestingCost() == 0 })
			dying.Store(true)
			eventually(t, "its address is tried", func() bool { return !dying.Load() })
			way.TestingAbort()
			eventually(t, "it is reached again", func() bool { out := peerOf(routers[0], "b").Out; return out != nil && out != way })
		})
	}
}
