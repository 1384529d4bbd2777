package router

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
)

// lag is how long a cable takes to either side, which may change.
type lag struct {
	atomic.Int64
	over chan struct{}
}

// between hands on what comes on nc, late.
func (l *lag) between(nc net.Conn) net.Conn {
	near, far := net.Pipe()
	for _, way := range [][2]net.Conn{{nc, far}, {far, nc}} {
		type piece struct {
			b  []byte
			at time.Time
		}
		pieces := make(chan piece, 1<<16)
		go func() {
			defer close(pieces)
			for {
				b := make([]byte, 64<<10)
				n, err := way[0].Read(b)
				if err != nil {
					return
				}
				pieces <- piece{b[:n], time.Now().Add(time.Duration(l.Load()))}
			}
		}()
		go func() {
			defer way[0].Close()
			defer way[1].Close()
			for p := range pieces {
				select {
				case <-time.After(time.Until(p.at)):
				case <-l.over:
				}
				if _, err := way[1].Write(p.b); err != nil {
					for range pieces {
					}
				}
			}
		}()
	}
	return near
}

// narrow is a cable that takes a little at a time, to either side, and holds little.
type narrow struct{ bytes int } // in a millisecond

func (x narrow) between(nc net.Conn) net.Conn {
	_ = nc.(*net.TCPConn).SetReadBuffer(64 << 10)
	near, far := net.Pipe()
	for _, way := range [][2]net.Conn{{nc, far}, {far, nc}} {
		go func() {
			defer way[0].Close()
			defer way[1].Close()
			for b := make([]byte, 10*x.bytes); ; time.Sleep(10 * time.Millisecond) {
				n, err := way[0].Read(b)
				if err != nil {
					return
				}
				if _, err := way[1].Write(b[:n]); err != nil {
					return
				}
			}
		}()
	}
	return near
}

// twoWays is a network in which d is reached from a by b, or by c with a lag. The connection of a and b is cut.
func twoWays(t *testing.T) (a, d *Router, join func(), slow *lag) {
	t.Helper()
	slow = &lag{over: make(chan struct{})}
	a, d, join = twoWaysBy(t, slow.between)
	t.Cleanup(func() { close(slow.over) })
	return a, d, join, slow
}

// twoWaysBy is one with another kind of cable from a to c and from c to d.
func twoWaysBy(t *testing.T, between func(net.Conn) net.Conn) (a, d *Router, join func()) {
	t.Helper()
	routers, cuts := network(t, 4, [][2]int{{1, 0}, {2, 0}, {3, 1}, {3, 2}}, func(cfg *Config) {
		cfg.PeerIdleTimeout = 20 * time.Second
		if cfg.Node == "c" {
			dial := cfg.DialNode
			cfg.DialNode = func(ctx context.Context, p Peer) (net.Conn, error) {
				nc, err := dial(ctx, p)
				if err != nil {
					return nil, err
				}
				return between(nc), nil
			}
		}
	})
	a, d = routers[0], routers[3]
	cuts.set(routers[1], a, true)
	by := func(node string) func() bool {
		return func() bool { next, _, ok := topology(a).Next("d"); return ok && next == node }
	}
	eventually(t, "the way is by c", by("c"))
	return a, d, func() {
		cuts.set(routers[1], a, false)
		eventually(t, "the way is by b", by("b"))
	}
}

// waits sets how long a node waits for the old way.
func waits(r *Router, d time.Duration) { r.fwd.Testing().SetFlushTimeout(d) }

// tell does not wait for an answer.
func tell(s *goamqp.Sender, body string, settled bool) (err error) {
	if m := goamqp.NewMessage([]byte(body)); settled {
		err = s.Send(context.Background(), m, &goamqp.SendOptions{Settled: true})
	} else {
		_, err = s.SendWithReceipt(context.Background(), m, nil)
	}
	return err
}

// When there is a shorter way, what has gone the long way before comes first, and nothing is lost.
func TestG03AShorterWay(t *testing.T) {
	a, d, join, slow := twoWays(t)
	r := receiver(t, d, "news", 10_000)
	reaches(t, a, "news", 1)
	waits(a, time.Minute)
	slow.Store(int64(100 * time.Millisecond))
	stop, publishers := make(chan struct{}), sync.WaitGroup{}
	sent := make([]int, 2)
	for i, settled := range []bool{true, false} {
		s := sender(t, a, "news", nil)
		publishers.Go(func() {
			for ; ; sent[i]++ {
				select {
				case <-stop:
					return
				default:
				}
				if err := tell(s, fmt.Sprint(i, " ", sent[i]), settled); err != nil {
					t.Error(err)
				}
				time.Sleep(100 * time.Microsecond)
			}
		})
	}
	next := make([]int, 2)
	take := func() {
		var i, n int
		m := receive(t, r)
		if _, err := fmt.Sscan(text(m), &i, &n); err != nil || n != next[i] {
			t.Fatalf("%q comes in place of %d", text(m), next[i])
		}
		next[i]++
		if err := r.AcceptMessage(background(t), m); err != nil {
			t.Fatal(err)
		}
	}
	const some = 500
	for range some {
		take()
	}
	joined := make(chan struct{})
	go func() { defer close(joined); join() }()
	for more := some; more > 0; {
		take()
		select {
		case <-joined:
			more--
		default:
		}
	}
	close(stop)
	publishers.Wait()
	for next[0] < sent[0] || next[1] < sent[1] {
		take()
	}
}

