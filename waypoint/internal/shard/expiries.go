package shard

import (
	"cmp"

	"github.com/posthouse/posthouse/raft/clustertime"
)

// ExpiryTracker tells the leader when to check a subscription for messages that exceed max-age or their TTL, so that the leader
// need not poll every subscription.
//
// A feed is a log of stored messages, and a cursor is one subscription's position in a feed. A cursor has at most one deadline
// for each of two rules:
//   - max-age. The time at which a cursor's oldest message was stored must be read from disk. That time changes with every
//     acknowledgement, but only moves forward. So the tracker keeps a lower bound on the time, and reads the real time only when
//     the bound would violate max-age. For example, with a max-age of one hour and a bound of 12:00, the tracker reads at 13:00.
//     If the oldest message is then from 12:59, the next read is at 13:59, however many messages are acknowledged in between.
//   - TTL. An expired message is dropped once it is at the front of a backlog, meaning the oldest message that is not in flight.
//     Only the leader knows which message is at the front, so the leader checks the front and reports when to check again. Any
//     change of the front schedules a check, at most once per minCheckInterval. A late check is harmless, because the leader also
//     checks each message before delivery.
//
// If a rule cannot apply to anything in the backlog, for example because the backlog is empty, the cursor has no deadline for
// that rule, and is parked: it waits in a list that belongs to its feed. When the feed stores a message that the rule applies to,
// Apply only marks the list as awake, and so does no work per cursor. The leader's next call to Next or Due then gives the parked
// cursors their deadlines.
//
// ExpiryTracker.Due alternates between the rules, and serves each rule's earliest deadline first. With a single queue for both
// rules, every TTL check would have to wait behind the thousands of subscriptions that may keep exceeding max-age.
//
// Only the leader uses the tracker. The tracker is derived from the replicated state, and never affects the outcome of Apply.
type ExpiryTracker struct {
	m     *Machine
	heaps [numExpiryRules]cursorHeap // for each rule, the cursors ordered by deadline
	turn  expiryRule                 // the rule that goes first in the next call to Due
	awake []*parkedCursors           // the lists that a new message has woken
}

// expiryRule is one of the two time limits that drop a message.
type expiryRule int

const (
	ruleMaxAge expiryRule = iota
	ruleTTL
	numExpiryRules
)

func (r expiryRule) other() expiryRule { return (r + 1) % numExpiryRules }

// minCheckInterval is the minimum time in milliseconds between two TTL checks of a cursor, unless a message is known to
// have expired.
const minCheckInterval = 1000

// Never is an elapsed time (the Raft group's monotonic time in milliseconds) that is never reached.
const Never = int64(1<<63 - 1)

// expirySchedule is the tracker's state for one cursor. Times are elapsed milliseconds.
type expirySchedule struct {
	parkedIndex [numExpiryRules]int // 1-based index in parkedCursors.cursors; 0 if absent

	// No message in the backlog was stored before oldestBound. The field is valid only if the cursor has a max-age.
	oldestBound  int64
	lastTTLCheck int64
}

// parkedCursors holds the cursors of one feed that have no deadline for a rule until the feed stores a message that the rule
// applies to.
type parkedCursors struct {
	rule    expiryRule
	cursors []*cursor
	awake   bool // a message that the rule applies to has arrived
	// first is valid while the list is awake. For max-age, it is when the first new message was stored. For TTL, it is the
	// earliest time at which a new message needs a check.
	first int64
}

// ExpiryCheck is a subscription whose deadline for one rule has passed. Both OverAge and TTL are false if the max-age deadline
// has passed, but no message turned out to be too old.
type ExpiryCheck struct {
	Sub     uint64
	OverAge bool // the oldest message exceeds max-age
	TTL     bool // the message at the front of the backlog may have expired
}

func (e *ExpiryTracker) reset() {
	e.heaps[ruleMaxAge] = cursorHeap{order: byAge}
	e.heaps[ruleTTL] = cursorHeap{order: byExpiry}
	e.awake = nil
}

// deadline returns c's deadline for a rule, or Never.
func (e *ExpiryTracker) deadline(c *cursor, rule expiryRule) int64 {
	order := e.heaps[rule].order
	if c == nil || c.heapIndex[order] == 0 {
		return Never
	}
	return int64(c.heapKey[order])
}

