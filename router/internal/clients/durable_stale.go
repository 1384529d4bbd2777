package clients

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/storage/tick"
)

// staleDetector finds the deliveries of stored messages that may be stale, which means that another consumer may have received
// the message too. While a router is frozen or partitioned, the cluster redelivers the router's messages to other consumers. The
// router still has its copies, and must mark them as redeliveries when it sends them (G4).
//
// The detector runs a periodic check. With the default peerTimeout of 3 s, it tolerates an interruption of 2 s, and checks every
// 200 ms. If more than 2 s pass between two checks, the router was frozen, and all deliveries that it holds, or receives in the
// next 3 s, may be stale. While the router has no quorum, the deliveries that have waited for more than 2 s may be stale.
//
// The copies are marked, not discarded, because the cluster may not have declared the router lost, and would then wait for the
// outcomes. Giving the copies back to the store instead would let later messages overtake them (G3).
type staleDetector struct {
	peerTimeout    time.Duration
	partitionedFor func() time.Duration
	last           atomic.Pointer[staleCheck] // nil before the first check
}

// staleCheck is the immutable result of staleDetector.check.
type staleCheck struct {
	at          time.Time
	staleBefore time.Time // a delivery that reaches the router before this time may be stale
}

func (w *staleDetector) run(ctx context.Context) {
	w.check(time.Now())
	tick.Every(ctx, w.tolerance()/10, func() { w.check(time.Now()) })
}

// tolerance returns the shortest freeze or partition after which a peer can time out. That is two thirds of peerTimeout, because
// the last keepalive may have been sent a third of the timeout earlier.
func (w *staleDetector) tolerance() time.Duration { return w.peerTimeout * 2 / 3 }

func (w *staleDetector) check(now time.Time) {
	next := staleCheck{at: now}
	last := w.last.Load()
	switch {
	case last == nil:
	case w.wasFrozen(last, now):
		// More stale copies may arrive: from socket buffers, and from a leader on this node that has not yet noticed that it was
		// replaced. The sessions that carry these copies end within peerTimeout.
		next.staleBefore = now.Add(w.peerTimeout)
	case w.partitionedFor() > 0 && now.Sub(last.staleBefore) > w.tolerance():
		// The router has no quorum, but perhaps only because meta is electing a leader. A recent delivery shows that its shard's
		// leader is still reachable, so mark only the deliveries that have waited longer than the tolerance.
		next.staleBefore = now.Add(-w.tolerance())
	default:
		next.staleBefore = last.staleBefore
	}
	w.last.Store(&next)
}

func (w *staleDetector) wasFrozen(last *staleCheck, now time.Time) bool {
	// Check the wall clock too, because the monotonic clock stands still while the machine sleeps.
	onWallClock := time.Duration(now.UnixNano() - last.at.UnixNano())
	return max(now.Sub(last.at), onWallClock) > w.tolerance()
}

// mayBeStale reports whether another consumer may have received a message since its delivery reached the router.
func (w *staleDetector) mayBeStale(arrived, now time.Time) bool {
	last := w.last.Load()
	if last == nil || arrived.IsZero() {
		return false
	}
	// After a freeze, this call can precede the next check, so test for a freeze here too.
	return arrived.Before(last.staleBefore) || w.wasFrozen(last, now)
}
