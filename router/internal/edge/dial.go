package edge

import (
	"context"
	"errors"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// How an edge finds a node to be below, keeps the connection, and goes to a better one.

const (
	// failbackInterval is how often an edge looks whether a better node than the one above it is back.
	failbackInterval = 15 * time.Second
	// dialStagger is how long one node is waited for before the next is tried beside it.
	dialStagger = 300 * time.Millisecond
)

// Run keeps a connection to a node above until ctx is done.
func (u *Uplink) Run(ctx context.Context) {
	defer u.wg.Wait()
	const least, most = 50 * time.Millisecond, time.Second
	for pause := least; ctx.Err() == nil; {
		began := time.Now()
		for a := u.dialAny(ctx, ctx, u.candidates(nil)); a != nil; {
			u.activate(a)
			a = u.keepConn(ctx, a)
		}
		if time.Since(began) > 5*time.Second {
			pause = least
		}
		select {
		case <-ctx.Done():
		case <-time.After(pause/2 + rand.N(pause)):
		}
		pause = min(2*pause, most)
	}
}

// keepConn returns when a connection has ended: with the one to a better node for which it was, or nil.
func (u *Uplink) keepConn(ctx context.Context, a *uplinkConn) (better *uplinkConn) {
	every, leave := u.failbackInterval, a.leave
	for better == nil {
		again := time.NewTimer(every/2 + rand.N(every))
		select {
		case <-a.done:
			again.Stop()
			return nil
		case <-leave:
			again.Stop()
			every, leave = 100*time.Millisecond, nil // any other will do, and this one does not let anybody in any more
		case <-again.C:
		}
		rungs := u.candidates(a)
		if leave == nil {
			rungs = u.candidates(nil)
		}
		if len(rungs) > 0 {
			trying, stop := context.WithCancel(ctx)
			u.wg.Go(func() {
				select {
				case <-a.done:
					stop() // any node will do
				case <-trying.Done():
				}
			})
			better = u.dialAny(ctx, trying, rungs)
			stop()
		}
	}
	u.quiesce(a)
	a.conn.Close(nil) // the other one takes over when nothing more comes by this one: so nothing comes twice
	<-a.done
	return better
}

// quiesceTimeout is how long what is published waits for a better node, so that there are answers for what is on its way by the one before.
const quiesceTimeout = time.Second

// quiesce has nothing more published by a connection that is given up, and waits for the answers.
func (u *Uplink) quiesce(a *uplinkConn) {
	a.quiescing.Store(true)
	for end := time.Now().Add(quiesceTimeout); u.awaitsOutcomes() && time.Now().Before(end); {
		select {
		case <-a.done:
			return
		case <-time.After(2 * time.Millisecond):
		}
	}
}

// awaitsOutcomes tells whether answers from the node above are still to come.
func (u *Uplink) awaitsOutcomes() bool {
	u.mu.Lock()
	addresses, busy := slices.Collect(maps.Values(u.publishers)), false
	for x := range u.large {
		busy = busy || x.begun
	}
	u.mu.Unlock()
	for _, w := range addresses {
		w.mu.Lock()
		busy = busy || w.head < w.next
		w.mu.Unlock()
	}
	return busy
}

// candidate is an uplink that is tried.
type candidate struct {
	index       int
	needsQuorum bool // only a node that is in touch with the cluster will do
}

// candidates are the uplinks that are better than the one in use, the best first. If the node there is cut off from the cluster, any other that is not is better, too. nil: any will do.
func (u *Uplink) candidates(used *uplinkConn) (all []candidate) {
	cut := used != nil && used.partitionedAt.Load() > 0
	for i := range u.cfg.Uplinks {
		switch {
		case used == nil:
			all = append(all, candidate{index: i})
		case i < used.index:
			all = append(all, candidate{i, !cut})
		case i > used.index && cut:
			all = append(all, candidate{i, true})
		}
	}
	return all
}

// dialAny connects to the first node that is there at some of them. The connection lasts until ctx is done; trying bounds the search. nil: there is none.
func (u *Uplink) dialAny(ctx, trying context.Context, rungs []candidate) *uplinkConn {
	trying, stop := context.WithCancel(trying)
	defer stop()
	found := make(chan *uplinkConn, len(rungs))
	for i, x := range rungs {
		u.wg.Go(func() {
			select {
			case <-trying.Done():
			case <-time.After(time.Duration(i) * dialStagger):
			}
			found <- u.dial(ctx, trying, x)
		})
	}
	var first *uplinkConn
	for range rungs {
		a := <-found
		switch {
		case a == nil:
		case first == nil:
			first = a
			stop()
		default: // both were there at once
			a.conn.Close(nil)
		}
	}
	return first
}

// dial connects to a node above, which is not in use before begin; see find.
func (u *Uplink) dial(ctx, trying context.Context, x candidate) *uplinkConn {
	cfg := u.local
	timed, cancel := context.WithTimeout(trying, cfg.IdleTimeout)
	defer cancel()
	address := u.cfg.Uplinks[x.index]
	nc, err := u.cfg.Dial(timed, address)
	if err == nil {
		if _, err = io.WriteString(nc, wire.EdgePreface); err != nil {
			nc.Close()
		}
	}
	if err != nil {
		if trying.Err() == nil {
			u.logFailure(address, "", err)
		}
		return nil
	}
	a := &uplinkConn{uplink: u, number: u.connSeq.Add(1), address: address, index: x.index, ready: make(chan struct{}), done: make(chan struct{}), leave: make(chan struct{})}
	c := u.local.EdgeConfig()
	c.Properties[wire.PropEdgeSince], c.Properties[wire.PropEdgeIncarnation] = uint64(time.Now().UnixMicro()), u.cfg.Incarnation
	if x.needsQuorum {
		c.Properties[wire.PropEdgeNeedsQuorum] = true
	}
	a.conn = endpoint.Client(nc, c, a)
	u.wg.Go(func() {
		defer close(a.done)
		err := a.conn.Run(ctx)
		cfg.Logger.Debug("connection to a node above ended", "address", address, "error", err)
		if ctx.Err() == nil {
			u.handshakeFailed(a, err)
		}
	})
	select {
	case <-a.ready:
		u.mu.Lock()
		delete(u.failures, address)
		u.mu.Unlock()
		return a
	case <-a.done:
	case <-timed.Done():
		if trying.Err() == nil {
			u.logFailure(address, "", errors.New("it does not answer as a node does"))
		}
		a.aborted.Store(true)
		a.conn.Abort()
		<-a.done
	}
	return nil
}

// handshakeFailed notes why there was no connection, if it was never ready.
func (u *Uplink) handshakeFailed(a *uplinkConn, err error) {
	var theirs *endpoint.PeerError
	var ours *endpoint.LocalError
	select {
	case <-a.ready:
		return
	default:
	}
	switch {
	case errors.As(err, &theirs), errors.As(err, &ours):
		u.logFailure(a.address, err.Error(), err)
	case err != nil && !a.aborted.Load():
		u.logFailure(a.address, "", err)
	}
}

// logFailure tells operators why a node does not take this edge, which is most likely theirs to mend: once, and not with each attempt. Of what the network says, which is never twice the same, kind is "".
func (u *Uplink) logFailure(address, kind string, err error) {
	u.mu.Lock()
	before, again := u.failures[address]
	u.failures[address] = kind
	u.mu.Unlock()
	if !again || kind != "" && kind != before {
		u.local.Logger.Warn("a node does not take this edge", "address", address, "error", err)
	}
}
