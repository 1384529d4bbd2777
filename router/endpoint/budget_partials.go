package endpoint

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// An unfinished message times out when the sender has fallen unfinishedTimeout behind the pace of minUnfinishedRate. A sender
// that stops times out after 30 s. A sender of 512 bytes per second loses half a second every second, and times out after 60 s.
// Sending faster makes up for lost time, but earns no time in advance.
//
// A fixed deadline would fail a large message on a slow uplink, and a plain idle timeout would let a sender keep the memory by
// sending an occasional byte.
const (
	unfinishedTimeout = 30 * time.Second
	minUnfinishedRate = 1 << 10 // bytes per second
)

// partialSet holds the client links that have received only part of a message. partialSet.mu is acquired after Conn.mu.
type partialSet struct {
	mu           sync.Mutex
	all          map[*Receiver]struct{}
	lastEviction time.Time
}

func (s *partialSet) add(r *Receiver) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.all[r] = struct{}{}
}

func (s *partialSet) remove(r *Receiver) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.all, r)
}

func (s *partialSet) list() []*Receiver {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.all))
}

// startEviction records the start of an eviction. It returns false if the previous eviction is so recent that the freed memory
// may not be visible yet.
func (s *partialSet) startEviction() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if time.Since(s.lastEviction) < budgetWaitTimeout/2 {
		return false
	}
	s.lastEviction = time.Now()
	return true
}

// evict frees memory for a user whose readers are stalled, by detaching one link that has an unfinished message. The victim is
// the link with the largest unfinished message of the user who holds the most memory. A user who holds less than the stalled user
// is never chosen.
//
// A link under backpressure is spared, because the engine itself keeps that sender from finishing. Such a link is evicted only if
// deadlocked is set, or if the link's user holds more than half of the limit while another user is stalled (G15).
//
// The caller holds no lock.
func (s *partialSet) evict(stalled *Budget, deadlocked bool) {
	if !s.startEviction() {
		return
	}
	var victim *Receiver
	var victimHeld, victimSize int64
	held := map[*Budget]int64{stalled: stalled.Held()} // Read each Held only once, so that the links of the same user compare equal.
	for _, r := range s.list() {
		budget := r.Conn().Budget()
		if _, known := held[budget]; !known {
			held[budget] = budget.Held()
		}
		starvesAnother := budget != stalled && held[budget] > budget.limit/2
		spared := !deadlocked && !starvesAnother && r.session.Backpressured()
		if spared || held[budget] < held[stalled] {
			continue
		}
		size := r.partialSize.Load()
		if cmp.Or(cmp.Compare(held[budget], victimHeld), cmp.Compare(size, victimSize)) > 0 {
			victim = r
			victimHeld = held[budget]
			victimSize = size
		}
	}
	if victim != nil {
		victim.evictPartial()
	}
}

// ExpireUnfinished detaches every link, of any user, whose unfinished message has timed out. The application must call
// ExpireUnfinished periodically; elapsed is the time since the previous call.
func (b *Budget) ExpireUnfinished(elapsed time.Duration) {
	for _, r := range b.partials.list() {
		r.expirePartial(elapsed)
	}
}

func (r *Receiver) expirePartial(elapsed time.Duration) {
	c, cur := r.Conn(), &r.cur
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case !cur.registered, c.cfg.Trunk:
		return
	case c.rd.waitingLink == r, r.session.waitsForTapsLocked():
		return // the engine is causing the delay, not the sender
	case c.rd.waitingLink != nil:
		// The reader is paused at a frame of another link, and this link's frames may be behind that frame. Run the clock at half
		// speed. Stopping the clock would let a connection keep unfinished messages forever by filling the memory.
		elapsed /= 2
	}
	earned := time.Duration(cur.size()-cur.checkedSize) * (time.Second / minUnfinishedRate)
	cur.checkedSize = cur.size()
	cur.behind = max(cur.behind+elapsed-earned, 0)
	if cur.behind >= unfinishedTimeout {
		r.failLocked(amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
			"an unfinished message timed out after %d bytes; send at least %d bytes per second, and pause for less than %v",
			cur.size(), minUnfinishedRate, unfinishedTimeout))
		c.interruptReaderLocked()
	}
}
