package clients

import (
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/storage/tick"
)

// drainer tracks the connections of clients and edges. At shutdown, and when the node is drained, the drainer lets each
// connection finish its work (drain_work.go) and then closes the connection.
//
// The connections take turns, so that the clients do not all reconnect to the other nodes at once. The turns are spread over the
// first four fifths of the drain period (Config.Drain), and are at most maxDrainGap (100 ms) apart. With a period of 30 s, the
// turns of 1,000 connections are 24 ms apart, whereas 50 connections all get their turns within 5 s.
type drainer struct {
	node    string
	skipped context.Context // canceled by drainer.skip
	skip    func()          // makes a drain close the remaining connections immediately

	mu       sync.Mutex
	conns    map[*drainedConn]struct{}
	stopping bool               // new connections are refused permanently
	resume   context.CancelFunc // resume cancels the drain that setDrained began. New connections are refused while resume is not nil.
	finished chan struct{}      // closed when the latest drain has returned
	wg       sync.WaitGroup     // counts conns
}

// drainedConn is a connection that the drainer tracks. Calling its close function ends the connection with
// amqp:connection:forced.
type drainedConn struct {
	work  finisher
	close context.CancelCauseFunc
}

// finisher completes the work of one connection. Its methods are never called concurrently.
type finisher interface {
	// begin stops new work. It reports whether the connection should be among the first to move to another node.
	begin() (urgent bool)
	// finish returns when the connection can be closed without harm, or ctx has ended.
	finish(ctx context.Context, period drainPeriod)
	// resume undoes begin and finish. It returns false if it is too late, and the connection must be closed.
	resume() bool
}

// drainPeriod is the interval within which a drain closes all connections.
type drainPeriod struct {
	start  time.Time
	length time.Duration
}

// maxDrainGap is the longest pause between the turns of two connections. Ten reconnects a second are harmless, and a
// node with few clients should stop quickly.
const maxDrainGap = 100 * time.Millisecond

func newDrainer(node string) *drainer {
	dr := &drainer{node: node, conns: map[*drainedConn]struct{}{}, finished: make(chan struct{})}
	dr.skipped, dr.skip = context.WithCancel(context.Background())
	close(dr.finished)
	return dr
}

