package edge_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/store"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// withDefaultTimeout gives a router the idle timeout that a real node uses for its connections to other nodes.
func withDefaultTimeout(c *router.Config) { c.PeerIdleTimeout = 3 * time.Second }

// buildEdgeBehind builds an edge whose connections to the first parent pass through wrap, and returns the edge and its log.
func buildEdgeBehind(t *testing.T, wrap func(net.Conn) net.Conn, parents ...*Router) (*Router, *LogBuffer) {
	t.Helper()
	log := new(LogBuffer)
	e := BuildEdgeWith(t, "e", nil, func(c *router.Config) {
		withDefaultTimeout(c)
		c.Logger = slog.New(slog.NewTextHandler(log, nil))
		c.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
			nc, err := DialPeer(ctx, p)
			if err == nil && p.Address == c.Edge.Uplinks[0] {
				nc = wrap(nc)
			}
			return nc, err
		}
	}, parents...)
	return e, log
}

// A router that loses power neither resets the connection nor responds to the edge's close frame.
func TestG08EdgeLeavesASilentRouterAfterTheIdleTimeout(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		// A router without power cannot close the connection, so router a must not be the first to time out.
		patient := func(c *router.Config) { c.PeerIdleTimeout = time.Minute }
		var isOff atomic.Bool
		routers := Start(t, patient, withDefaultTimeout)
		e, _ := buildEdgeBehind(t, func(nc net.Conn) net.Conn { return Silenceable(nc, &isOff) }, routers...)
		RunEdge(t, e)

		isOff.Store(true)
		powerLoss := time.Now()
		Eventually(t, "the edge has failed over", func() bool { return e.Parent() == "b" })
		if took := time.Since(powerLoss); took > 4*time.Second {
			t.Errorf("the failover took %v, want the idle timeout of 3 s and less than a second more", took)
		}
	})
}

// At 64 kbit/s, one frame of a 100 KB message takes longer than the idle timeout to arrive.
func TestSlowUplinkCarriesLargeMessages(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, withDefaultTimeout)[0]
		e, log := buildEdgeBehind(t, func(nc net.Conn) net.Conn { return Throttle(nc, 8) }, a)
		RunEdge(t, e)
		body := strings.Repeat("x", 100_000)
		for _, path := range []struct {
			address  string
			from, to *Router
		}{{"up", e, a}, {"down", a, e}} {
			receiver := Receiver(t, path.to, path.address, 1)
			Reaches(t, a, path.address, 1)
			if state := Send(t, Sender(t, path.from, path.address, nil), body); !Is[*goamqp.StateAccepted](state) {
				t.Fatalf("%s: got %T, want accepted", path.address, state)
			}
			if got := Text(Receive(t, receiver)); got != body {
				t.Errorf("%s: received %d bytes, want %d", path.address, len(got), len(body))
			}
		}
		if strings.Contains(log.Text(), "disconnected from interior router") {
			t.Errorf("the edge lost its connection:\n%s", log.Text())
		}
	})
}

// The handshake takes several round trips, which together exceed the idle timeout on a satellite link.
func TestEdgeConnectsDespiteHighLatency(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, withDefaultTimeout)[0]
		AddLatency(a.Config.Nodes, 500*time.Millisecond)
		e, _ := buildEdgeBehind(t, func(nc net.Conn) net.Conn { return nc }, a)
		RunEdge(t, e)
		receiver := Receiver(t, a, "news", 1)
		if state := Send(t, Sender(t, e, "news", nil), "hello"); !Is[*goamqp.StateAccepted](state) {
			t.Fatalf("got %T, want accepted", state)
		}
		if got := Text(Receive(t, receiver)); got != "hello" {
			t.Errorf("received %q, want hello", got)
		}
	})
}

// An edge whose handshake cannot complete logs the cause once, however often it dials again.
func TestEdgeLogsAHandshakeThatTimesOut(t *testing.T) {
	var isSilent atomic.Bool
	isSilent.Store(true)
	for name, x := range map[string]struct {
		wrap func(net.Conn) net.Conn
		want string
	}{
		"silent router":  {func(nc net.Conn) net.Conn { return Silenceable(nc, &isSilent) }, "handshake timed out"},
		"large policies": {func(nc net.Conn) net.Conn { return Throttle(nc, 8) }, "policies did not arrive within 12s"},
	} {
		SimulateSubtest(t, name, func(t *testing.T) {
			largePolicies := map[string]bool{strings.Repeat("x", 200_000): true}
			a := Start(t, WithStore(&FakeStore{Release: largePolicies}))[0]
			e, log := buildEdgeBehind(t, x.wrap, a)
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			if err := e.Run(ctx); err != nil {
				t.Fatal(err)
			}
			if n := strings.Count(log.Text(), "cannot connect to interior router"); n != 1 || !strings.Contains(log.Text(), x.want) {
				t.Errorf("got %d connection warnings, want one with %q:\n%s", n, x.want, log.Text())
			}
		})
	}
}

