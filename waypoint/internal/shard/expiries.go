package shard

import (
	"cmp"

	"github.com/posthouse/posthouse/raft/clustertime"
)

// ExpiryTracker tells the leader when to check a subscription for messages that exceed max-age or have expired, so that
// the other subscriptions cost nothing. A cursor has at most one deadline for each of two rules:
//
//   - max-age. The time of a cursor's oldest message is on disk and changes with every acknowledgement, but it only moves
//     forward. So the tracker keeps a lower bound on it, and reads the real time only when the bound would violate
//     max-age. That takes about one read per cursor and max-age period, however many messages are acknowledged.
//   - TTL. An expired message is dropped once it is at the front of a backlog: the oldest message that is not in flight.
//     Only the leader knows which one that is, so it checks the front and reports when to check again. Any change of the
//     front schedules a check, at most once per minCheckInterval. A late check is harmless, because the leader also checks
//     each message that it delivers.
//
// If a rule cannot apply to anything in the backlog, the cursor has no deadline for it and is parked with its topic. The
// next message that the rule applies to marks the topic, and the leader's next call schedules the parked cursors. Apply
// therefore does no work per cursor.
//
// The rules take turns, and each serves its earliest deadline first. With one order for both, thousands of subscriptions
// that keep exceeding max-age would delay every TTL by a whole round.
//
// Only the leader uses the tracker. It is derived from the replicated state, and never affects the outcome of Apply.
type ExpiryTracker struct {
	m     *Machine
	heaps [numExpiryRules]cursorHeap // by deadline
	turn  expiryRule                 // the rule that goes first in the next call to Due
	awake []*parkedCursors           // those whose topic has received a message for them
}

// expiryRule is one of the two reasons for which time drops a message.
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

// Never is an elapsed time that is never reached.
const Never = int64(1<<63 - 1)

// expirySchedule is the tracker's state for one cursor. Times are elapsed milliseconds.
type expirySchedule struct {
	parkedIndex [numExpiryRules]int // 1-based index in parkedCursors.cursors; 0 if absent

	oldestBound  int64 // no message in the backlog is older; valid with a max-age
	lastTTLCheck int64
}

// parkedCursors holds the cursors of one topic that wait for a message that one rule applies to.
type parkedCursors struct {
	rule    expiryRule
	cursors []*cursor
	awake   bool  // such a message has arrived
	first   int64 // while awake, the earliest time at which one was stored (max-age) or needs a check (TTL)
}

