package leader

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
	"github.com/posthouse/posthouse/waypoint/model"
)

const (
	// expiryInterval is the minimum time between two expiry scans, so that one batch drops what has expired in between.
	expiryInterval = 50 * time.Millisecond
	// expiryPage is how many due subscriptions a scan fetches from the state machine at a time.
	expiryPage = 64
	// reattachGrace is how long a new leader waits for routers to report their deliveries before it drops expired
	// messages that they may hold. A message that expires in flight normally stays in flight.
	reattachGrace = 10 * time.Second
)

// maxDelay is the longest delivery delay in milliseconds, about 100 years. It keeps deadlines from overflowing.
const maxDelay = 100 * 365 * 24 * 3600 * 1000

// firstAMQP is the publication date of AMQP 1.0 in Unix milliseconds.
var firstAMQP = time.Date(2011, time.October, 7, 0, 0, 0, 0, time.UTC).UnixMilli()

// parseTimes returns an encoded message's ttl (AMQP 3.2.1) and absolute-expiry-time (3.2.4), and its delivery delay in
// milliseconds from now. It ignores values that are malformed or cannot be meant: a ttl of 0, which means "none" to JMS and
// most clients, and a time before firstAMQP, which oslo.messaging sends from a monotonic clock along with a correct ttl.
func parseTimes(payload []byte, clock Clock) (expiry shard.Expiry, delay int64) {
	var s amqp.Sections
	if _, err := s.ScanHead(payload); err != nil {
		return expiry, 0
	}
	if d, _ := s.Delay(); d != (amqp.Delay{}) { // the router has rejected an invalid one
		if delay = min(d.Remaining(clock.Timeline().Wall(clock.Now())), maxDelay); delay > 0 {
			delay++ // the clock is rounded down
		}
	}
	if h, err := s.Header(); err == nil && h.TTL.Set {
		expiry.TTL = h.TTL.Value
	}
	if v, err := s.Property(amqp.PropertyAbsoluteExpiryTime); err == nil && v != nil {
		if at, ok := v.Timestamp(); ok && at >= firstAMQP {
			expiry.Until = at
		}
	}
	return expiry, delay
}

// untilNextExpiry returns how long the loop may sleep before the next expiry scan. It is at most a second, because the
// group's clock may run at another rate than the local one.
func (r *limiter) untilNextExpiry() time.Duration {
	deadline, ok := r.machine.Expiries.Next()
	if !ok {
		return time.Second
	}
	sleep := time.Duration(min(max(deadline-r.cfg.Raft.Now(), 1), 1000)) * time.Millisecond
	return max(sleep, r.nextExpiry.Sub(r.epoch.Now()))
}

// collectExpired drops the messages that exceed max-age or have expired, if a scan is due.
func (r *limiter) collectExpired(b *batch) {
	deadline, ok := r.machine.Expiries.Next()
	if !ok || r.epoch.Now().Before(r.nextExpiry) {
		return
	}
	now := r.cfg.Raft.Now()
	if deadline > now {
		return
	}
	r.nextExpiry = r.epoch.Now().Add(expiryInterval)
	r.scanExpiries(b, now)
}

// scanExpiries checks the subscriptions that are due, starting with those that have waited longest. It checks at least
// one, and none twice for the same rule.
func (r *limiter) scanExpiries(b *batch, now int64) {
	budget := newScanBudget(r.cfg)
	for {
		checks, err := r.machine.Expiries.Due(now, expiryPage)
		for _, check := range checks {
			r.machine.Expiries.Checked(check, now, r.checkExpiry(b, budget, check, now))
			if budget.exhausted() {
				break // the remaining subscriptions come first in the next scan
			}
		}
		if err != nil {
			r.log.Error("cannot scan for messages above max-age", "error", err)
			return
		}
		if len(checks) == 0 || budget.exhausted() {
			return
		}
	}
}

// checkExpiry drops a subscription's messages that exceed max-age, or the expired ones at its front. For a TTL check, it
// returns the time of the next one, as ExpiryTracker.Checked takes it.
func (r *limiter) checkExpiry(b *batch, budget *scanBudget, check shard.ExpiryCheck, now int64) (nextTTL int64) {
	if !check.OverAge && !check.TTL {
		return 0
	}
	cur, head, ok := r.cursorAndHead(check.Sub)
	if !ok {
		return 0
	}
	if check.OverAge {
		budget.addDrops(b, r.dropOverAge(b, &cur, head, now))
		return 0
	}
	e := r.newEviction(b, &cur, head, nil)
	next := now + time.Second.Milliseconds()
	if e.inDoubt == 0 || len(e.free) == 0 || e.free[0].From > e.inDoubt || r.epoch.Now().Sub(r.epoch.Started()) > reattachGrace {
		next = r.dropExpired(e, &cur, now)
		budget.addDrops(b, e.drops)
	}
	e.cursor.markExpiryChecked()
	return next
}

// dropOverAge returns the drops of a subscription's messages that exceed its max-age at now.
func (r *limiter) dropOverAge(b *batch, cur *shard.Cursor, head shard.Position, now int64) []shard.Drop {
	e := r.newEviction(b, cur, head, nil)
	e.dropOlder(r.cfg.Raft.Timeline().Cutoff(now, max(cur.Limits.MaxAge().Milliseconds(), 1)))
	return e.drops
}

// dropExpired drops or moves free messages from the oldest on, up to the first one that has not expired. It returns when
// that one expires, which may be shard.Never, or 0 if there is none.
func (r *limiter) dropExpired(e *eviction, cur *shard.Cursor, now int64) int64 {
	for len(e.free) > 0 {
		if tooManyExpiring(r.cfg, r.dispatcher.find(cur.Sub)) {
			return shard.Never // dropping a moved message schedules the next check
		}
		x := e.free[0]
		prefix := e.finder.expiredPrefix(x, now)
		switch {
		case e.finder.failed:
			return now + time.Second.Milliseconds()
		case prefix.last.seq != 0:
			x.Through, x.After = prefix.last.seq, prefix.last.after
		case prefix.next != 0:
			return prefix.next // the prefix is empty
		}
		if cur.Retains() || !movesDrops(r.cfg, cur.Name, cur.Address, model.CauseExpired) {
			e.dropFront(model.CauseExpired, x)
		} else {
			if err := r.deadLetters.moveExpired(cur, x); err != nil {
				e.finder.failed = true
			}
			e.skipTo(x.Through+1, x.After)
		}
		if prefix.next != 0 {
			return prefix.next
		}
	}
	return 0
}

// dropDeadMessage disposes of the message x that blocks a cursor, and of the expired messages that follow it.
func (r *limiter) dropDeadMessage(b *batch, c *cursor, x shard.Range) {
	cur, head, ok := r.cursorAndHead(c.sub)
	if !ok {
		return
	}
	if cause := r.machine.DeadLetterCause(c.sub, x.From); cause != 0 {
		if !r.deadLetters.dispose(b, &cur, cause, x) {
			r.dispatcher.wake(c)
		}
		return
	}
	e := r.newEviction(b, &cur, head, nil)
	e.skipTo(x.From, x.Before)
	if c.awaitsHolders() {
		e.restrictTo(x) // the following messages may be with a router that has not reattached
	}
	r.dropExpired(e, &cur, r.cfg.Raft.Now())
	b.cmd.Drop = append(b.cmd.Drop, e.drops...)
	switch {
	case e.finder.failed:
		r.dispatcher.retryLater(c)
	case len(e.change.dropped) == 0:
		r.dispatcher.wake(c) // the message is being moved, or was settled in the meantime
	}
}
