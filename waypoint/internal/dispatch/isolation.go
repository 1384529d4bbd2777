package dispatch

// A consumer that crashes does not say which of its deliveries is at fault. A wrong guess would take a healthy message to
// max-deliveries. So with that limit, a lost link counts a failure only if it had one unsettled delivery.
//
// A message that has been on two lost links is a suspect. One is not enough, because every restart of a worker loses a link.
// Nor does the second count if the message has fewer deliveries ahead of it than at the first: it is moving up in the
// prefetch of a consumer that makes progress. The culprit is among the running jobs each time, so it soon stops moving up.
// Only the front of a prefetch is suspected. A culprit further back gets there when those ahead of it have passed.
//
// A consumer whose next message is a suspect begins a trial, in which its window is 1:
//
//  1. It gets nothing until it has settled what it has.
//  2. It gets suspects one at a time. The healthy ones pass, and the culprit fails alone.
//
// Both steps are bounded in time, because a consumer may need further messages before it settles any, or be very slow
// without them. The first ends when no outcome arrives for the length of the trial, and the second after that length in
// total. A bound for each suspect was rejected: it would be paid a thousand times for one prefetch. If a trial was too short
// to reach the culprit, the consumer crashes in company again, and the next trial is four times as long. If even the
// longest has not helped, the oldest delivery is blamed after all, so that the crashes end.
//
// Nothing is replicated. A new leader needs two further crashes to find the suspects again.

const (
	suspectLosses        = 2    // the lost links that make a message a suspect
	firstIsolationMillis = 5000 // in milliseconds
	maxLosses            = 5    // bounds a trial to 320 s
	maxDeliveriesAhead   = 32   // behind more deliveries than this, a message was presumably only prefetched
)

// suspicion is what lost links say about a message.
type suspicion struct {
	lostAt       int64
	ahead        int32 // the older unsettled deliveries of the link that was lost last
	losses       uint8
	lossRecorded bool // its latest delivery counts in losses already
}

// noteLoss records the loss of a link that had several deliveries.
func (s *suspicion) noteLoss(now int64, ahead int32) {
	// A suspect also moves up through a trial that is too short, so that does not speak for it.
	hasMovedUp := ahead < s.ahead && s.losses < suspectLosses
	if ahead <= maxDeliveriesAhead && !hasMovedUp {
		s.losses = min(s.losses+1, maxLosses)
	}
	s.lostAt = now
	s.ahead = ahead
	s.lossRecorded = true
}

// hasExhaustedIsolation reports whether the message was due for the longest trial, as the first of its link.
func (s *suspicion) hasExhaustedIsolation() bool { return s.losses == maxLosses && s.ahead == 0 }

func (e *Entry) isSuspect() bool {
	return e.returned != nil && e.returned.suspicion.losses >= suspectLosses
}

// clearSuspicion records that a consumer has handled e and survived.
func (e *Entry) clearSuspicion() {
	if e.returned != nil {
		e.returned.suspicion = suspicion{}
	}
}

// isolationLength returns the milliseconds that a consumer spends on a trial before it gets this suspect in company.
func (s *suspicion) isolationLength() int64 {
	return firstIsolationMillis << (2 * (s.losses - suspectLosses))
}

// recordAbandoned records that the consumer of e has abandoned its deliveries. It reports whether that counts a failure for e.
func (c *Cursor) recordAbandoned(e *Entry) bool {
	s := &e.ensureReturned().suspicion
	switch {
	case s.lossRecorded:
		// Each open transaction of the link reports the loss.
		return false
	case e.consumer.unsettled == 1:
		// If there was a trial, it was long enough.
		s.losses = max(s.losses, min(s.losses+1, suspectLosses))
		s.lostAt = c.now
		return true
	}
	countsAsFailure := s.hasExhaustedIsolation()
	var ahead int32
	for other := range e.consumer.Deliveries {
		c.visits++
		if other.State == Sent {
			other.ensureReturned().suspicion.noteLoss(c.now, ahead)
			ahead++
		}
	}
	return countsAsFailure
}

// isolation is the latest trial of a consumer.
type isolation struct {
	began          int64 // 0 if it has had none; moves with each outcome until hasTried
	length         int64 // for the suspect that it has or waits for; 0 while it has its usual window
	hasSentSuspect bool  // it has got a suspect alone
}

func (t *isolation) isOn() bool { return t.length != 0 }

// isolationEnd returns when x gets its usual window again, unless it settles something first.
func (c *Cursor) isolationEnd(x *Consumer) int64 {
	end := x.isolation.began + x.isolation.length
	timeout := c.limits.AckTimeout().Milliseconds()
	if timeout == 0 {
		return end
	}
	// The consumer may be waiting to fill a batch. Leave it half of the ack-timeout for that.
	timedSince := c.now
	if x.unsettled > 0 {
		timedSince = x.oldestSince
	}
	return min(end, timedSince+max(timeout/2, 1))
}

// noteOutcome gives a consumer that is still working off its earlier deliveries more time.
func (t *isolation) noteOutcome(now int64) {
	if t.isOn() && !t.hasSentSuspect {
		t.began = now
	}
}

// isBlockedByIsolation reports whether x gets nothing until it has settled its deliveries.
func (x *Consumer) isBlockedByIsolation() bool { return x.isolation.isOn() && x.unsettled > 0 }

// updateIsolation begins, continues or ends the trial of x, whose next message is e. The caller must call consumerSet.update.
func (c *Cursor) updateIsolation(x *Consumer, e *Entry) {
	t := &x.isolation
	t.length = 0
	if !e.isSuspect() {
		return
	}
	s := &e.returned.suspicion
	if dueAt := max(s.lostAt, e.RetryAt); t.began == 0 || dueAt > t.began {
		// Only the suspects that were waiting when a trial began share its time.
		*t = isolation{began: c.now}
	}
	t.length = s.isolationLength()
	if c.isolationEnd(x) <= c.now {
		t.length = 0
		return
	}
	t.hasSentSuspect = t.hasSentSuspect || x.unsettled == 0
	c.nextIsolationEnd = earliest(c.nextIsolationEnd, c.isolationEnd(x))
}

// endDueIsolations ends the trials whose time is up.
func (c *Cursor) endDueIsolations() {
	c.nextIsolationEnd = 0
	for _, x := range c.consumers.all {
		switch {
		case !x.isolation.isOn():
		case c.isolationEnd(x) > c.now:
			c.nextIsolationEnd = earliest(c.nextIsolationEnd, c.isolationEnd(x))
		default:
			x.isolation.length = 0
			c.consumers.update(x)
		}
	}
}
