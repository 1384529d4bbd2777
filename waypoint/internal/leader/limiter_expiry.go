package leader

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
	"github.com/posthouse/posthouse/waypoint/model"
)

const (
	// expiryInterval is the minimum time between two expiry scans, so that one batch drops what has expired in between.
	expiryInterval = 50 * time.Millisecond
	// expiryPage is how many due subscriptions a scan fetches from the state machine at a time.
	expiryPage = 64
	// maxExpiryRanges is how many separate ranges of a backlog one check examines. Each may need a read.
	maxExpiryRanges = 256
	// reattachGrace is how long a new leader waits for routers to report their deliveries before it drops expired
	// messages that they may hold. A message that expires in flight normally stays in flight.
	reattachGrace = 10 * time.Second
)

// nextDeadline returns the earliest time on the Raft group's clock at which a message may exceed max-age or expire.
func (r *limiter) nextDeadline() (int64, bool) {
	byAge, hasAge := r.machine.Ages.NextDeadline()
	byExpiry, hasExpiry := r.machine.Expiries.Next()
	if !hasAge || hasExpiry && byExpiry < byAge {
		return byExpiry, hasExpiry
	}
	return byAge, true
}

// untilNextExpiry returns how long the loop may sleep before the next expiry scan. It is at most a second, because the
// group's clock may run at another rate than the local one.
func (r *limiter) untilNextExpiry() time.Duration {
	deadline, ok := r.nextDeadline()
	if !ok {
		return time.Second
	}
	sleep := time.Duration(min(max(deadline-r.cfg.Raft.Now(), 1), 1000)) * time.Millisecond
	return max(sleep, r.nextExpiry.Sub(r.epoch.Now()))
}

// collectExpired drops the messages that exceed max-age or have expired, if a scan is due.
func (r *limiter) collectExpired(b *batch) {
	deadline, ok := r.nextDeadline()
	if !ok || r.epoch.Now().Before(r.nextExpiry) {
		return
	}
	now := r.cfg.Raft.Now()
	if deadline > now {
		return
	}
	r.nextExpiry = r.epoch.Now().Add(expiryInterval)
	r.scanMaxAge(b, now)
	r.scanExpiry(b, now)
}

// scanMaxAge enforces max-age, starting with the subscriptions that have been due the longest. It handles at least one.
func (r *limiter) scanMaxAge(b *batch, now int64) {
	budget := newScanBudget(r.cfg)
	err := r.machine.Ages.Scan(now, expiryPage, func(subs []uint64) (handled int, more bool) {
		for i, sub := range subs {
			if cur, head, ok := r.cursorAndHead(sub); ok && cur.Limits.MaxAge() > 0 {
				budget.addDrops(b, r.dropOverAge(b, &cur, head, now))
			}
			if budget.exhausted() {
				return i + 1, false
			}
		}
		return len(subs), !budget.exhausted()
	})
	if err != nil {
		r.log.Error("cannot scan for messages above max-age", "error", err)
	}
}

// ageCutoff returns the time at or before which a subscription's messages exceed its max-age at now.
func (r *limiter) ageCutoff(cur *shard.Cursor, now int64) int64 {
	return r.cfg.Raft.Timeline().Cutoff(now, max(cur.Limits.MaxAge().Milliseconds(), 1))
}

// dropOverAge returns the drops of a subscription's messages that exceed its max-age at now. If expired messages are
// dead-lettered, it moves them instead. As with a TTL, those in flight are then left to their consumers.
func (r *limiter) dropOverAge(b *batch, cur *shard.Cursor, head shard.Position, now int64) []shard.Drop {
	e := r.newEviction(b, cur, head, nil)
	cutoff := r.ageCutoff(cur, now)
	switch {
	case !r.deadLetters.movesExpired(cur):
		e.dropOlder(cutoff)
	case !r.awaitsRouters(e):
		e.takeUpTo(target{storedAfter: cutoff}, func(x shard.Range) bool {
			e.free.consume(x)
			return r.deadLetters.moveExpired(cur, x, model.CauseMaxAge) == nil && !r.deadLetters.tooManyExpiring(cur)
		})
	}
	return e.drops
}

// awaitsRouters reports whether the first free message may be with a router that has had too little time to reattach.
func (r *limiter) awaitsRouters(e *eviction) bool {
	first := e.free.front()
	return first != nil && first.From <= e.inDoubt && r.epoch.Now().Sub(r.epoch.Started()) <= reattachGrace
}

// scanExpiry is like scanMaxAge for the messages' own expiry.
func (r *limiter) scanExpiry(b *batch, now int64) {
	budget := newScanBudget(r.cfg)
	stillDue := map[uint64]bool{} // handled in this scan, and not finished
	for {
		subs := slices.DeleteFunc(r.machine.Expiries.Due(now, expiryPage+len(stillDue)), func(sub uint64) bool { return stillDue[sub] })
		if len(subs) == 0 {
			return
		}
		for _, sub := range subs {
			if r.checkExpiry(b, budget, sub, now) <= now {
				stillDue[sub] = true
			}
			if budget.exhausted() {
				return // the remaining subscriptions come first in the next scan
			}
		}
	}
}

// checkExpiry drops the expired messages at the front of a backlog, and returns the time of its next check.
func (r *limiter) checkExpiry(b *batch, budget *scanBudget, sub uint64, now int64) int64 {
	cur, head, ok := r.cursorAndHead(sub)
	if !ok {
		return now
	}
	e := r.newEviction(b, &cur, head, nil)
	next := now + time.Second.Milliseconds()
	if !r.awaitsRouters(e) {
		next = r.dropExpired(e, &cur, now)
		budget.addDrops(b, e.drops)
	}
	r.machine.Expiries.Checked(sub, now, next)
	e.cursor.markExpiryChecked()
	if next == 0 {
		return shard.Never
	}
	return next
}

// dropExpired drops or moves free messages from the oldest on, up to the first one that has not expired. It returns when
// that one expires, which may be shard.Never, or 0 if there is none.
func (r *limiter) dropExpired(e *eviction, cur *shard.Cursor, now int64) int64 {
	for range maxExpiryRanges {
		if e.free.front() == nil {
			return 0
		}
		if r.deadLetters.tooManyExpiring(cur) {
			return shard.Never // dropping a moved message schedules the next check
		}
		x := *e.free.front()
		prefix := e.finder.expiredPrefix(x, now)
		switch {
		case e.finder.failed:
			return now + time.Second.Milliseconds()
		case prefix.last.seq != 0:
			x.Through, x.After = prefix.last.seq, prefix.last.after
		case prefix.next != 0:
			return prefix.next // the prefix is empty
		}
		if !r.deadLetters.movesExpired(cur) {
			e.dropFront(model.CauseExpired, x)
		} else {
			if err := r.deadLetters.moveExpired(cur, x, model.CauseExpired); err != nil {
				e.finder.failed = true
			}
			e.free.consume(x)
		}
		if prefix.next != 0 {
			return prefix.next
		}
	}
	return now
}
