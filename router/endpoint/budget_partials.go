package endpoint

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// An unfinished message times out when it has fallen unfinishedTimeout behind a sender of minUnfinishedRate. Sending
// faster earns no time in advance. A fixed deadline would fail a large message on a slow uplink, and a plain idle
// timeout would let one byte now and then keep the memory.
const (
	unfinishedTimeout = 30 * time.Second
	minUnfinishedRate = 1 << 10 // bytes per second
)

// partialSet holds the links of clients that are in the middle of a message. Its lock is acquired after Conn.mu.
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

// startEviction returns false if the last eviction is so recent that its effect may not be visible yet.
func (s *partialSet) startEviction() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if time.Since(s.lastEviction) < budgetWaitTimeout/2 {
		return false
	}
	s.lastEviction = time.Now()
	return true
}

// evict frees memory for a user whose readers are stalled. It detaches the link with the largest unfinished message of
// the user who holds most, and never that of a user who holds less than the stalled one. A sender that the engine itself
// holds back is spared, unless deadlocked is set or its user holds most of the memory while another is stalled (G15). The
// caller holds no lock.
func (s *partialSet) evict(stalled *Budget, deadlocked bool) {
	if !s.startEviction() {
		return
	}
	var victim *Receiver
	var victimHeld, victimSize int64
	held := map[*Budget]int64{stalled: stalled.Held()} // read once, so that the links of one user compare equal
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

// ExpireUnfinished detaches the links of all users whose unfinished messages have timed out. The application calls it
// periodically, with the time since the previous call.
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
		return // the sender is not the one that is slow
	case c.rd.waitingLink != nil:
		// The link's frames may be behind the one that waits. Stopping the clock would let a connection keep its
		// messages forever by filling the memory with them.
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