// add registers a connection, and returns the context in which the connection must run. The caller must call done when the
// connection has ended. If the node is stopping or drained, add returns only a refusal.
func (dr *drainer) add(ctx context.Context, work finisher) (_ context.Context, done func(), refusal *amqp.Error) {
	dr.mu.Lock()
	defer dr.mu.Unlock()
	if dr.stopping || dr.resume != nil {
		return nil, nil, dr.reasonLocked()
	}
	ctx, cancel := context.WithCancelCause(ctx)
	x := &drainedConn{work: work, close: cancel}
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

// setDrained(true, d) starts to refuse new connections, and closes the open connections in the background, over at most d.
// setDrained(false, d) cancels such a drain. The result reports whether the state has changed. Once the node is stopping, the
// state never changes.
func (dr *drainer) setDrained(drained bool, d time.Duration) (changed bool) {
	dr.mu.Lock()
	defer dr.mu.Unlock()
	switch {
	case dr.stopping || drained == (dr.resume != nil):
		return false
	case drained:
		var ctx context.Context
		ctx, dr.resume = context.WithCancel(context.Background())
		dr.startLocked(ctx, d)
	default:
		dr.resume()
		dr.resume = nil
	}
	return true
}

func (dr *drainer) state() (drained bool, conns int) {
	dr.mu.Lock()
	defer dr.mu.Unlock()
	return dr.resume != nil, len(dr.conns)
}

// stop permanently refuses new connections, and drains the open connections over at most d, unless setDrained has already started
// a drain. The returned channel is closed when the drain has ended.
func (dr *drainer) stop(ctx context.Context, d time.Duration) <-chan struct{} {
	dr.mu.Lock()
	defer dr.mu.Unlock()
	dr.stopping = true
	if dr.resume == nil {
		dr.startLocked(ctx, d)
	}
	return dr.finished
}

func (dr *drainer) startLocked(ctx context.Context, d time.Duration) {
	all := slices.Collect(maps.Keys(dr.conns))
	previous := dr.finished
	finished := make(chan struct{})
	dr.finished = finished
	go func() {
		defer close(finished)
		<-previous // Wait for the previous drain, which was canceled but may still be resuming these connections.
		dr.drain(ctx, all, drainPeriod{start: time.Now(), length: d})
	}()
}

// drain closes the connections within the period. If ctx is canceled first, the remaining connections resume their work.
func (dr *drainer) drain(ctx context.Context, all []*drainedConn, period drainPeriod) {
	waiting, stopWaiting := context.WithTimeout(ctx, period.length)
	defer stopWaiting()
	defer context.AfterFunc(dr.skipped, stopWaiting)()

	gap := min(period.length*4/5/time.Duration(max(1, len(all))), maxDrainGap)
	var wg sync.WaitGroup
	turns := 0
	for _, x := range beginAll(all) {
		if !dr.isOpen(x) {
			continue
		}
		tick.Sleep(waiting, time.Until(period.start.Add(time.Duration(turns)*gap)))
		turns++
		wg.Go(func() {
			x.work.finish(waiting, period)
			if undone := ctx.Err() != nil; !undone || !x.work.resume() {
				dr.close(x)
			}
		})
	}
	wg.Wait()
}

// beginAll stops new work on all connections, and returns the connections in the order of their turns. Two kinds go first:
// consumers, which receive nothing until they have moved to another node, and clients that await replies, which need longer to
// finish. Otherwise the order is random.
func beginAll(all []*drainedConn) []*drainedConn {
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	var urgent, others []*drainedConn
	for _, x := range all {
		if x.work.begin() {
			urgent = append(urgent, x)
		} else {
			others = append(others, x)
		}
	}
	return append(urgent, others...)
}

func (dr *drainer) close(x *drainedConn) {
	dr.mu.Lock()
	defer dr.mu.Unlock()
	x.close(dr.reasonLocked())
}

func (dr *drainer) closeAll() {
	dr.skip()
	<-dr.stop(context.Background(), 0)
	dr.wg.Wait()
}

func (dr *drainer) isOpen(x *drainedConn) bool {
	dr.mu.Lock()
	defer dr.mu.Unlock()
	_, open := dr.conns[x]
	return open
}

// Drain permanently refuses new connections, lets the clients finish their work, and closes the connections gradually. It returns
// when all connections are closed or ctx is done.
func (srv *Server) Drain(ctx context.Context) {
	srv.drainMu.Lock()
	srv.setLeaving(true)
	if _, open := srv.drainer.state(); open > 0 {
		srv.cfg.Logger.Info("draining client connections", "connections", open, "within", srv.cfg.Drain)
	}
	finished := srv.drainer.stop(context.WithoutCancel(ctx), srv.cfg.Drain)
	srv.drainMu.Unlock()
	select {
	case <-finished:
	case <-ctx.Done():
	}
}

// setLeaving tells the other routers whether to send new clients and requests elsewhere.
func (srv *Server) setLeaving(leaving bool) {
	srv.fwd.Table.SetLeaving(leaving)
	srv.peers.SetDraining(leaving)
}

// SetDrained takes the server out of service, or returns it to service.
// SetDrained(true) refuses new connections and starts a drain in the background. SetDrained(false) cancels the drain and accepts
// connections again. SetDrained does not block.
func (srv *Server) SetDrained(drained bool) {
	srv.drainMu.Lock()
	defer srv.drainMu.Unlock()
	if !srv.drainer.setDrained(drained, srv.cfg.Drain) {
		return
	}
	srv.setLeaving(drained)
	if drained {
		srv.cfg.Logger.Info("node is drained: moving its clients and edges to other nodes", "within", srv.cfg.Drain)
	} else {
		srv.cfg.Logger.Info("node accepts clients and edges again")
	}
}

// Drained returns the last value given to SetDrained, and the number of open connections of clients and edges.
func (srv *Server) Drained() (drained bool, connections int) { return srv.drainer.state() }

// SkipDrain makes every drain close the remaining connections at once, regardless of Config.Drain.
func (srv *Server) SkipDrain() { srv.drainer.skip() }

// CloseAll closes the remaining connections of clients and edges, and waits until they have ended.
func (srv *Server) CloseAll() { srv.drainer.closeAll() }
