package endpoint

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// An unfinished message (one of which only some frames have arrived) holds memory, so its sender must keep up minUnfinishedRate.
// The message times out when the sender is unfinishedTimeout behind that pace. A sender that stops times out after 30 s. A sender
// of 512 bytes per second loses half a second every second, and times out after 60 s. Sending faster makes up for lost time, but
// earns no time in advance.
//
// A fixed deadline would fail a large message on a slow network, and a plain idle timeout would let a sender keep the memory by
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

// startEviction records the start of an eviction, which frees memory by detaching a link that has an unfinished message. It
// returns false if the previous eviction is so recent that the Budget may not show the freed memory yet.
func (s *partialSet) startEviction() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if time.Since(s.lastEviction) < budgetWaitTimeout/2 {
		return false
	}
	s.lastEviction = time.Now()
	return true
}

// evict frees memory when a user is stalled: the user's connections are waiting for memory to read their next frames, and none
// makes progress. evict picks the user who holds the most memory, and detaches that user's link with the largest unfinished
// message. A user who holds less than the stalled user is never chosen.
//
// A link is spared if its sender is not to blame, because this package is delaying the sender by withholding the session window
// or pausing the reader. Even such a link can be detached in two cases:
//   - deadlocked is true, which means that the stall has lasted for deadlockTimeout.
//   - The link belongs to another user, who holds more than half of the limit. No user may starve another (guarantee G15).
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
		// The reader is paused at a frame of another link, and this link's frames may be behind that frame. The sender may not be
		// at fault, so count only half of the elapsed time. Counting none would let a connection keep unfinished messages forever
		// by filling the memory.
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
