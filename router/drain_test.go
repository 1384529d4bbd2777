package router

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/posthouse/posthouse/test/testenv"
)

// Clients leave one after another, evenly, in an order that is not that of their coming, and the last before the time is over; few of them
// leave sooner.
func TestGuestsAreShed(t *testing.T) {
	for name, x := range map[string]struct {
		guests int
		within time.Duration
		last   time.Duration // when the last one is asked
	}{
		"nobody":     {0, time.Hour, 0},
		"one":        {1, time.Hour, 0},
		"few":        {11, time.Hour, time.Second},
		"many":       {1000, 5 * time.Second, 4995 * time.Millisecond},
		"at once":    {1000, 0, 0},
		"a few fast": {10, 100 * time.Millisecond, 90 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			testenv.Synctest(t, func(t *testing.T) {
				g := newDrainer()
				began := time.Now()
				var mu sync.Mutex
				var order []int
				var times []time.Duration
				for i := range x.guests {
					ctx, done, ok := g.add(t.Context())
					if !ok {
						t.Fatal("a guest is not let in")
					}
					context.AfterFunc(ctx, func() {
						mu.Lock()
						defer mu.Unlock()
						order, times = append(order, i), append(times, time.Since(began))
						done()
					})
				}
				g.drain(t.Context(), g.stop(), x.within)
				synctest.Wait()
				if len(order) != x.guests || len(g.conns) != 0 {
					t.Fatalf("%d of %d have left, %d are here", len(order), x.guests, len(g.conns))
				}
				if counted := time.Since(began); counted != x.last {
					t.Errorf("the last one was asked after %v, want %v", counted, x.last)
				}
				if x.guests > 100 && slices.IsSorted(order) {
					t.Error("they leave in the order in which they came")
				}
				for i, at := range times {
					if want := x.last * time.Duration(i) / time.Duration(max(1, x.guests-1)); at != want {
						t.Fatalf("%d leaves after %v, want %v", i, at, want)
					}
				}
				if _, _, ok := g.add(t.Context()); ok {
					t.Error("one is let in while the others leave")
				}
			})
		})
	}
}

// Who has left by himself takes up no time, and hurry ends the waiting.
func TestGuestsLeaveByThemselves(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
		g := newDrainer()
		for range 100 {
			_, done, _ := g.add(t.Context())
			time.AfterFunc(time.Second, done)
		}
		began := time.Now()
		g.drain(t.Context(), g.stop(), time.Hour)
		if counted := time.Since(began); counted > 1100*time.Millisecond {
			t.Errorf("it takes %v to see that all have left", counted)
		}
	})
	testenv.Synctest(t, func(t *testing.T) {
		g := newDrainer()
		for range 100 {
			g.add(t.Context())
		}
		time.AfterFunc(time.Second, g.skip)
		began := time.Now()
		g.drain(t.Context(), g.stop(), time.Hour)
		if counted := time.Since(began); counted != time.Second {
			t.Errorf("hurried after a second, it takes %v", counted)
		}
		g.skip() // again
	})
}

// A node that stops tells a client that comes so, and lets those that are there go with amqp:connection:forced, at different times.
func TestG12DrainClosesConnectionsGradually(t *testing.T) {
	mostlyWaits(t)
	routers := build(t, func(c *Config) { c.Drain = time.Minute })
	r := routers[0]
	ctx, stop := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- r.Run(ctx) }()
	var conns []*goamqp.Conn
	for range 21 {
		conn, err := goamqp.Dial(background(t), r.url(), nil)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		conns = append(conns, conn)
	}
	began := time.Now()
	stop()
	eventually(t, "the node is stopping", func() bool {
		r.drainer.mu.Lock()
		defer r.drainer.mu.Unlock()
		return r.drainer.stopping
	})
	late, err := goamqp.Dial(background(t), r.url(), nil)
	if err == nil { // go-amqp has seen our open, and not yet the close behind it
		defer late.Close()
		_, err = late.NewSession(background(t), nil)
	}
	if e := remoteError(err); e == nil || e.Condition != goamqp.ErrCondConnectionForced || !strings.Contains(e.Description, "is stopping") {
		t.Errorf("a client that comes late is told %v", err)
	}
	if n := counter(t, r.metrics.refused.WithLabelValues(refusedStopping)); n != 1 {
		t.Errorf("%v refusals are counted, not 1", n)
	}
	var ends []time.Duration
	for _, conn := range conns {
		<-conn.Done()
		ends = append(ends, time.Since(began))
		if e := remoteError(conn.Err()); e == nil || e.Condition != goamqp.ErrCondConnectionForced {
			t.Errorf("a client that was here is told %v", conn.Err())
		}
	}
	if last := slices.Max(ends); last < 20*maxDrainGap-10*time.Millisecond || last > 10*time.Second {
		t.Errorf("21 clients leave after %v", ends)
	}
	if err := <-done; err != nil {
		t.Error(err)
	}
}

// remoteError is what the node said when it closed the connection.
func remoteError(err error) *goamqp.Error {
	var e *goamqp.ConnError
	if errors.As(err, &e) {
		return e.RemoteErr
	}
	return nil
}
