package edge

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/syncutil"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/storage/tick"
)

// An edge router reaches the network through one connection to an interior router. This file chooses that router, and switches to
// another when the connection fails or a better router is available. Options.Uplinks lists the routers to choose from.
//
// An edge dials Options.Uplinks in order of preference, dialStagger (300 ms) apart, and uses the first interior router that
// responds. Every 7.5 to 22.5 s, the edge then looks for a better router (see Uplink.candidates). A planned switch has these
// steps, which keep redeliveries and resends to a minimum:
//  1. The edge opens the new connection, but does not use it yet.
//  2. finishDeliveries lets the consumers settle their deliveries, for at most 10 s. This step is skipped if the old router has
//     asked the edge to leave, or has no quorum.
//  3. Uplink.quiesce stops publishing, and waits up to 1 s for the outcomes.
//  4. The edge closes the old connection, and activates the new connection.

const (
	// failbackInterval is the average time between attempts to reach a better interior router.
	failbackInterval = 15 * time.Second
	// dialStagger is the delay before the next uplink is dialed in parallel.
	dialStagger = 300 * time.Millisecond
	// A new connection must become ready within readyTimeoutFactor times the idle timeout (12 s by default). Becoming ready takes
	// several round trips and the transfer of all policies and users, which can exceed the idle timeout on a satellite link. The
	// handshake timeout and the idle timeout detect a silent router sooner.
	//
	// The limit must stay below wire.DuplicateNameTimeout (see maxFinishTimeout). A longer limit would also delay the failover,
	// because dialAny waits for its slowest attempt before any uplink is dialed again.
	readyTimeoutFactor = 4
)

// Run keeps a connection to an interior router until ctx is done, and returns when all connections have ended.
func (u *Uplink) Run(ctx context.Context) {
	defer u.wg.Wait()
	syncutil.Retry(ctx, time.Second, nil, func() {
		for a := u.dialAny(ctx, ctx, u.candidates(nil)); a != nil; {
			u.activate(a)
			a = u.keepConn(ctx, a)
		}
	})
}

// keepConn watches the active connection, and periodically looks for a better router. If it finds one, it closes the active
// connection and returns the new connection. It returns nil if the active connection ends by itself.
func (u *Uplink) keepConn(ctx context.Context, a *uplinkConn) (better *uplinkConn) {
	interval := u.failbackInterval
	leave := a.leave // nil once the interior router has asked the edge to leave
	for better == nil {
		select {
		case <-a.done:
			return nil
		case <-leave:
			// The current router has asked the edge to leave, so search more often, and among all uplinks instead of only the
			// better ones. The current router will not be chosen again, because it refuses new connections.
			interval = 100 * time.Millisecond
			leave = nil
		case <-time.After(interval/2 + rand.N(interval)):
			// The interval has jitter, so that the edges of a router do not all move at once.
		}
		candidates := u.candidates(a)
		if leave == nil {
			candidates = u.candidates(nil)
		}
		if len(candidates) > 0 {
			search, stop := context.WithCancel(ctx)
			u.wg.Go(func() {
				select {
				case <-a.done:
					stop() // The active connection has ended. Cancel this search, because Run will search among all uplinks.
				case <-search.Done():
				}
			})
			better = u.dialAny(ctx, search, candidates)
			stop()
		}
	}
	u.local.Logger.Info("switching to another interior router", "from", a.name, "to", better.name)
	// Let the consumers settle their deliveries, except in two cases. A router that asks the edge to leave has already given them
	// time to do so, and a router without a quorum cannot commit their outcomes.
	if leave != nil && a.partitionedAt.Load() == 0 {
		u.finishDeliveries(a, better.dialedAt)
	}
	u.quiesce(a)
	closeStart := time.Now()
	a.conn.Close(nil) // Close the old connection before Run activates the new connection, so that no message arrives over both.
	<-a.done
	if delay := time.Since(closeStart); delay > slowCloseThreshold {
		u.local.Logger.Warn("the switch was delayed because the previous interior router was slow to respond", "node", a.name,
			"delay", delay.Round(time.Millisecond))
	}
	return better
}

