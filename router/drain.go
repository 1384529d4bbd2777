package router

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"
)

// drainer are the connections of clients, and of edges with theirs, that have been let in. When the node stops they are asked to leave one after another, so
// that the other nodes are not met by all of them at once.
type drainer struct {
	skipped  chan struct{} // closed when there is no time left for that
	skipOnce sync.Once

	mu       sync.Mutex
	conns    map[*drainedConn]struct{}
	stopping bool           // nobody is let in any more
	wg       sync.WaitGroup // as many as are here
}

// drainedConn is one connection: leave closes it with amqp:connection:forced.
type drainedConn struct{ close context.CancelFunc }

// maxDrainGap is the longest pause between two connections: ten reconnects a second burden nobody, so a node with few clients stops soon.
const maxDrainGap = 100 * time.Millisecond

func newDrainer() *drainer {
	return &drainer{skipped: make(chan struct{}), conns: map[*drainedConn]struct{}{}}
}

// add lets a connection in, whose context the returned one is to be; false if the node is stopping. Who was let in calls left.
func (g *drainer) add(ctx context.Context) (_ context.Context, left func(), ok bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.stopping {
		return nil, nil, false
	}
	ctx, cancel := context.WithCancel(ctx)
	x := &drainedConn{cancel}
	g.conns[x] = struct{}{}
	g.wg.Add(1)
	return ctx, func() {
		g.mu.Lock()
		delete(g.conns, x)
		g.mu.Unlock()
		cancel()
		g.wg.Done()
	}, true
}

// stop lets nobody in any more, and returns who is here, in random order.
func (g *drainer) stop() []*drainedConn {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.stopping = true
	all := make([]*drainedConn, 0, len(g.conns))
	for x := range g.conns {
		all = append(all, x)
	}
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all
}

// drain asks all who are here to leave, spread over d at most, and returns when all have been asked, or ctx is done, or there is no time left.
func (g *drainer) drain(ctx context.Context, all []*drainedConn, d time.Duration) {
	gap := min(d/time.Duration(max(1, len(all))), maxDrainGap)
	next := time.NewTicker(max(gap, 1))
	defer next.Stop()
	for i, x := range all {
		if !g.isOpen(x) {
			continue
		}
		if i > 0 && gap > 0 {
			select {
			case <-ctx.Done():
				return
			case <-g.skipped:
				return
			case <-next.C:
			}
		}
		x.close()
	}
}

// closeAll has all leave at once who are still here, and returns when they have.
func (g *drainer) closeAll() {
	for _, x := range g.stop() {
		x.close()
	}
	g.wg.Wait()
}

func (g *drainer) isOpen(x *drainedConn) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	_, here := g.conns[x]
	return here
}

// skip ends shed.
func (g *drainer) skip() { g.skipOnce.Do(func() { close(g.skipped) }) }