// What still waits for a poor line when there is a better way comes first, however long that takes, if only something moves; but urgent messages wait for no others.
func TestG03APoorWayIsEmptiedFirst(t *testing.T) {
	a, d, join := twoWaysBy(t, narrow{1000}.between)
	usual, urgent := receiver(t, d, "news", 10_000), receiver(t, d, "alarms", 10_000)
	reaches(t, a, "news", 1)
	reaches(t, a, "alarms", 1)
	s, alarms := sender(t, a, "news", nil), sender(t, a, "alarms", nil)
	const before, after = 400, 50
	big := make([]byte, 10_000)
	for i := range before {
		if err := tell(s, fmt.Sprint(i, " ", string(big)), true); err != nil {
			t.Fatal(err)
		}
	}
	join()
	for i := range after {
		if err := tell(s, fmt.Sprint(before+i, " "), true); err != nil {
			t.Fatal(err)
		}
	}
	m := goamqp.NewMessage([]byte("fire"))
	m.Header = &goamqp.MessageHeader{Priority: 9}
	if err := alarms.Send(background(t), m, &goamqp.SendOptions{Settled: true}); err != nil {
		t.Fatal(err)
	}
	receive(t, urgent)
	early := true
	for i := range before + after {
		m := usual.Prefetched()
		if m == nil {
			if early && i > before/2 {
				t.Errorf("%d usual messages have come before the alarm", i)
			}
			m, early = receive(t, usual), false
		}
		var n int
		if _, err := fmt.Sscan(text(m), &n); err != nil || n != i {
			t.Fatalf("%d comes in place of %d", n, i)
		}
	}
	if n := counter(t, d.fwd.Testing().Dropped("late")); n != 0 {
		t.Errorf("%v copies were too late", n)
	}
}

// The old way may say nothing for long. Then others are waited for no longer, and what still comes by it comes too late.
func TestG03AWayThatSaysNothing(t *testing.T) {
	mostlyWaits(t)
	a, d, join, slow := twoWays(t)
	r := receiver(t, d, "news", 10_000)
	reaches(t, a, "news", 1)
	s := sender(t, a, "news", nil)
	waits(a, 100*time.Millisecond)
	slow.Store(int64(500 * time.Millisecond))
	old, joined := routedConn(a, "c"), make(chan struct{})
	go func() {
		defer close(joined)
		eventually(t, "a message is on the old route", old.TestingBusy)
		join()
	}()
	var receipts []goamqp.SendReceipt
	for more := true; more; time.Sleep(20 * time.Millisecond) {
		select {
		case <-joined:
			more = false
		default:
		}
		receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage(fmt.Append(nil, len(receipts))), nil)
		if err != nil {
			t.Fatal(err)
		}
		receipts = append(receipts, receipt)
	}
	came := map[int]bool{}
	for last := -1; last < len(receipts)-1; {
		m := receive(t, r)
		n, err := strconv.Atoi(text(m))
		if err != nil || n <= last {
			t.Fatalf("%q arrived out of order, after %d", text(m), last)
		}
		last, came[n] = n, true
		if err := r.AcceptMessage(background(t), m); err != nil {
			t.Fatal(err)
		}
	}
	stop := acceptInBackground(t, r)
	for i, receipt := range receipts {
		state, err := receipt.Wait(background(t))
		if err != nil || is[*goamqp.StateAccepted](state) != came[i] {
			t.Errorf("message %d came: %t, and its publisher is told %T, %v", i, came[i], state, err)
			break
		}
	}
	if late := stop(); len(late) > 0 {
		t.Fatalf("%q arrived out of order, after the last message", late)
	}
	if n := counter(t, d.fwd.Testing().Dropped("late")); n == 0 || int(n) != len(receipts)-len(came) {
		t.Errorf("%v copies were too late, of %d that did not come", n, len(receipts)-len(came))
	}
}