// slowCloseThreshold is how long closing the old connection may take during a switch before the edge logs a warning. A close
// normally takes one round trip.
const slowCloseThreshold = 2 * time.Second

// maxFinishTimeout bounds Config.FinishTimeout, the time that consumers get to settle before a switch. The edge is connected to
// two interior routers during that time, and also during the new connection's handshake, so the bound includes the handshake. If
// both connections lasted for wire.DuplicateNameTimeout, they would be reported as two edges with the same name.
const maxFinishTimeout = wire.DuplicateNameTimeout * 2 / 3

// finishDeliveries stops new deliveries on a connection, and waits until the clients have settled their open deliveries. A
// delivery that is still unsettled at the switch is redelivered. nextDialedAt is when the connection that replaces a was dialed.
func (u *Uplink) finishDeliveries(a *uplinkConn, nextDialedAt time.Time) {
	a.finishing.Store(true)
	_, subs, _ := u.snapshot()
	// Stop new deliveries: now that a.finishing is set, creditLocked withdraws each subscription's credit.
	for _, sub := range subs {
		sub.mu.Lock()
		sub.creditLocked()
		sub.mu.Unlock()
	}
	timeout := time.After(min(u.cfg.FinishTimeout, maxFinishTimeout-time.Since(nextDialedAt)))
	for slices.ContainsFunc(subs, (*subscription).hasOpenDeliveries) {
		select {
		case <-a.done:
			return
		case <-timeout:
			return
		case <-time.After(10 * time.Millisecond):
		}
	}
}

func (sub *subscription) hasOpenDeliveries() bool {
	sub.mu.Lock()
	defer sub.mu.Unlock()
	return len(sub.open) > 0
}

// quiesceTimeout is how long a switch waits for the outcomes of the publishes on the old connection. New publishes are delayed
// meanwhile.
const quiesceTimeout = time.Second

// quiesce stops publishing on a connection, and waits for the outstanding outcomes.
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

// awaitsOutcomes reports whether any publish has been sent and has no outcome.
func (u *Uplink) awaitsOutcomes() bool {
	u.mu.Lock()
	publishers := slices.Collect(maps.Values(u.publishers))
	busy := false
	for x := range u.large {
		busy = busy || x.begun
	}
	u.mu.Unlock()
	// uplinkPublisher.mu is taken before Uplink.mu, so this loop must run without u.mu.
	for _, up := range publishers {
		up.mu.Lock()
		busy = busy || up.next > 0
		up.mu.Unlock()
	}
	return busy
}

type candidate struct {
	index       int
	needsQuorum bool // accept the router only if it has a quorum
}

// candidates returns the uplinks that are better than the current connection, best first, or all uplinks if current is nil. If
// the current router has no quorum, any router with a quorum is better.
func (u *Uplink) candidates(current *uplinkConn) (all []candidate) {
	partitioned := current != nil && current.partitionedAt.Load() > 0
	for i := range u.cfg.Uplinks {
		switch {
		case current == nil:
			all = append(all, candidate{index: i})
		case i < current.index:
			// A preferred router is better, unless it lacks a quorum and the current router has a quorum.
			all = append(all, candidate{i, !partitioned})
		case i > current.index && partitioned:
			// A less preferred router is better only if it has a quorum and the current router does not.
			all = append(all, candidate{i, true})
		}
	}
	return all
}

// dialAny returns a connection to the first candidate that becomes ready, or nil. ctx bounds the life of that connection, whereas
// search bounds only the dialing and the handshake.
func (u *Uplink) dialAny(ctx, search context.Context, candidates []candidate) *uplinkConn {
	search, stop := context.WithCancel(search)
	defer stop()
	found := make(chan *uplinkConn, len(candidates))
	for i, x := range candidates {
		u.wg.Go(func() {
			tick.Sleep(search, time.Duration(i)*dialStagger)
			found <- u.dial(ctx, search, x)
		})
	}
	var first *uplinkConn
	// Wait for every attempt, even after one has succeeded, so that no second connection stays open.
	for range candidates {
		a := <-found
		switch {
		case a == nil:
		case first == nil:
			first = a
			stop()
		default: // two connections became ready at once
			a.conn.Close(nil)
		}
	}
	return first
}

