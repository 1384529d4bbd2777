package edge

import (
	"maps"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/internal/wire"
)

// attachLimiter bounds the outstanding attaches of a connection. An interior router that is short of memory refuses
// each one, and ends a session with too many refused links (endpoint.Config.MaxRefusedLinks). That would be the session
// of all publishers.
type attachLimiter struct {
	mu      sync.Mutex
	pending map[uplinkUser]time.Time // when each attach was sent
	waiters map[uplinkUser]struct{}
}

// uplinkUser is a publisher or subscription that needs its own link to the interior router.
type uplinkUser interface {
	// attach attaches the link, if it is still needed.
	attach()
}

// attachSlotTTL is how long an attach counts as outstanding. A refusal comes at once, whereas a subscription may
// wait for the store, and must not hold up other attaches.
const attachSlotTTL = time.Second

// tryAcquire reports whether x may attach now. If not, its attach method is called again later.
func (l *attachLimiter) tryAcquire(x uplinkUser) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.pending) >= wire.MaxPendingAttaches {
		if l.waiters == nil {
			l.waiters = map[uplinkUser]struct{}{}
		}
		l.waiters[x] = struct{}{}
		return false
	}
	if l.pending == nil {
		l.pending = map[uplinkUser]time.Time{}
	}
	l.pending[x] = time.Now()
	return true
}

// release frees the slot of x, whose attach has been answered or has failed.
func (l *attachLimiter) release(x uplinkUser) {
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

func (l *attachLimiter) pop() uplinkUser {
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
	maps.DeleteFunc(l.pending, func(_ uplinkUser, since time.Time) bool { return now.Sub(since) > attachSlotTTL })
	l.mu.Unlock()
	l.wakeWaiters()
}
