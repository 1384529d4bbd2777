package peering_test

import (
	"context"
	"fmt"
	"net"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/internal/forward/multicast"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// latency is an adjustable one-way delay, in nanoseconds.
type latency struct {
	atomic.Int64
	stopped chan struct{}
}

// wrap returns a connection that delays the traffic of nc in both directions.
func (l *latency) wrap(nc net.Conn) net.Conn {
	near, far := net.Pipe()
	for _, pipe := range [][2]net.Conn{{nc, far}, {far, nc}} {
		type piece struct {
			b  []byte
			at time.Time
		}
		pieces := make(chan piece, 1<<16)
		go func() {
			defer close(pieces)
			for {
				b := make([]byte, 64<<10)
				n, err := pipe[0].Read(b)
				if err != nil {
					return
				}
				pieces <- piece{b[:n], time.Now().Add(time.Duration(l.Load()))}
			}
		}()
		go func() {
			defer pipe[0].Close()
			defer pipe[1].Close()
			for p := range pieces {
				select {
				case <-time.After(time.Until(p.at)):
				case <-l.stopped:
				}
				if _, err := pipe[1].Write(p.b); err != nil {
					for range pieces {
					}
				}
			}
		}()
	}
	return near
}

// twoRoutes starts a network in which a reaches d through c, with the returned latency. Calling join adds a shorter
// route through b.
func twoRoutes(t *testing.T, flushTimeout time.Duration) (a, d *Router, join func(), slow *latency) {
	t.Helper()
	slow = &latency{stopped: make(chan struct{})}
	a, d, join = twoRoutesWith(t, flushTimeout, slow.wrap)
	t.Cleanup(func() { close(slow.stopped) })
	return a, d, join, slow
}

// twoRoutesWith is like twoRoutes, with wrap applied to the connections that c dials.
func twoRoutesWith(t *testing.T, flushTimeout time.Duration, wrap func(net.Conn) net.Conn) (a, d *Router, join func()) {
	t.Helper()
	routers, cuts := Network(t, 4, [][2]int{{1, 0}, {2, 0}, {3, 1}, {3, 2}}, func(cfg *router.Config) {
		cfg.PeerIdleTimeout = 20 * time.Second
		cfg.Testing.FlushTimeout = flushTimeout
		if cfg.Node == "c" {
			dial := cfg.DialNode
			cfg.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
				nc, err := dial(ctx, p)
				if err != nil {
					return nil, err
				}
				return wrap(nc), nil
			}
		}
	})
	a, d = routers[0], routers[3]
	cuts.Set(routers[1], a, true)
	via := func(node string) func() bool {
		return func() bool { next, _, ok := Topology(a).Next("d"); return ok && next == node }
	}
	Eventually(t, "the route is through c", via("c"))
	return a, d, func() {
		cuts.Set(routers[1], a, false)
		Eventually(t, "the route is through b", via("b"))
	}
}

// When a shorter route appears, the messages on the old route arrive first, and none is lost.
func TestG03OrderIsKeptWhenAShorterRouteAppears(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a, d, join, slow := twoRoutes(t, time.Minute)
		r := Receiver(t, d, "news", 10_000)
		Reaches(t, a, "news", 1)
		slow.Store(int64(100 * time.Millisecond))
		stop, publishers := make(chan struct{}), sync.WaitGroup{}
		sent := make([]int, 2)
		for i, settled := range []bool{true, false} {
			s := Sender(t, a, "news", nil)
			publishers.Go(func() {
				for ; ; sent[i]++ {
					select {
					case <-stop:
						return
					default:
					}
					if err := SendAsync(s, fmt.Sprint(i, " ", sent[i]), settled); err != nil {
						t.Error(err)
					}
					// A faster publisher would use up its credit, and the old route could be empty when the new one appears.
					time.Sleep(time.Millisecond)
				}
			})
		}
		next := make([]int, 2)
		receiveNext := func() {
			var i, n int
			m := Receive(t, r)
			if _, err := fmt.Sscan(Text(m), &i, &n); err != nil || n != next[i] {
				t.Fatalf("got %q out of order, want %d", Text(m), next[i])
			}
			next[i]++
			if err := r.AcceptMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
		}
		const some = 500
		for range some {
			receiveNext()
		}
		joined := make(chan struct{})
		go func() { defer close(joined); join() }()
		for more := some; more > 0; {
			receiveNext()
			select {
			case <-joined:
				more--
			default:
			}
		}
		close(stop)
		publishers.Wait()
		for next[0] < sent[0] || next[1] < sent[1] {
			receiveNext()
		}
	})
}

