package limiter

import (
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// expiryInterval is the minimum time between two expiry scans, so that one batch drops what has expired in between.
	expiryInterval = 50 * time.Millisecond
	// expiryPage is how many due subscriptions a scan fetches from the state machine at a time.
	expiryPage = 64
	// maxExpiryRanges is how many separate ranges of a backlog one check examines. Each may need a read.
	maxExpiryRanges = 256
	// ReattachGrace is how long a new leader waits for routers to report their deliveries before a TTL or
	// max-messages drops what they may hold. Neither drops a message that is known to be in flight.
	ReattachGrace = 10 * time.Second
)

// UntilNextExpiry returns how long the loop may sleep before the next expiry scan. It is at most a second, because the
// group's clock may run at another rate than the local one.
func (r *Limiter) UntilNextExpiry() time.Duration {
	deadline, ok := r.cfg.Machine.Expiries.Next()
	if !ok {
		return time.Second
	}
	sleep := time.Duration(min(max(deadline-r.cfg.Raft.Now(), 1), 1000)) * time.Millisecond
	return max(sleep, r.nextExpiry.Sub(r.cfg.Now()))
}

// collectExpired drops the messages that exceed max-age or have expired, if a scan is due.
func (r *Limiter) collectExpired(b *batch.Batch) {
	deadline, ok := r.cfg.Machine.Expiries.Next()
	if !ok || r.cfg.Now().Before(r.nextExpiry) {
		return
	}
	now := r.cfg.Raft.Now()
	if deadline > now {
		return
	}
	r.nextExpiry = r.cfg.Now().Add(expiryInterval)
	r.scanExpiries(b, now)
}

// scanExpiries checks the subscriptions that are due, starting with those that have waited longest. It checks at least
// one, and none twice for the same rule.
func (r *Limiter) scanExpiries(b *batch.Batch, now int64) {
	budget := batch.NewScanBudget(r.cfg.Clock, r.cfg.CommandBytes)
	for {
		checks, err := r.cfg.Machine.Expiries.Due(now, expiryPage)
		for _, check := range checks {
			r.cfg.Machine.Expiries.Checked(check, now, r.checkExpiry(b, &budget, check, now))
			if budget.Exhausted() {
				break // the remaining subscriptions come first in the next scan
			}
		}
		if err != nil {
			r.cfg.Log.Error("cannot scan for messages above max-age", "error", err)
			return
		}
		if len(checks) == 0 || budget.Exhausted() {
			return
		}
	}
}

// checkExpiry drops a subscription's messages that exceed max-age, or the expired ones at its front. For a TTL check, it
// returns the time of the next one, as ExpiryTracker.Checked takes it.
func (r *Limiter) checkExpiry(b *batch.Batch, budget *batch.ScanBudget, check shard.ExpiryCheck, now int64) (nextTTL int64) {
	if !check.OverAge && !check.TTL {
		return 0
	}
	cur, head, ok := r.cursorAndHead(check.Sub)
	if !ok {
		return 0
	}
	if check.OverAge {
		budget.AddDrops(b, r.dropOverAge(b, &cur, head, now))
		return 0
	}
	e := r.newEviction(b, &cur, head, nil)
	// While routers may still report that they hold the first message, the check repeats every second.
	next := now + time.Second.Milliseconds()
	if !r.awaitsRouters(e) {
		next = r.dropExpired(e, &cur, now)
		budget.AddDrops(b, e.drops)
	}
	if e.core != nil {
		r.cfg.Cursors.ExpiryChecked(cur.Sub)
	}
	return next
}

// ageCutoff returns the time at or before which a subscription's messages exceed its max-age at now.
func (r *Limiter) ageCutoff(cur *shard.Cursor, now int64) int64 {
	return r.cfg.Raft.Timeline().Cutoff(now, max(cur.Limits.MaxAge().Milliseconds(), 1))
}

// dropOverAge returns the drops of a subscription's messages that exceed its max-age at now. If expired messages are
// dead-lettered, it moves them instead. As with a TTL, those in flight are then left to their consumers.
func (r *Limiter) dropOverAge(b *batch.Batch, cur *shard.Cursor, head shard.Position, now int64) []shard.Drop {
	e := r.newEviction(b, cur, head, nil)
	cutoff := r.ageCutoff(cur, now)
	switch {
	case !r.cfg.DeadLetters.MovesExpired(cur):
		e.dropOlder(cutoff)
	case !r.awaitsRouters(e):
		// The batch drops nothing here. Each message leaves the backlog after its move, but later messages are delivered at once.
		// So the message's age must be committed first: after a restart of all members, the group's time resumes at its last
		// command, and the next leader would otherwise deliver the message out of order (G3).
		mayMoveMore := true
		e.takeUpTo(message.Target{StoredAfter: r.ageCutoff(cur, r.cfg.Machine.Time())}, func(x shard.Range) bool {
			e.free.consume(x)
			mayMoveMore = r.cfg.DeadLetters.MoveExpired(cur, x, model.CauseMaxAge) == nil && !r.cfg.DeadLetters.TooManyExpiring(cur)
			return mayMoveMore
		})
		if mayMoveMore {
			e.takeUpTo(message.Target{StoredAfter: cutoff}, func(shard.Range) bool {
				b.NeedsClock = true // the next scan moves these messages
				return false
			})
		}
	}
	return e.drops
}

// awaitsRouters reports whether the first free message may be with a router that has had too little time to reattach.
func (r *Limiter) awaitsRouters(e *eviction) bool {
	first := e.free.front()
	return first != nil && first.From <= e.inDoubt && r.expectsReports(e.inDoubt)
}

// dropExpired drops or moves free messages from the oldest on, up to the first one that has not expired. It returns when
// that one expires, which may be shard.Never, or 0 if there is none.
func (r *Limiter) dropExpired(e *eviction, cur *shard.Cursor, now int64) int64 {
	for range maxExpiryRanges {
		if e.free.front() == nil {
			return 0
		}
		if r.cfg.DeadLetters.TooManyExpiring(cur) {
			return shard.Never // dropping a moved message schedules the next check
		}
		x := *e.free.front()
		prefix := e.finder.ExpiredPrefix(x, now, r.cfg.Raft, r.cfg.Clock)
		switch {
		case e.finder.Failed:
			// A failed read says nothing about the range, so check again in a second.
			return now + time.Second.Milliseconds()
		case prefix.Last.Seq != 0:
			// Only the start of x has expired. If no case applies, all of x has.
			x.Through = prefix.Last.Seq
			x.After = prefix.Last.After
		case prefix.Next != 0:
			return prefix.Next // the prefix is empty
		}
		if !r.cfg.DeadLetters.MovesExpired(cur) {
			e.dropFront(model.CauseExpired, x)
		} else {
			if err := r.cfg.DeadLetters.MoveExpired(cur, x, model.CauseExpired); err != nil {
				e.finder.Failed = true
			}
			e.free.consume(x)
		}
		if prefix.Next != 0 {
			return prefix.Next // the search has ended within x, so later ranges are not at the front
		}
	}
	return now // more ranges may have expired, so the next scan continues
}
