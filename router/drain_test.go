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
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// noWork is the finisher of an idle connection.
type noWork struct{}

func (noWork) begin() bool                         { return false }
func (noWork) finish(context.Context, drainPeriod) {}
func (noWork) resume() bool                        { return true }

// A drain closes idle connections at even intervals, in random order, within four fifths of the drain period. A few
// connections take less time.
func TestDrainSpreadsCloses(t *testing.T) {
	for name, x := range map[string]struct {
		conns  int
		within time.Duration
		last   time.Duration // when the last connection is closed
	}{
		"nobody":                {0, time.Hour, 0},
		"one":                   {1, time.Hour, 0},
		"few":                   {11, time.Hour, time.Second},
		"many":                  {1000, 5 * time.Second, 3996 * time.Millisecond},
		"at once":               {1000, 0, 0},
		"few in a short period": {10, 100 * time.Millisecond, 72 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			testenv.Synctest(t, func(t *testing.T) {
				g := newDrainer("a")
				began := time.Now()
				var mu sync.Mutex
				var order []int
				var times []time.Duration
				for i := range x.conns {
					ctx, done, refusal := g.add(t.Context(), noWork{})
					if refusal != nil {
						t.Fatal("add refused a connection")
					}
					context.AfterFunc(ctx, func() {
						mu.Lock()
						defer mu.Unlock()
						order, times = append(order, i), append(times, time.Since(began))
						done()
					})
				}
				<-g.stop(t.Context(), x.within)
				synctest.Wait()
				if len(order) != x.conns || len(g.conns) != 0 {
					t.Fatalf("%d of %d connections closed, %d remain", len(order), x.conns, len(g.conns))
				}
				if elapsed := time.Since(began); elapsed != x.last {
					t.Errorf("the last connection closed after %v, want %v", elapsed, x.last)
				}
				if x.conns > 100 && slices.IsSorted(order) {
					t.Error("connections closed in the order in which they opened")
				}
				for i, at := range times {
					if want := x.last * time.Duration(i) / time.Duration(max(1, x.conns-1)); at != want {
						t.Fatalf("connection %d closed after %v, want %v", i, at, want)
					}
				}
				if _, _, refusal := g.add(t.Context(), noWork{}); refusal == nil {
					t.Error("add accepted a connection during the drain")
				}
			})
		})
	}
}

// Connections that close by themselves take no drain time, and skip ends the wait.
func TestDrainEndsEarly(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
		g := newDrainer("a")
		for range 100 {
			_, done, _ := g.add(t.Context(), noWork{})
			time.AfterFunc(time.Second, done)
		}
		began := time.Now()
		<-g.stop(t.Context(), time.Hour)
		if elapsed := time.Since(began); elapsed > 1100*time.Millisecond {
			t.Errorf("drain took %v, want about 1s", elapsed)
		}
	})
	testenv.Synctest(t, func(t *testing.T) {
		g := newDrainer("a")
		for range 100 {
			g.add(t.Context(), noWork{})
		}
		time.AfterFunc(time.Second, g.skip)
		began := time.Now()
		<-g.stop(t.Context(), time.Hour)
		if elapsed := time.Since(began); elapsed != time.Second {
			t.Errorf("skipped drain took %v, want 1s", elapsed)
		}
		g.skip() // a second call is harmless
	})
}

// Resuming ends a drain that is under way.
func TestDrainResumes(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
		g := newDrainer("a")
		for range 100 {
			ctx, done, _ := g.add(t.Context(), noWork{})
			context.AfterFunc(ctx, done)
		}
		g.setDrained(true, time.Hour)
		time.Sleep(9*maxDrainGap + maxDrainGap/2)
		g.setDrained(false, time.Hour)
		time.Sleep(time.Hour)
		if drained, open := g.state(); drained || open != 90 {
			t.Errorf("drained: %t, with %d connections; want 90", drained, open)
		}
	})
}

// A stopping node refuses new clients and closes existing connections one at a time, with amqp:connection:forced.
func TestG12DrainClosesConnectionsGradually(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := build(t, func(c *Config) { c.Drain = time.Minute })
		r := routers[0]
		ctx, stop := context.WithCancel(context.Background())
		done := make(chan error, 1)
		go func() { done <- r.Run(ctx) }()
		var conns []*goamqp.Conn
		for range 21 {
			conn, err := dialAMQP(t, r.cfg.Clients, nil)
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
		late, err := dialAMQP(t, r.cfg.Clients, nil)
		if err == nil { // go-amqp has read our open frame but not yet the close that follows it
			defer late.Close()
			if late.Properties()["amqp:connection-establishment-failed"] != true {
				t.Errorf("late client: the open has the properties %v, which do not announce the refusal", late.Properties())
			}
			_, err = late.NewSession(background(t), nil)
		}
		if e := remoteError(err); e == nil || e.Condition != goamqp.ErrCondConnectionForced || !strings.Contains(e.Description, "is stopping") {
			t.Errorf("late client: got %v, want amqp:connection:forced", err)
		}
		if n := counter(t, r.metrics.refused.WithLabelValues(refusedStopping)); n != 1 {
			t.Errorf("got %v refusals, want 1", n)
		}
		var ends []time.Duration
		for _, conn := range conns {
			<-conn.Done()
			ends = append(ends, time.Since(began))
			if e := remoteError(conn.Err()); e == nil || e.Condition != goamqp.ErrCondConnectionForced {
				t.Errorf("existing client: got %v, want amqp:connection:forced", conn.Err())
			}
		}
		if last := slices.Max(ends); last < 20*maxDrainGap-10*time.Millisecond || last > 10*time.Second {
			t.Errorf("21 clients were closed after %v, want a gradual drain", ends)
		}
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

// remoteError returns the error with which the node closed the connection.
func remoteError(err error) *goamqp.Error {
	var e *goamqp.ConnError
	if errors.As(err, &e) {
		return e.RemoteErr
	}
	return nil
}