// After a route change, messages queued on a slow route still arrive first, for as long as that route makes progress.
// High-priority messages do not wait for them.
func TestG03SlowRouteIsFlushedFirst(t *testing.T) {
	testenv.Slow(t)
	Simulate(t, func(t *testing.T) {
		// Connections in memory have no TCP acknowledgments, so router a sees progress only at each window update of the tunnel,
		// about every 140 kB. The rate must keep those updates much less than FlushTimeout apart.
		a, d, join := twoRoutesWith(t, multicast.FlushTimeout, func(nc net.Conn) net.Conn { return Throttle(nc, 1000) })
		normal, urgent := Receiver(t, d, "news", 10_000), Receiver(t, d, "alarms", 10_000)
		Reaches(t, a, "news", 1)
		Reaches(t, a, "alarms", 1)
		s, alarms := Sender(t, a, "news", nil), Sender(t, a, "alarms", nil)
		time.Sleep(3 * time.Second) // for the broken connections to be redialed before the backlog can delay them
		const before, after = 400, 50
		// The backlog takes 24 s, and so outlasts the hold-down of the link that join restores.
		big := make([]byte, 60_000)
		for i := range before {
			if err := SendAsync(s, fmt.Sprint(i, " ", string(big)), true); err != nil {
				t.Fatal(err)
			}
		}
		join()
		for i := range after {
			if err := SendAsync(s, fmt.Sprint(before+i, " "), true); err != nil {
				t.Fatal(err)
			}
		}
		m := goamqp.NewMessage([]byte("fire"))
		m.Header = &goamqp.MessageHeader{Priority: 9}
		if err := alarms.Send(Background(t), m, &goamqp.SendOptions{Settled: true}); err != nil {
			t.Fatal(err)
		}
		Receive(t, urgent)
		early := true
		for i := range before + after {
			m := normal.Prefetched()
			if m == nil {
				if early && i > before/2 {
					t.Errorf("%d normal messages arrived before the alarm", i)
				}
				m, early = Receive(t, normal), false
			}
			var n int
			if _, err := fmt.Sscan(Text(m), &n); err != nil || n != i {
				t.Fatalf("got message %d, want %d", n, i)
			}
		}
		if n := Metric(t, d, "dropped_total", "late"); n != 0 {
			t.Errorf("%v copies were dropped as late", n)
		}
	})
}

// If the old route makes no progress, the new one takes over after the flush timeout. Messages that arrive on the old
// route afterwards are dropped.
func TestG03OldRouteTimesOut(t *testing.T) {
	testenv.Slow(t)
	Simulate(t, func(t *testing.T) {
		a, d, join, slow := twoRoutes(t, 100*time.Millisecond)
		r := Receiver(t, d, "news", 10_000)
		Reaches(t, a, "news", 1)
		s := Sender(t, a, "news", nil)
		slow.Store(int64(500 * time.Millisecond))
		old, joined := RoutedConn(a, "c"), make(chan struct{})
		go func() {
			defer close(joined)
			Eventually(t, "a message is on the old route", old.TestingBusy)
			join()
		}()
		var receipts []goamqp.SendReceipt
		for more := true; more; time.Sleep(20 * time.Millisecond) {
			select {
			case <-joined:
				more = false
			default:
			}
			receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage(fmt.Append(nil, len(receipts))), nil)
			if err != nil {
				t.Fatal(err)
			}
			receipts = append(receipts, receipt)
		}
		received := map[int]bool{}
		for last := -1; last < len(receipts)-1; {
			m := Receive(t, r)
			n, err := strconv.Atoi(Text(m))
			if err != nil || n <= last {
				t.Fatalf("%q arrived out of order, after %d", Text(m), last)
			}
			last, received[n] = n, true
			if err := r.AcceptMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
		}
		stop := acceptInBackground(t, r)
		for i, receipt := range receipts {
			state, err := receipt.Wait(Background(t))
			if err != nil || Is[*goamqp.StateAccepted](state) != received[i] {
				t.Errorf("message %d: received %t, but its outcome is %T, %v", i, received[i], state, err)
				break
			}
		}
		if late := stop(); len(late) > 0 {
			t.Fatalf("%q arrived out of order, after the last message", late)
		}
		if n := Metric(t, d, "dropped_total", "late"); n == 0 || int(n) != len(receipts)-len(received) {
			t.Errorf("%v copies were dropped as late, want the %d that were not received", n, len(receipts)-len(received))
		}
	})
}

// acceptInBackground accepts every message that rcv gets, until stop is called. stop returns their bodies.
func acceptInBackground(t *testing.T, rcv *goamqp.Receiver) (stop func() []string) {
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan []string, 1)
	go func() {
		var bodies []string
		for {
			m, err := rcv.Receive(ctx, nil)
			if err != nil {
				done <- bodies
				return
			}
			bodies = append(bodies, Text(m))
			_ = rcv.AcceptMessage(ctx, m) // fails only after stop, or when the link has ended
		}
	}()
	return func() []string {
		cancel()
		return <-done
	}
}