// dial connects to one candidate and waits until the connection is ready. It returns nil on failure. See dialAny for
// the contexts.
func (u *Uplink) dial(ctx, search context.Context, x candidate) *uplinkConn {
	cfg := u.local
	dialing, cancel := context.WithTimeout(search, cfg.IdleTimeout)
	defer cancel()
	address := u.cfg.Uplinks[x.index]
	nc, err := u.cfg.Dial(dialing, address)
	if err == nil {
		if _, err = io.WriteString(nc, wire.EdgePreface); err != nil {
			nc.Close()
		}
	}
	if err != nil {
		if search.Err() == nil {
			u.logFailure(address, "", err)
		}
		return nil
	}
	a := &uplinkConn{uplink: u, number: u.connSeq.Add(1), address: address, index: x.index, dialedAt: time.Now(),
		ready: make(chan struct{}), done: make(chan struct{}), leave: syncutil.NewSignal()}
	c := u.local.EdgeConfig()
	c.Properties[wire.PropEdgeSince] = uint64(time.Now().UnixMicro())
	c.Properties[wire.PropEdgeIncarnation] = u.cfg.Incarnation
	c.Properties[wire.PropEdgeMemory] = u.fwd.Budget.Limit()
	if x.needsQuorum {
		c.Properties[wire.PropEdgeNeedsQuorum] = true
	}
	a.conn = endpoint.Client(nc, c, a)
	u.wg.Go(func() {
		defer close(a.done)
		err := a.conn.Run(ctx)
		cfg.Logger.Debug("uplink connection ended", "address", address, "error", err)
		if ctx.Err() == nil {
			u.handshakeFailed(a, err)
		}
	})
	readyTimeout := readyTimeoutFactor * cfg.IdleTimeout
	select {
	case <-a.ready:
		u.mu.Lock()
		delete(u.failures, address)
		u.mu.Unlock()
		return a
	case <-a.done:
		return nil
	case <-time.After(readyTimeout):
		u.logFailure(address, "", fmt.Errorf("the router's policies did not arrive within %v; check the network and the router's log",
			readyTimeout))
	case <-search.Done():
	}
	a.aborted.Store(true)
	a.conn.Abort()
	<-a.done
	return nil
}

// handshakeFailed logs why a connection ended, if the connection never became ready.
func (u *Uplink) handshakeFailed(a *uplinkConn, err error) {
	var peerErr *endpoint.PeerError
	var localErr *endpoint.LocalError
	select {
	case <-a.ready:
		return
	default:
	}
	switch {
	case endpoint.IsUnresponsive(err):
		// Treat this as a network error, because the text includes the length of the silence, and so differs between attempts.
		u.logFailure(a.address, "", err)
	case errors.As(err, &peerErr), errors.As(err, &localErr):
		// One end has closed the connection with a reason. Each new reason is worth logging.
		u.logFailure(a.address, err.Error(), err)
	case errors.Is(err, os.ErrDeadlineExceeded):
		u.logFailure(a.address, "", errors.New("handshake timed out; check that the address is a running node's cluster or edge port"))
	case err != nil && !a.aborted.Load():
		// This is a network error. An error that results from dial aborting the handshake is not logged.
		u.logFailure(a.address, "", err)
	}
}

// logFailure logs a failed attempt to connect to address, but avoids repeating itself on every retry. kind is the reason with
// which the connection was closed, or "" for a network error. The first failure since the last successful connection is logged. A
// later failure is logged only if it has a reason that differs from the previous kind. Later network errors are not logged,
// because their text varies, so a repeat cannot be recognized.
func (u *Uplink) logFailure(address, kind string, err error) {
	u.mu.Lock()
	before, failedBefore := u.failures[address]
	u.failures[address] = kind
	u.mu.Unlock()
	if !failedBefore || (kind != "" && kind != before) {
		u.local.Logger.Warn("cannot connect to interior router", "address", address, "error", err)
	}
}