// ExpiryCheck is a subscription whose deadline for one rule has passed. Neither flag is set if that was the deadline for
// max-age, and it was early.
type ExpiryCheck struct {
	Sub     uint64
	OverAge bool // its oldest message exceeds max-age
	TTL     bool // the message at its front may have expired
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

// Next returns the elapsed time of the next check, or false if there is none. It may be early, but is never late.
func (e *ExpiryTracker) Next() (int64, bool) {
	e.m.mu.Lock()
	defer e.m.mu.Unlock()
	e.scheduleAwake()
	next := min(e.firstDeadline(ruleMaxAge), e.firstDeadline(ruleTTL))
	return next, next != Never
}

// Due returns up to limit checks that are due at now, in the order in which to handle them. It takes at most one storage
// read for each. A check is returned again until it is passed to Checked. The checks are valid even if a read has failed.
func (e *ExpiryTracker) Due(now int64, limit int) ([]ExpiryCheck, error) {
	due := e.findDue(now, limit)
	checks := make([]ExpiryCheck, len(due))
	oldest := map[backlogStart]int64{} // cursors with the same start share a read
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

// dueCursor is a cursor as findDue saw it.
type dueCursor struct {
	c        *cursor
	rule     expiryRule
	deadline int64
	start    backlogStart
	empty    bool // it has no backlog
}

type backlogStart struct{ feed, floor uint64 }

// findDue returns the first cursors that are due. They stay due, except that it parks those that max-age cannot apply to.
func (e *ExpiryTracker) findDue(now int64, limit int) (due []dueCursor) {
	e.m.mu.Lock()
	defer e.m.mu.Unlock()
	e.scheduleAwake()
	for rule := e.turn; len(due) < limit; rule = rule.other() {
		if e.firstDeadline(rule) > now {
			// This rule has nothing due, so the other one takes its turn.
			rule = rule.other()
		}
		deadline := e.firstDeadline(rule)
		if deadline > now {
			break
		}
		c := e.heaps[rule].top()
		// Remove the cursor only to reach the next one. The loop below puts it back.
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

// Checked records that the leader has handled a check at now. If the subscription stays due, it goes behind the others.
//
// nextTTL is ignored unless check.TTL is set. It is when the message at the front expires: Never if it does not, or 0 if
// there is no such message.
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
			e.schedule(c, ruleMaxAge, now+1) // the next read shows whether the old messages are gone
		}
		return
	}
	e.turn = ruleMaxAge
	c.expiry.lastTTLCheck = now
	if nextTTL == 0 {
		// The backlog has no front. The next message that can expire wakes the cursor.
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
		// The cursor has settled every message that can expire.
		e.park(c, ruleTTL)
		return
	}
	// The new front may expire sooner than the old one. Bring the check forward, but never postpone it.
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
		// The backlog was empty until the message that woke the parked cursors.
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

// exceedsMaxAgeAt returns when a message that was stored at the given time exceeds c's max-age, or Never.
func (e *ExpiryTracker) exceedsMaxAgeAt(c *cursor, stored int64) int64 {
	if c.limits.MaxAge() <= 0 {
		return Never
	}
	return e.m.timeline.Deadline(stored, max(c.limits.MaxAge().Milliseconds(), 1))
}

// observeOldest records the time of the first message after floor, which was read from storage, and returns when that
// message exceeds max-age. It returns Never if c has no such deadline, or has moved or was deleted during the read.
func (e *ExpiryTracker) observeOldest(c *cursor, floor uint64, stored int64) int64 {
	e.m.mu.Lock()
	defer e.m.mu.Unlock()
	scheduled := e.deadline(c, ruleMaxAge)
	if c.floor.Seq != floor || scheduled == Never {
		return Never
	}
	c.expiry.oldestBound = max(c.expiry.oldestBound, stored)
	deadline := e.exceedsMaxAgeAt(c, stored)
	e.schedule(c, ruleMaxAge, max(deadline, scheduled)) // a cursor that has had its turn stays behind the others
	return deadline
}

// Reschedule recomputes the max-age deadlines and discards the times reported through ExpiryTracker.Checked. A leader
// calls it when its term begins and when the timeline changes. The timeline has no effect on the replicated state.
func (m *Machine) Reschedule(timeline *clustertime.Timeline) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.timeline = timeline
	for _, c := range m.cursors {
		m.Expiries.restart(c, m.Expiries.oldestBound(c))
	}
}

// restart schedules c as if it had never been checked. Its backlog has no message older than bound.
func (e *ExpiryTracker) restart(c *cursor, bound int64) {
	// This allows a TTL check at once, even at elapsed time 0.
	c.expiry.lastTTLCheck = -minCheckInterval
	e.setOldestBound(c, bound)
	e.frontMoved(c)
}

// remove stops tracking a deleted cursor.
func (e *ExpiryTracker) remove(c *cursor) {
	e.schedule(c, ruleMaxAge, Never)
	e.schedule(c, ruleTTL, Never)
}

// schedule sets one of c's deadlines, which may be Never.
func (e *ExpiryTracker) schedule(c *cursor, rule expiryRule, at int64) {
	c.feed.parked[rule].remove(c)
	if at == Never {
		e.heaps[rule].remove(c)
	} else {
		e.heaps[rule].set(c, uint64(max(at, 0)))
	}
}

// park cancels one of c's deadlines until its topic receives a message that the rule applies to.
func (e *ExpiryTracker) park(c *cursor, rule expiryRule) {
	switch {
	case c.suspension.cause != 0:
		// It receives no messages. Resuming schedules it again.
		e.schedule(c, rule, Never)
	case c.expiry.parkedIndex[rule] == 0:
		e.schedule(c, rule, Never)
		parked := &c.feed.parked[rule]
		parked.cursors = append(parked.cursors, c)
		c.expiry.parkedIndex[rule] = len(parked.cursors)
	}
}

// remove removes c if it is parked here.
func (p *parkedCursors) remove(c *cursor) {
	index := c.expiry.parkedIndex[p.rule]
	if index == 0 {
		return
	}
	// The order does not matter, so the last cursor fills the slot. That may be c itself, whose index is cleared last.
	last := len(p.cursors) - 1
	moved := p.cursors[last]
	p.cursors[index-1] = moved
	moved.expiry.parkedIndex[p.rule] = index
	p.cursors[last] = nil
	p.cursors = p.cursors[:last]
	c.expiry.parkedIndex[p.rule] = 0
}

// messageStored records a topic's new last message. It takes constant time.
func (e *ExpiryTracker) messageStored(t *feed, expiry Expiry) {
	e.wake(&t.parked[ruleMaxAge], e.m.time)
	if expiry != (Expiry{}) {
		t.lastExpiring = t.head.Seq
		// The check cannot wait until this message expires. The message may be delivered first, and then a later message with a
		// shorter TTL is at the front. Only a check makes the leader report such a change.
		e.wake(&t.parked[ruleTTL], min(expiry.Deadline(e.m.time, e.m.timeline), e.m.time+minCheckInterval))
	}
}

// wake records that a message for the parked cursors has arrived. It leaves the work per cursor to scheduleAwake.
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

// scheduleAwake gives the parked cursors whose message has arrived their deadlines.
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
