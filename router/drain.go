package router

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"
)

// guests are the connections of clients, and of edges with theirs, that have been let in. When the node stops they are asked to leave one after another, so
// that the other nodes are not met by all of them at once.
type guests struct {
	hurried chan struct{} // closed when there is no time left for that
	hurry   sync.Once

	mu       sync.Mutex
	here     map[*guest]struct{}
	stopping bool           // nobody is let in any more
	staying  sync.WaitGroup // as many as are here
}

// guest is one connection: leave closes it with amqp:connection:forced.
type guest struct{ leave context.CancelFunc }

// shedGap is the longest pause between two connections: ten reconnects a second burden nobody, so a node with few clients stops soon.
const shedGap = 100 * time.Millisecond

func newGuests() *guests {
	return &guests{hurried: make(chan struct{}), here: map[*guest]struct{}{}}
}

// enter lets a connection in, whose context the returned one is to be; false if the node is stopping. Who was let in calls left.
func (g *guests) enter(ctx context.Context) (_ context.Context, left func(), ok bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.stopping {
		return nil, nil, false
	}
	ctx, cancel := context.WithCancel(ctx)
	x := &guest{cancel}
	g.here[x] = struct{}{}
	g.staying.Add(1)
	return ctx, func() {
		g.mu.Lock()
		delete(g.here, x)
		g.mu.Unlock()
		cancel()
		g.staying.Done()
	}, true
}

// stop lets nobody in any more, and returns who is here, in random order.
func (g *guests) stop() []*guest {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.stopping = true
	all := make([]*guest, 0, len(g.here))
	for x := range g.here {
		all = append(all, x)
	}
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all
}

// shed asks all who are here to leave, spread over d at most, and returns when all have been asked, or ctx is done, or there is no time left.
func (g *guests) shed(ctx context.Context, all []*guest, d time.Duration) {
	gap := min(d/time.Duration(max(1, len(all))), shedGap)
	next := time.NewTicker(max(gap, 1))
	defer next.Stop()
	for i, x := range all {
		if !g.isHere(x) {
			continue
		}
		if i > 0 && gap > 0 {
			select {
			case <-ctx.Done():
				return
			case <-g.hurried:
				return
			case <-next.C:
			}
		}
		x.leave()
	}
}

// empty has all leave at once who are still here, and returns when they have.
func (g *guests) empty() {
	for _, x := range g.stop() {
		x.leave()
	}
	g.staying.Wait()
}

func (g *guests) isHere(x *guest) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	_, here := g.here[x]
	return here
}

// hurryUp ends shed.
func (g *guests) hurryUp() { g.hurry.Do(func() { close(g.hurried) }) }
