package router

import (
	"context"
	"errors"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
)

// How an edge finds a node to be below, keeps the connection, and goes to a better one.

const (
	// betterEvery is how often an edge looks whether a better node than the one above it is back.
	betterEvery = 15 * time.Second
	// nextAfter is how long one node is waited for before the next is tried beside it.
	nextAfter = 300 * time.Millisecond
)

// run keeps a connection to a node above until ctx is done.
func (u *uplink) run(ctx context.Context) {
	const least, most = 50 * time.Millisecond, time.Second
	for pause := least; ctx.Err() == nil; {
		began := time.Now()
		for a := u.find(ctx, ctx, u.rungs(nil)); a != nil; {
			u.begin(a)
			a = u.stay(ctx, a)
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

// stay returns when a connection has ended: with the one to a better node for which it was, or nil.
func (u *uplink) stay(ctx context.Context, a *ascent) (better *ascent) {
	every, leave := u.betterEvery, a.leave
	for better == nil {
		again := time.NewTimer(every/2 + rand.N(every))
		select {
		case <-a.over:
			again.Stop()
			return nil
		case <-leave:
			again.Stop()
			every, leave = 100*time.Millisecond, nil // any other will do, and this one does not let anybody in any more
		case <-again.C:
		}
		rungs := u.rungs(a)
		if leave == nil {
			rungs = u.rungs(nil)
		}
		if len(rungs) > 0 {
			trying, stop := context.WithCancel(ctx)
			u.climbs.Go(func() {
				select {
				case <-a.over:
					stop() // any node will do
				case <-trying.Done():
				}
			})
			better = u.find(ctx, trying, rungs)
			stop()
		}
	}
	u.rest(a)
	a.conn.Close(nil) // the other one takes over when nothing more comes by this one: so nothing comes twice
	<-a.over
	return better
}

// restFor is how long what is published waits for a better node, so that there are answers for what is on its way by the one before.
const restFor = time.Second

// rest has nothing more published by a connection that is given up, and waits for the answers.
func (u *uplink) rest(a *ascent) {
	a.resting.Store(true)
	for end := time.Now().Add(restFor); u.expects() && time.Now().Before(end); {
		select {
		case <-a.over:
			return
		case <-time.After(2 * time.Millisecond):
		}
	}
}

// expects tells whether answers from the node above are still to come.
func (u *uplink) expects() bool {
	u.mu.Lock()
	addresses, busy := slices.Collect(maps.Values(u.addresses)), false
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

// rung is an uplink that is tried.
type rung struct {
	place  int
	choice bool // only a node that is in touch with the cluster will do
}

// rungs are the uplinks that are better than the one in use, the best first. If the node there is cut off from the cluster, any other that is not is better, too. nil: any will do.
func (u *uplink) rungs(used *ascent) (all []rung) {
	cut := used != nil && used.cut.Load() > 0
	for i := range u.cfg.Uplinks {
		switch {
		case used == nil:
			all = append(all, rung{place: i})
		case i < used.place:
			all = append(all, rung{i, !cut})
		case i > used.place && cut:
			all = append(all, rung{i, true})
		}
	}
	return all
}

// find connects to the first node that is there at some of them. The connection lasts until ctx is done; trying bounds the search. nil: there is none.
func (u *uplink) find(ctx, trying context.Context, rungs []rung) *ascent {
	trying, stop := context.WithCancel(trying)
	defer stop()
	found := make(chan *ascent, len(rungs))
	for i, x := range rungs {
		u.climbs.Go(func() {
			select {
			case <-trying.Done():
			case <-time.After(time.Duration(i) * nextAfter):
			}
			found <- u.climb(ctx, trying, x)
		})
	}
	var first *ascent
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

// climb connects to a node above, which is not in use before begin; see find.
func (u *uplink) climb(ctx, trying context.Context, x rung) *ascent {
	cfg := &u.router.cfg
	timed, cancel := context.WithTimeout(trying, cfg.PeerIdleTimeout)
	defer cancel()
	address := u.cfg.Uplinks[x.place]
	nc, err := cfg.DialNode(timed, Peer{Address: address})
	if err == nil {
		if _, err = io.WriteString(nc, edgePreface); err != nil {
			nc.Close()
		}
	}
	if err != nil {
		if trying.Err() == nil {
			u.failed(address, "", err)
		}
		return nil
	}
	a := &ascent{uplink: u, number: u.ascents.Add(1), address: address, place: x.place, ready: make(chan struct{}), over: make(chan struct{}), leave: make(chan struct{})}
	c := edgeConfig(u.router)
	c.Properties[propEdgeSince], c.Properties[propEdgeStart] = uint64(time.Now().UnixMicro()), u.cfg.Incarnation
	if x.choice {
		c.Properties[propEdgeChoice] = true
	}
	a.conn = endpoint.Client(nc, c, a)
	u.climbs.Go(func() {
		defer close(a.over)
		err := a.conn.Run(ctx)
		cfg.Logger.Debug("connection to a node above ended", "address", address, "error", err)
		if ctx.Err() == nil {
			u.refusedBy(a, err)
		}
	})
	select {
	case <-a.ready:
		u.mu.Lock()
		delete(u.failures, address)
		u.mu.Unlock()
		return a
	case <-a.over:
	case <-timed.Done():
		if trying.Err() == nil {
			u.failed(address, "", errors.New("it does not answer as a node does"))
		}
		a.given.Store(true)
		a.conn.Abort()
		<-a.over
	}
	return nil
}

// refusedBy notes why there was no connection, if it was never ready.
func (u *uplink) refusedBy(a *ascent, err error) {
	var theirs *endpoint.PeerError
	var ours *endpoint.LocalError
	select {
	case <-a.ready:
		return
	default:
	}
	switch {
	case errors.As(err, &theirs), errors.As(err, &ours):
		u.failed(a.address, err.Error(), err)
	case err != nil && !a.given.Load():
		u.failed(a.address, "", err)
	}
}

// failed tells operators why a node does not take this edge, which is most likely theirs to mend: once, and not with each attempt. Of what the network says, which is never twice the same, kind is "".
func (u *uplink) failed(address, kind string, err error) {
	u.mu.Lock()
	before, again := u.failures[address]
	u.failures[address] = kind
	u.mu.Unlock()
	if !again || kind != "" && kind != before {
		u.router.cfg.Logger.Warn("a node does not take this edge", "address", address, "error", err)
	}
}