// failback is an edge that has begun to switch from router b back to router a, and is waiting for a consumer that never settles
// its delivery.
type failback struct {
	edge        *Router
	log         LogBuffer
	dialedAt    time.Time   // when the edge dialed router a
	next        net.Conn    // the connection to router a
	isOldSilent atomic.Bool // silences the connection to router b
}

// startFailback returns when the handshake with router a, which takes about 8 s, has completed.
func startFailback(t *testing.T) *failback {
	t.Helper()
	joins := make(PendingSubs, 10)
	subscribe := func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
		sub := &FakeSubscription{Consumer: c}
		joins <- PendingSub{Request: r, Consumer: c, Sub: sub}
		return sub
	}
	largePolicies := map[string]bool{strings.Repeat("x", 48_000): true}
	routers := Start(t, WithStore(&FakeStore{OnSubscribe: subscribe, Release: largePolicies}),
		WithStore(&FakeStore{OnSubscribe: subscribe}))
	f := new(failback)
	var mayDialPreferred atomic.Bool
	f.edge = BuildEdgeWith(t, "e", nil, func(c *router.Config) {
		withDefaultTimeout(c)
		c.Drain = 10 * time.Second
		c.Logger = slog.New(slog.NewTextHandler(&f.log, nil))
		c.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
			isPreferred := p.Address == c.Edge.Uplinks[0]
			if isPreferred && !mayDialPreferred.CompareAndSwap(true, false) {
				return nil, errors.New("the preferred router accepts only one connection, when the test allows it")
			}
			nc, err := DialPeer(ctx, p)
			if err != nil {
				return nil, err
			}
			if !isPreferred {
				return Silenceable(nc, &f.isOldSilent), nil
			}
			f.dialedAt, f.next = time.Now(), nc
			return Throttle(nc, 8), nil
		}
	}, routers...)
	RunEdge(t, f.edge)

	var first PendingSub
	receiver := first.Attach(t, Session(t, f.edge), joins, goamqp.ReceiverOptions{Credit: 1})
	first.Sub.Has(t, "credit", "1", func() string { return fmt.Sprint(first.Sub.LinkCredit) })
	first.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: Payload("1")})
	Receive(t, receiver)

	mayDialPreferred.Store(true)
	f.awaitLog(t, `level=INFO msg="switching to another interior router" from=b to=a`)
	if took := time.Since(f.dialedAt); took < 7*time.Second || took > 9*time.Second {
		t.Fatalf("the handshake took %v, want about 8s; adjust the size of the policies", took)
	}
	return f
}

func (f *failback) awaitLog(t *testing.T, text string) {
	t.Helper()
	Eventually(t, "the edge has logged "+text, func() bool { return strings.Contains(f.log.Text(), text) })
}

// During a failback, an edge is connected to two routers, first for the handshake and then while its consumers settle their
// deliveries. If both steps together lasted for wire.DuplicateNameTimeout, the routers would report two edges with the same name.
func TestSlowHandshakeShortensTheWaitForConsumersAtAFailback(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := startFailback(t)
		Eventually(t, "the edge has failed back", func() bool { return f.edge.Parent() == "a" })
		if overlap := time.Since(f.dialedAt); overlap < 10*time.Second || overlap >= wire.DuplicateNameTimeout {
			t.Errorf("the edge was connected to both routers for %v, want at least 10s and less than %v", overlap, wire.DuplicateNameTimeout)
		}
	})
}

func TestFailbackLogsAWarningOnlyIfAConnectionFails(t *testing.T) {
	const lostNext = `level=WARN msg="disconnected from interior router" node=a`
	SimulateSubtest(t, "new connection fails after the switch", func(t *testing.T) {
		f := startFailback(t)
		Eventually(t, "the edge has failed back", func() bool { return f.edge.Parent() == "a" })
		if _, sinceSwitch, _ := strings.Cut(f.log.Text(), "switching"); strings.Contains(sinceSwitch, "level=WARN") {
			t.Errorf("the planned switch logged a warning:\n%s", f.log.Text())
		}
		f.next.Close()
		f.awaitLog(t, lostNext)
	})
	SimulateSubtest(t, "new connection fails during the switch", func(t *testing.T) {
		f := startFailback(t)
		f.next.Close()
		f.awaitLog(t, lostNext)
	})
	SimulateSubtest(t, "old connection falls silent during the switch", func(t *testing.T) {
		f := startFailback(t)
		time.Sleep(time.Second) // Otherwise the idle timeout could expire before the edge closes the connection.
		f.isOldSilent.Store(true)
		f.awaitLog(t, `level=WARN msg="the switch was delayed because the previous interior router was slow to respond" node=b`)
	})
}
