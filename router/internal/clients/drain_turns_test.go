package clients

import (
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// noWork is the finisher of an idle connection.
type noWork struct{}

func (noWork) begin() bool { return false }

func (noWork) finish(context.Context, drainPeriod) {}

func (noWork) resume() bool { return true }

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
			synctest.Test(t, func(t *testing.T) {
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
	synctest.Test(t, func(t *testing.T) {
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
	synctest.Test(t, func(t *testing.T) {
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
	synctest.Test(t, func(t *testing.T) {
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
