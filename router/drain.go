package router

import (
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

// drainer tracks the connections of clients and edges. At shutdown it closes them one by one, so that they do not all
// reconnect to the other nodes at once.
type drainer struct {
	skipped  chan struct{} // closed by skip
	skipOnce sync.Once

	mu       sync.Mutex
	conns    map[*drainedConn]struct{}
	stopping bool           // new connections are refused
	wg       sync.WaitGroup // counts conns
}

// drainedConn is a tracked connection. close ends it with amqp:connection:forced.
type drainedConn struct{ close context.CancelFunc }

// maxDrainGap is the longest pause between closing two connections. Ten reconnects a second are harmless, and a node
// with few clients should stop quickly.
const maxDrainGap = 100 * time.Millisecond

func newDrainer() *drainer {
	return &drainer{skipped: make(chan struct{}), conns: map[*drainedConn]struct{}{}}
}

// add registers a connection, and returns the context with which to run it. The caller must call done when the
// connection has ended. ok is false if the node is stopping.
func (dr *drainer) add(ctx context.Context) (_ context.Context, done func(), ok bool) {
	dr.mu.Lock()
	defer dr.mu.Unlock()
	if dr.stopping {
		return nil, nil, false
	}
	ctx, cancel := context.WithCancel(ctx)
	x := &drainedConn{cancel}
	dr.conns[x] = struct{}{}
	dr.wg.Add(1)
	return ctx, func() {
		dr.mu.Lock()
		delete(dr.conns, x)
		dr.mu.Unlock()
		cancel()
		dr.wg.Done()
	}, true
}

// stop refuses new connections from now on, and returns the open ones in random order.
func (dr *drainer) stop() []*drainedConn {
	dr.mu.Lock()
	defer dr.mu.Unlock()
	dr.stopping = true
	all := slices.Collect(maps.Keys(dr.conns))
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all
}

// drain closes the connections, spread over at most d. It returns early if ctx is done or skip is called.
func (dr *drainer) drain(ctx context.Context, all []*drainedConn, d time.Duration) {
	gap := min(d/time.Duration(max(1, len(all))), maxDrainGap)
	next := time.NewTicker(max(gap, 1))
	defer next.Stop()
	for i, x := range all {
		if !dr.isOpen(x) {
			continue
		}
		if i > 0 && gap > 0 {
			select {
			case <-ctx.Done():
				return
			case <-dr.skipped:
				return
			case <-next.C:
			}
		}
		x.close()
	}
}

// closeAll closes all remaining connections and waits until they have ended.
func (dr *drainer) closeAll() {
	for _, x := range dr.stop() {
		x.close()
	}
	dr.wg.Wait()
}

func (dr *drainer) isOpen(x *drainedConn) bool {
	dr.mu.Lock()
	defer dr.mu.Unlock()
	_, open := dr.conns[x]
	return open
}

// skip makes drain return.
func (dr *drainer) skip() { dr.skipOnce.Do(func() { close(dr.skipped) }) }