func (e *ExpiryTracker) firstDeadline(rule expiryRule) int64 {
	return e.deadline(e.heaps[rule].top(), rule)
}

// Next returns the elapsed time of the next check, or false if no check is scheduled. The time may be early, but is never late.
func (e *ExpiryTracker) Next() (int64, bool) {
	e.m.mu.Lock()
	defer e.m.mu.Unlock()
	e.scheduleAwake()
	next := min(e.firstDeadline(ruleMaxAge), e.firstDeadline(ruleTTL))
	return next, next != Never
}

// Due returns up to limit checks that are due at now, in the order in which the leader should handle them. Each check costs at
// most one storage read. A check is returned again until the leader passes it to Checked. The checks are valid even if Due also
// returns a read error.
func (e *ExpiryTracker) Due(now int64, limit int) ([]ExpiryCheck, error) {
	due := e.findDue(now, limit)
	checks := make([]ExpiryCheck, len(due))
	// Cursors with the same feed and the same floor (the seq after which the backlog starts) have the same oldest message, so
	// read the message's time only once.
	oldest := map[backlogStart]int64{}
	var failure error
	for i, d := range due {
		checks[i] = ExpiryCheck{Sub: d.c.sub, TTL: d.rule == ruleTTL}
		if d.rule == ruleTTL || d.empty {
			// No read is needed: the leader checks the TTL itself, and an empty backlog has no oldest message.
			continue
		}
		if _, known := oldest[d.start]; !known {
			first, found, err := e.m.firstAfter(d.start.feed, d.start.floor)
			if !found {
				// The read has failed, or the message is not yet committed to storage. The cursor stays due.
				failure = cmp.Or(failure, err)
				continue
			}
			oldest[d.start] = first.Time
		}
		checks[i].OverAge = e.observeOldest(d.c, d.start.floor, oldest[d.start]) <= now
	}
	return checks, failure
}

// dueCursor is a snapshot of a due cursor, taken by findDue.
type dueCursor struct {
	c        *cursor
	rule     expiryRule
	deadline int64
	start    backlogStart
	empty    bool // the cursor has no backlog
}

type backlogStart struct{ feed, floor uint64 }

// findDue returns up to limit cursors that are due. The cursors keep their deadlines, and so stay due. The exception is a cursor
// that is due for max-age but has an empty backlog, which findDue parks.
func (e *ExpiryTracker) findDue(now int64, limit int) (due []dueCursor) {
	e.m.mu.Lock()
	defer e.m.mu.Unlock()
	e.scheduleAwake()
	for rule := e.turn; len(due) < limit; rule = rule.other() {
		if e.firstDeadline(rule) > now {
			// Nothing is due for this rule, so try the other rule.
			rule = rule.other()
		}
		deadline := e.firstDeadline(rule)
		if deadline > now {
			break
		}
		c := e.heaps[rule].top()
		// Remove the cursor only to reach the next cursor in the heap. The loop over due, below, schedules or parks each removed
		// cursor.
		e.heaps[rule].remove(c)
		start := backlogStart{c.feed.id, c.floor.Seq}
		due = append(due, dueCursor{c: c, rule: rule, deadline: deadline, start: start, empty: c.backlog() == Totals{}})
	}
	for _, d := range due {
		if d.rule == ruleMaxAge && d.empty {
			e.park(d.c, ruleMaxAge)
		} else {
			e.schedule(d.c, d.rule, d.deadline)
		}
	}
	return due
}

// Checked records that the leader has handled a check at the time now. A subscription that is still due goes behind the other due
// subscriptions.
//
// nextTTL is ignored unless check.TTL is set. nextTTL is the elapsed time of the next TTL check, normally when the message at the
// front of the backlog expires. It is Never if that message has no expiry, or 0 if no message is waiting for delivery.
func (e *ExpiryTracker) Checked(check ExpiryCheck, now, nextTTL int64) {
	e.m.mu.Lock()
	defer e.m.mu.Unlock()
	c := e.m.cursors[check.Sub]
	if c == nil {
		return
	}
	if !check.TTL {
		e.turn = ruleTTL
		if e.deadline(c, ruleMaxAge) <= now {
			// Keep the cursor due, but behind the other due cursors. The next call to Due reads the oldest message again, and
			// postpones the deadline if the overage messages are gone.
			e.schedule(c, ruleMaxAge, now+1)
		}
		return
	}
	e.turn = ruleMaxAge
	c.expiry.lastTTLCheck = now
	if nextTTL == 0 {
		// No message is waiting for delivery. Park the cursor until the feed stores a message that can expire.
		e.park(c, ruleTTL)
	} else {
		e.schedule(c, ruleTTL, max(nextTTL, now+1))
	}
}

