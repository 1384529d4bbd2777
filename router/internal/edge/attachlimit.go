package edge

import (
	"maps"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/internal/wire"
)

// attachLimiter limits the unanswered attaches on an edge's connection to its interior router. There are wire.MaxPendingAttaches
// slots, and each unanswered attach occupies one.
//
// The limit protects the session that all of the edge's publishers share. An interior router that is low on memory refuses every
// attach, and ends a session that has too many refused links (endpoint.Config.MaxRefusedLinks). Without the limit, a burst of
// attaches could therefore end the shared session.
type attachLimiter struct {
	mu      sync.Mutex
	pending map[linkOwner]time.Time // when each attach was sent
	waiters map[linkOwner]struct{}
}

// linkOwner is a publisher or subscription that needs a separate link to the interior router.
type linkOwner interface {
	// attach attaches the link, if it is still needed.
	attach()
}

// attachSlotTTL is how long an unanswered attach keeps its slot. The limit guards only against refusals, which arrive
// immediately. An attach that takes longer, such as a subscription's attach that waits for the store, must not block other
// attaches.
const attachSlotTTL = time.Second

// tryAcquire reports whether x may attach now. If not, x.attach is called when a slot is free.
func (l *attachLimiter) tryAcquire(x linkOwner) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.pending) >= wire.MaxPendingAttaches {
		if l.waiters == nil {
			l.waiters = map[linkOwner]struct{}{}
		}
		l.waiters[x] = struct{}{}
		return false
	}
	if l.pending == nil {
		l.pending = map[linkOwner]time.Time{}
	}
	l.pending[x] = time.Now()
	return true
}

// release frees x's slot once the attach is answered or has failed.
func (l *attachLimiter) release(x linkOwner) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.pending, x)
}

// wakeWaiters lets waiters attach while slots are free. The caller must hold no lock.
func (l *attachLimiter) wakeWaiters() {
	for x := l.pop(); x != nil; x = l.pop() {
		x.attach()
	}
}

func (l *attachLimiter) pop() linkOwner {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.pending) < wire.MaxPendingAttaches {
		for x := range l.waiters {
			delete(l.waiters, x)
			return x
		}
	}
	return nil
}

// expire frees the slots that are older than attachSlotTTL.
func (l *attachLimiter) expire(now time.Time) {
	l.mu.Lock()
	maps.DeleteFunc(l.pending, func(_ linkOwner, since time.Time) bool { return now.Sub(since) > attachSlotTTL })
	l.mu.Unlock()
	l.wakeWaiters()
}
