package router

import (
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// drainer tracks the connections of clients and edges. At shutdown, and when the node is drained, it closes them one by
// one, so that they do not all reconnect to the other nodes at once.
type drainer struct {
	node     string
	skipped  chan struct{} // closed by skip
	skipOnce sync.Once

	mu       sync.Mutex
	conns    map[*drainedConn]struct{}
	stopping bool               // new connections are refused for good
	resume   context.CancelFunc // ends the drain that setDrained began; new connections are refused unless it is nil
	wg       sync.WaitGroup     // counts conns
}

// drainedConn is a tracked connection. close ends it with amqp:connection:forced.
type drainedConn struct{ close context.CancelCauseFunc }

// maxDrainGap is the longest pause between closing two connections. Ten reconnects a second are harmless, and a node
// with few clients should stop quickly.
const maxDrainGap = 100 * time.Millisecond

func newDrainer(node string) *drainer {
	return &drainer{node: node, skipped: make(chan struct{}), conns: map[*drainedConn]struct{}{}}
}

// add registers a connection, and returns the context with which to run it. The caller must call done when the
// connection has ended. The refusal is not nil if the node is stopping or drained.
func (dr *drainer) add(ctx context.Context) (_ context.Context, done func(), refusal *amqp.Error) {
	dr.mu.Lock()
	defer dr.mu.Unlock()
	if dr.stopping || dr.resume != nil {
		return nil, nil, dr.reasonLocked()
	}
	ctx, cancel := context.WithCancelCause(ctx)
	x := &drainedConn{cancel}
	dr.conns[x] = struct{}{}
	dr.wg.Add(1)
	return ctx, func() {
		dr.mu.Lock()
		delete(dr.conns, x)
		dr.mu.Unlock()
		cancel(nil)
		dr.wg.Done()
	}, nil
}

// reasonLocked returns the error with which connections are closed and refused.
func (dr *drainer) reasonLocked() *amqp.Error {
	state := "drained"
	if dr.stopping {
		state = "stopping"
	}
	return amqp.Errorf(amqp.ErrCondConnectionForced, "node %s is %s; connect to another node", dr.node, state)
}

// setDrained begins to refuse new connections and to close the open ones in the background, over at most d, or ends that.
// It reports whether the state has changed, which it does not once the node is stopping.
func (dr *drainer) setDrained(drained bool, d time.Duration) (changed bool) {
	dr.mu.Lock()
	defer dr.mu.Unlock()
	switch {
	case dr.stopping || drained == (dr.resume != nil):
		return false
	case drained:
		var ctx context.Context
		ctx, dr.resume = context.WithCancel(context.Background())
		go dr.drain(ctx, dr.shuffledLocked(), d) // it ends with the last of these connections
	default:
		dr.resume()
		dr.resume = nil
	}
	return true
}

// state reports whether the node is drained, and the number of open connections.
func (dr *drainer) state() (drained bool, conns int) {
	dr.mu.Lock()
	defer dr.mu.Unlock()
	return dr.resume != nil, len(dr.conns)
}

// stop refuses new connections from now on, and returns the open ones in random order.
func (dr *drainer) stop() []*drainedConn {
	dr.mu.Lock()
	defer dr.mu.Unlock()
	dr.stopping = true
	return dr.shuffledLocked()
}

func (dr *drainer) shuffledLocked() []*drainedConn {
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
		dr.close(x)
	}
}

func (dr *drainer) close(x *drainedConn) {
	dr.mu.Lock()
	defer dr.mu.Unlock()
	x.close(dr.reasonLocked())
}

// closeAll closes all remaining connections and waits until they have ended.
func (dr *drainer) closeAll() {
	for _, x := range dr.stop() {
		dr.close(x)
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