// FrontMoved records that a delivery or a requeue has changed the message at the front of a subscription's backlog.
func (e *ExpiryTracker) FrontMoved(sub uint64) {
	e.m.mu.Lock()
	defer e.m.mu.Unlock()
	if c := e.m.cursors[sub]; c != nil {
		e.frontMoved(c)
	}
}

// frontMoved schedules a TTL check if a message in c's backlog may expire.
func (e *ExpiryTracker) frontMoved(c *cursor) {
	if c.floor.Seq >= c.feed.lastExpiring {
		// The cursor has acknowledged or dropped every message that can expire.
		e.park(c, ruleTTL)
		return
	}
	// The new front may expire sooner than the old front. Bring the check forward, but never postpone it.
	if at := c.expiry.lastTTLCheck + minCheckInterval; at < e.deadline(c, ruleTTL) {
		e.schedule(c, ruleTTL, at)
	}
}

// oldestBound returns a lower bound on the elapsed time at which a cursor's oldest message was stored, without reading
// storage. It returns 0 without a max-age. The bound can be loose while the deadline is far away.
func (e *ExpiryTracker) oldestBound(c *cursor) int64 {
	isParked := c.expiry.parkedIndex[ruleMaxAge] != 0
	switch parked := &c.feed.parked[ruleMaxAge]; {
	case isParked && parked.awake:
		// c was parked with an empty backlog, and the feed has stored messages since. parked.first is when the first of them was
		// stored.
		return parked.first
	case isParked:
		return e.m.time // the backlog is empty
	case c.limits.MaxAge() > 0:
		return c.expiry.oldestBound
	}
	return 0
}

// setOldestBound records that c's backlog has no message older than bound, and derives the max-age deadline.
func (e *ExpiryTracker) setOldestBound(c *cursor, bound int64) {
	c.expiry.oldestBound = bound
	e.schedule(c, ruleMaxAge, e.exceedsMaxAgeAt(c, bound))
}

// exceedsMaxAgeAt returns when a message that was stored at the given time exceeds c's max-age, or Never without a max-age.
func (e *ExpiryTracker) exceedsMaxAgeAt(c *cursor, stored int64) int64 {
	if c.limits.MaxAge() <= 0 {
		return Never
	}
	return e.m.timeline.Deadline(stored, max(c.limits.MaxAge().Milliseconds(), 1))
}

// observeOldest records the time of the first message after floor, which the caller has read from storage, and returns when that
// message exceeds max-age. The result is Never if c has no max-age deadline, or if c's floor moved or c was deleted during the
// read.
func (e *ExpiryTracker) observeOldest(c *cursor, floor uint64, stored int64) int64 {
	e.m.mu.Lock()
	defer e.m.mu.Unlock()
	scheduled := e.deadline(c, ruleMaxAge)
	if c.floor.Seq != floor || scheduled == Never {
		return Never
	}
	c.expiry.oldestBound = max(c.expiry.oldestBound, stored)
	deadline := e.exceedsMaxAgeAt(c, stored)
	// Never move the deadline earlier. Checked may have just put the cursor behind the other due cursors, and the cursor must
	// stay there.
	e.schedule(c, ruleMaxAge, max(deadline, scheduled))
	return deadline
}

// Reschedule recomputes the max-age deadlines, discards the TTL deadlines that were reported through ExpiryTracker.Checked, and
// undoes Postpone. The timeline relates elapsed time to the wall clock, and changes when the clock jumps. A leader calls
// Reschedule at the start of its term and after each such change. The timeline has no effect on the replicated state.
func (m *Machine) Reschedule(timeline *clustertime.Timeline) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.timeline = timeline
	for _, c := range m.cursors {
		m.Expiries.restart(c, m.Expiries.oldestBound(c))
		if c.postponed != 0 {
			c.postponed = 0
			c.feed.updateHeaps(c)
		}
	}
}

