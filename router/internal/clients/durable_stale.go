package clients

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/storage/tick"
)

// staleDetector finds the stored deliveries that may be stale (G4). While a router is frozen or cut off, the cluster gives its
// deliveries to other consumers. The router still has its copies, and must not send them as first deliveries.
//
// The copies are marked, not discarded. The cluster may not have declared the router lost, and would then wait for their
// outcomes. Returning them instead would let later messages overtake them (G3).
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

// tolerance is the shortest absence after which a peer can time out. The last keepalive may precede the absence by a third
// of the timeout.
func (w *staleDetector) tolerance() time.Duration { return w.peerTimeout * 2 / 3 }

func (w *staleDetector) check(now time.Time) {
	next := staleCheck{at: now}
	last := w.last.Load()
	switch {
	case last == nil:
	case w.wasFrozen(last, now):
		// Stale copies are still to come: from socket buffers, and from a leader on this node that has not yet noticed its
		// successor. Those sessions end within the timeout.
		next.staleBefore = now.Add(w.peerTimeout)
	case w.partitionedFor() > 0 && now.Sub(last.staleBefore) > w.tolerance():
		// A recent delivery shows that its leader is in contact. So an election in meta marks only those that have waited long.
		next.staleBefore = now.Add(-w.tolerance())
	default:
		next.staleBefore = last.staleBefore
	}
	w.last.Store(&next)
}

func (w *staleDetector) wasFrozen(last *staleCheck, now time.Time) bool {
	// The monotonic clock stands still while the machine sleeps.
	onWallClock := time.Duration(now.UnixNano() - last.at.UnixNano())
	return max(now.Sub(last.at), onWallClock) > w.tolerance()
}

// mayBeStale reports whether another consumer may have got a message since its delivery reached the router.
func (w *staleDetector) mayBeStale(arrived, now time.Time) bool {
	last := w.last.Load()
	if last == nil || arrived.IsZero() {
		return false
	}
	// After a freeze, a delivery can come before the next check.
	return arrived.Before(last.staleBefore) || w.wasFrozen(last, now)
}
