package edge

import (
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/internal/wire"
)

// attachLimiter bounds the links of an edge that the node above has not answered, since one that is short of memory refuses each, and ends the session of an edge that has too many
// refused at once (endpoint.Config.MaxRefused): that of all who publish. The others wait for their turn.
type attachLimiter struct {
	mu      sync.Mutex
	pending map[uplinkUser]time.Time // since when they ask
	waiters map[uplinkUser]struct{}
}

// uplinkUser is one of what an edge has a link for.
type uplinkUser interface {
	// attach makes the link, if it is still wanted.
	attach()
}

const (

	// attachSlotTTL is for how long one counts: a refusal comes at once, but a subscription may wait for its store, and is not to keep others waiting.
	attachSlotTTL = time.Second
)

// tryAcquire tells whether x may ask for a link now. Else its ascend is called when it may, or Router.tick looks again.
func (q *attachLimiter) tryAcquire(x uplinkUser) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.pending) >= wire.MaxPendingAttaches {
		if q.waiters == nil {
			q.waiters = map[uplinkUser]struct{}{}
		}
		q.waiters[x] = struct{}{}
		return false
	}
	if q.pending == nil {
		q.pending = map[uplinkUser]time.Time{}
	}
	q.pending[x] = time.Now()
	return true
}

// release notes that x has an answer, or could not ask.
func (q *attachLimiter) release(x uplinkUser) {
	q.mu.Lock()
	defer q.mu.Unlock()
	delete(q.pending, x)
}

// wakeWaiters has others ask for whom there is room now. Call it without a lock.
func (q *attachLimiter) wakeWaiters() {
	for x := q.pop(); x != nil; x = q.pop() {
		x.attach()
	}
}

func (q *attachLimiter) pop() uplinkUser {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.pending) < wire.MaxPendingAttaches {
		for x := range q.waiters {
			delete(q.waiters, x)
			return x
		}
	}
	return nil
}

// expire has those not count any more who have asked for long.
func (q *attachLimiter) expire(now time.Time) {
	q.mu.Lock()
	for x, since := range q.pending {
		if now.Sub(since) > attachSlotTTL {
			delete(q.pending, x)
		}
	}
	q.mu.Unlock()
	q.wakeWaiters()
}
