package limiter

import (
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// expiryInterval is the minimum time between two expiry scans, so that messages that expire close together share a batch.
	expiryInterval = 50 * time.Millisecond
	// expiryPage is how many due subscriptions a scan fetches from the state machine at a time.
	expiryPage = 64
	// maxExpiryRanges bounds the free ranges that one check of a backlog examines, because each range may need a disk read.
	maxExpiryRanges = 256
	// ReattachGrace is how long a new leader waits for routers to report their deliveries. Until then, TTLs and max-messages do
	// not drop the messages that a router may hold. Neither ever drops a message that is known to be in flight.
	ReattachGrace = 10 * time.Second
)

// UntilNextExpiry returns how long the loop may sleep before the next expiry scan. The result is at most a second, because the
// Raft group's clock may run at a different rate from the local clock.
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

// scanExpiries checks the subscriptions that are due, longest-waiting first, until the scan budget is used up. At least one
// subscription is checked, and none twice for the same rule (max-age or TTL).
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

// checkExpiry drops either a subscription's messages that exceed max-age, or the expired messages at the front of its backlog.
// After a TTL check, nextTTL is the time of the next TTL check, in the form that ExpiryTracker.Checked expects.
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
	// While a router may still report the first message as in flight, the check repeats every second.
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

// ageCutoff returns the latest storage time of a message that exceeds the subscription's max-age at now.
func (r *Limiter) ageCutoff(cur *shard.Cursor, now int64) int64 {
	return r.cfg.Raft.Timeline().Cutoff(now, max(cur.Limits.MaxAge().Milliseconds(), 1))
}

// dropOverAge returns the drops for the messages that exceed a subscription's max-age at now. If the subscription dead-letters
// expired messages, dropOverAge starts moving the messages instead, and leaves the messages in flight to their consumers, as a
// TTL does.
func (r *Limiter) dropOverAge(b *batch.Batch, cur *shard.Cursor, head shard.Position, now int64) []shard.Drop {
	e := r.newEviction(b, cur, head, nil)
	cutoff := r.ageCutoff(cur, now)
	switch {
	case !r.cfg.DeadLetters.MovesExpired(cur):
		e.dropOlder(cutoff)
	case !r.awaitsRouters(e):
		// The batch drops nothing here. A message leaves the backlog only after its move, but later messages are delivered at
		// once. So a move may start only when the message is too old by the committed time, Machine.Time. After a restart of all
		// members, the Raft group's clock resumes from the last command, so the next leader could otherwise find the message
		// unexpired, and deliver it out of order (G3).
		mayMoveMore := true
		e.takeUpTo(message.Target{StoredAfter: r.ageCutoff(cur, r.cfg.Machine.Time())}, func(x shard.Range) bool {
			e.free.consume(x)
			mayMoveMore = r.cfg.DeadLetters.MoveExpired(cur, x, model.CauseMaxAge) == nil && !r.cfg.DeadLetters.TooManyExpiring(cur)
			return mayMoveMore
		})
		if mayMoveMore {
			e.takeUpTo(message.Target{StoredAfter: cutoff}, func(shard.Range) bool {
				b.NeedsClock = true // commit the time, so that the next scan moves these messages
				return false
			})
		}
	}
	return e.drops
}

// awaitsRouters reports whether the first free message may be held by a router that still has time to reattach.
func (r *Limiter) awaitsRouters(e *eviction) bool {
	first := e.free.front()
	return first != nil && first.From <= e.inDoubt && r.expectsReports(e.inDoubt)
}

// dropExpired drops or dead-letters free messages, oldest first, and stops at the first message that has not expired. It returns
// the expiry time of that message, which may be shard.Never, or 0 if no free message is left.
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
			return prefix.Next // the first message of x has not expired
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