// restart schedules c as if c had never been checked. c's backlog must have no message older than bound.
func (e *ExpiryTracker) restart(c *cursor, bound int64) {
	// Pretend that the last TTL check was a full interval before time 0, so that the next check is allowed at once.
	c.expiry.lastTTLCheck = -minCheckInterval
	e.setOldestBound(c, bound)
	e.frontMoved(c)
}

// remove stops tracking a deleted cursor.
func (e *ExpiryTracker) remove(c *cursor) {
	e.schedule(c, ruleMaxAge, Never)
	e.schedule(c, ruleTTL, Never)
}

// schedule sets c's deadline for a rule, which may be Never, and unparks c.
func (e *ExpiryTracker) schedule(c *cursor, rule expiryRule, at int64) {
	c.feed.parked[rule].remove(c)
	if at == Never {
		e.heaps[rule].remove(c)
	} else {
		e.heaps[rule].set(c, uint64(max(at, 0)))
	}
}

// park cancels c's deadline for a rule until c's feed stores a message that the rule applies to.
func (e *ExpiryTracker) park(c *cursor, rule expiryRule) {
	switch {
	case c.suspension.cause != 0:
		// A suspended cursor receives no new messages, so it does not join the parked list. resumeCursor schedules the cursor
		// again.
		e.schedule(c, rule, Never)
	case c.expiry.parkedIndex[rule] == 0:
		e.schedule(c, rule, Never)
		parked := &c.feed.parked[rule]
		parked.cursors = append(parked.cursors, c)
		c.expiry.parkedIndex[rule] = len(parked.cursors)
	}
}

// remove removes c if c is parked in p.
func (p *parkedCursors) remove(c *cursor) {
	index := c.expiry.parkedIndex[p.rule]
	if index == 0 {
		return
	}
	// The order does not matter, so the last cursor fills the slot. The last cursor may be c itself, so c's index is cleared
	// last.
	last := len(p.cursors) - 1
	moved := p.cursors[last]
	p.cursors[index-1] = moved
	moved.expiry.parkedIndex[p.rule] = index
	p.cursors[last] = nil
	p.cursors = p.cursors[:last]
	c.expiry.parkedIndex[p.rule] = 0
}

// messageStored records a feed's new last message, in constant time.
func (e *ExpiryTracker) messageStored(t *feed, expiry Expiry) {
	e.wake(&t.parked[ruleMaxAge], e.m.time)
	if expiry != (Expiry{}) {
		t.lastExpiring = t.head.Seq
		// Schedule the first check within minCheckInterval, even if this message expires much later, because the leader calls
		// FrontMoved for a delivery only if it has checked the front since the previous delivery. Suppose that the check waited
		// for this message's TTL of 1 h. The message could be delivered without a call to FrontMoved, and the next message, with
		// a TTL of 5 s, would go unchecked for an hour.
		e.wake(&t.parked[ruleTTL], min(expiry.Deadline(e.m.time, e.m.timeline), e.m.time+minCheckInterval))
	}
}

// wake records that the feed has stored a message to which p's rule applies. time is that message's value for
// parkedCursors.first, which keeps the earliest. The work per cursor is deferred to scheduleAwake.
func (e *ExpiryTracker) wake(p *parkedCursors, time int64) {
	switch {
	case p.awake:
		p.first = min(p.first, time)
	case len(p.cursors) > 0:
		p.awake = true
		p.first = time
		e.awake = append(e.awake, p)
	}
}

// scheduleAwake sets the deadlines of the parked cursors that a message has woken.
func (e *ExpiryTracker) scheduleAwake() {
	for _, p := range e.awake {
		p.awake = false
		for len(p.cursors) > 0 {
			// Scheduling a cursor removes it from the list.
			if c := p.cursors[len(p.cursors)-1]; p.rule == ruleMaxAge {
				e.setOldestBound(c, p.first)
			} else {
				e.schedule(c, ruleTTL, max(p.first, c.expiry.lastTTLCheck+minCheckInterval))
			}
		}
	}
	clear(e.awake)
	e.awake = e.awake[:0]
}
