package limiter

import (
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// expiryInterval is the minimum time between two expiry scans, so that messages that expire close together share a batch. An
	// expiry scan asks the state machine which subscriptions are due, meaning that they may have a message beyond its TTL or
	// max-age, and checks the backlog of each.
	expiryInterval = 50 * time.Millisecond
	// expiryPage is how many due subscriptions a scan fetches from the state machine at a time.
	expiryPage = 64
	// maxExpiryRanges bounds how many ranges of free messages (messages that wait for a consumer) one check of a backlog
	// examines, because each range may need a disk read.
	maxExpiryRanges = 256
	// ReattachGrace is how long a new leader waits for routers to report their deliveries. TTLs and max-messages never drop a
	// message in flight, so during this time they also spare the messages that a router may hold without the leader's knowledge.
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

// scanExpiries checks the subscriptions that are due, longest-waiting first, until the scan's budget of time and command size is
// used up. At least one subscription is checked, and none twice for the same rule (max-age or TTL).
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

// checkExpiry runs one check of a subscription. If check.OverAge is set, it drops the messages that exceed max-age. Otherwise, if
// check.TTL is set, it drops the messages at the front of the backlog whose TTL has expired.
//
// After a TTL check, nextTTL is when to check again: a time on the Raft group's clock, shard.Never if no check is needed, or 0 if
// no free message is left.
func (r *Limiter) checkExpiry(b *batch.Batch, budget *batch.ScanBudget, check shard.ExpiryCheck, now int64) (nextTTL int64) {
	if !check.OverAge && !check.TTL {
		return 0
	}
	cur, head, ok := r.cursorAndHead(check.Sub)
	if !ok {
		return 0
	}
	switch {
	case check.OverAge && cur.Absent && !r.cfg.DeadLetters.MovesExpired(&cur):
		budget.AddDrops(b, r.enforceOnAbsent(b, &cur, head, now))
		return 0
	case check.OverAge:
		budget.AddDrops(b, r.dropOverAge(b, &cur, head, now))
		return 0
	case r.cfg.Machine.Postponed(cur.Sub) != 0 || cur.ListedBacklog() != cur.Backlog:
		budget.AddDrops(b, r.PendingDrops(b, cur.Sub))
	}
	e := r.newEviction(b, &cur, head, nil)
	// After a leader change, a message that looks free may be in flight at a router that has not reattached yet, and a TTL must
	// not drop a message in flight. While that may be true of the first free message, drop nothing, and check again in a second.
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

// ageCutoff returns the cutoff for the subscription's max-age at now: a message that was stored at or before the cutoff is too
// old.
func (r *Limiter) ageCutoff(cur *shard.Cursor, now int64) int64 {
	return r.cfg.Raft.Timeline().Cutoff(now, max(cur.Limits.MaxAge().Milliseconds(), 1))
}

// dropOverAge returns the drops for the messages that exceed a subscription's max-age at now. If the subscription dead-letters
// expired messages, dropOverAge instead starts moving the free messages to the dead-letter address. Messages in flight then stay
// with their consumers, as they do when a TTL expires.
func (r *Limiter) dropOverAge(b *batch.Batch, cur *shard.Cursor, head shard.Position, now int64) []shard.Drop {
	e := r.newEviction(b, cur, head, nil)
	cutoff := r.ageCutoff(cur, now)
	switch {
	case !r.cfg.DeadLetters.MovesExpired(cur):
		e.dropOlder(cutoff)
	case !r.awaitsRouters(e):
		// Start the moves to the dead-letter address, but only for the messages that are too old by the time of the last applied
		// command (Machine.Time), which may be earlier than now.
		//
		// The reason is the delivery order (G3). A message stays in the backlog until its move is complete, while later messages
		// are already delivered. If all members restart meanwhile, the Raft group's clock resumes from the last command. By that
		// clock, a message that was too old only at now could be young enough again, and the next leader would deliver it after
		// the later messages.
		mayMoveMore := true
		e.takeUpTo(message.Target{StoredAfter: r.ageCutoff(cur, r.cfg.Machine.Time())}, func(x shard.Range) bool {
			e.free.consume(x)
			mayMoveMore = r.cfg.DeadLetters.MoveExpired(cur, x, model.CauseMaxAge) == nil && !r.cfg.DeadLetters.TooManyExpiring(cur)
			return mayMoveMore
		})
		if mayMoveMore {
			e.takeUpTo(message.Target{StoredAfter: cutoff}, func(shard.Range) bool {
				// These messages are too old at now, but not yet by Machine.Time. Make the batch commit the current time, so that
				// the next scan can move them.
				b.NeedsClock = true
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

// dropExpired drops or dead-letters free messages, oldest first, and stops at the first message whose TTL has not expired. It
// returns when to check again, which is normally the expiry time of that message (shard.Never if it has none), or 0 if no free
// message is left.
func (r *Limiter) dropExpired(e *eviction, cur *shard.Cursor, now int64) int64 {
	for range maxExpiryRanges {
		if e.free.front() == nil {
			return 0
		}
		if r.cfg.DeadLetters.TooManyExpiring(cur) {
			// Too many moves are pending. No timer is needed, because the drop that completes a move schedules the next check.
			return shard.Never
		}
		x := *e.free.front()
		prefix := e.finder.ExpiredPrefix(x, now, r.cfg.Raft, r.cfg.Clock)
		switch {
		case e.finder.Failed:
			// A failed read says nothing about the range, so check again in a second.
			return now + time.Second.Milliseconds()
		case prefix.Last.Seq != 0:
			// Only the start of x has expired, so shorten x.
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
			// ExpiredPrefix stopped at a message that has not expired, or ran out of its budget there. Messages expire only from
			// the front of the backlog, so do not go on to the later ranges.
			return prefix.Next
		}
	}
	return now // more ranges may have expired, so the next scan continues
}
