package dispatch

// Isolation finds a poison message that crashes consumers.
//
// A message that has failed max-deliveries times is dropped or dead-lettered. But a crashed consumer does not say which delivery
// was at fault, and blaming all of them would drop healthy messages. So if max-deliveries is set, a lost link counts as a failure
// only if the link had exactly one unsettled delivery. Isolation creates that situation by sending suspected messages one at a
// time.
//
// A message becomes a suspect when it was unsettled on two lost links. A single loss is not enough, because every restart of a
// worker loses a link. Two kinds of loss are ignored:
//
//   - The message had more than 32 deliveries ahead of it, and so was presumably only prefetched. A poison message that far back
//     reaches the front when the earlier messages are settled.
//   - The message has moved up, for example from 19 deliveries ahead at the first loss to 9 at the second, so the consumer is
//     making progress. A poison message is among the running jobs at every crash, and so soon stops moving up.
//
// When a consumer's next message is a suspect, the consumer enters isolation, in which it may have only one unsettled delivery:
//
//  1. The consumer gets nothing until all earlier deliveries are settled.
//  2. The consumer gets the suspects one at a time. Healthy suspects are accepted, and the poison message fails alone.
//
// For example, max-deliveries is 3, a worker processes messages 1 to 10 concurrently, and message 3 crashes the worker:
//
//	crash  unsettled  result
//	1      1 to 10    no failure; each message has 1 loss
//	2      1 to 10    no failure; all 10 messages are suspects
//	3      3          in isolation, 1 and 2 were accepted; first failure of 3
//	4      3          second failure
//	5      3          third failure; 3 is dropped or dead-lettered
//
// Both steps have a time limit, because a consumer may need further messages before settling any, or be very slow without a
// prefetch. Isolation ends if no outcome arrives for isolationLength in step 1, or after isolationLength in total in step 2. A
// limit per suspect was rejected, because a batch consumer would then wait once for every suspect in the prefetch.
//
// If isolation ends before the poison message is reached, the consumer again crashes with several deliveries, and the next
// isolation is four times as long: 5, 20, 80 and 320 s after 2, 3, 4 and 5 losses. If each job in the example takes 7 s, the
// first isolation ends during message 1, and the second reaches message 3 after 14 s. If even 320 s do not help, the next crash
// counts a failure for the oldest delivery, so that the crashes end.
//
// Suspicion is not replicated. A new leader needs two further crashes to find the suspects again.

const (
	suspectLosses        = 2    // the number of lost links that makes a message a suspect
	firstIsolationMillis = 5000 // the length of the first isolation
	maxLosses            = 5    // the cap on suspicion.losses; limits an isolation to 5 s * 4 * 4 * 4 = 320 s
	maxDeliveriesAhead   = 32   // a message behind more deliveries than this was presumably only prefetched
)

// suspicion is the evidence from lost links that a message crashes consumers.
type suspicion struct {
	lostAt int64 // when the message was last on a lost link, in milliseconds
	ahead  int32 // how many unsettled deliveries preceded the message on the last lost link
	losses uint8 // the lost links that count against the message, at most maxLosses
	// lossRecorded means that the loss of the message's latest delivery is already recorded. Sending the message again clears the
	// flag.
	lossRecorded bool
}

// noteLoss records that the message was on a lost link with several unsettled deliveries. ahead is the number of these deliveries
// that were sent before the message.
func (s *suspicion) noteLoss(now int64, ahead int32) {
	// Fewer deliveries ahead than last time means that the consumer is making progress, so the loss is ignored. That does not
	// apply to a suspect: during an isolation that ends too early, the consumer settles some earlier messages, so even the poison
	// message moves up.
	hasMovedUp := ahead < s.ahead && s.losses < suspectLosses
	if ahead <= maxDeliveriesAhead && !hasMovedUp {
		s.losses = min(s.losses+1, maxLosses)
	}
	s.lostAt = now
	s.ahead = ahead
	s.lossRecorded = true
}

// hasExhaustedIsolation reports whether the message has had enough losses for the longest isolation, and was the oldest delivery
// of the last lost link. A further loss then counts as a failure of the message, even if the link had other deliveries.
func (s *suspicion) hasExhaustedIsolation() bool { return s.losses == maxLosses && s.ahead == 0 }

func (e *Entry) isSuspect() bool {
	return e.returned != nil && e.returned.suspicion.losses >= suspectLosses
}

// clearSuspicion records that a consumer has handled e without crashing.
func (e *Entry) clearSuspicion() {
	if e.returned != nil {
		e.returned.suspicion = suspicion{}
	}
}

// isolationLength returns the time limit, in milliseconds, of an isolation for this message, which must be a suspect.
func (s *suspicion) isolationLength() int64 {
	return firstIsolationMillis << (2 * (s.losses - suspectLosses))
}

// recordAbandoned records that the consumer of e has lost or closed its link without settling e. It reports whether the loss
// counts as a failure of e.
func (c *Cursor) recordAbandoned(e *Entry) bool {
	s := &e.ensureReturned().suspicion
	switch {
	case s.lossRecorded:
		// The loop below records the loss for all deliveries of the link at once, so an earlier call has covered e. That happens,
		// for example, if the link had several open transactions, each of which reports the loss. Count the loss only once.
		return false
	case e.consumer.unsettled == 1:
		// e was the link's only unsettled delivery, so the loss counts as a failure of e. Also increment s.losses, but not beyond
		// suspectLosses, at which e is a suspect. A higher count would only lengthen the next isolation, which is unnecessary
		// because e has just failed alone.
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

// isolation is the state of a consumer's current or latest isolation.
type isolation struct {
	// began is when the current time limit started to run, or 0 if the consumer was never isolated. In step 1 (settling the
	// earlier deliveries), each outcome restarts the limit.
	began int64
	// length is the time limit in milliseconds, from isolationLength of the suspect that is in flight or next. It is 0 outside
	// isolation.
	length         int64
	hasSentSuspect bool // step 2 has begun: a suspect has been sent alone
}

func (t *isolation) isOn() bool { return t.length != 0 }

// isolationEnd returns when the isolation of x reaches its time limit, and x gets its full window back. An outcome from x can
// postpone that time.
func (c *Cursor) isolationEnd(x *Consumer) int64 {
	end := x.isolation.began + x.isolation.length
	timeout := c.limits.AckTimeout().Milliseconds()
	if timeout == 0 {
		return end
	}
	// End the isolation after half of the ack-timeout at the latest. A consumer that settles in batches may be waiting for more
	// messages, and needs the other half to fill and settle the batch in time. With an ack-timeout of 2 s, isolation ends when
	// the oldest delivery has been unsettled for 1 s.
	timedSince := c.now
	if x.unsettled > 0 {
		timedSince = x.oldestSince
	}
	return min(end, timedSince+max(timeout/2, 1))
}

// noteOutcome restarts the time limit in step 1, because the consumer is still settling earlier deliveries.
func (t *isolation) noteOutcome(now int64) {
	if t.isOn() && !t.hasSentSuspect {
		t.began = now
	}
}

// isBlockedByIsolation reports whether x is isolated, and must settle all deliveries before getting the next message.
func (x *Consumer) isBlockedByIsolation() bool { return x.isolation.isOn() && x.unsettled > 0 }

// updateIsolation begins, continues or ends the isolation of x, whose next message is e. The caller must call consumerSet.update.
func (c *Cursor) updateIsolation(x *Consumer, e *Entry) {
	t := &x.isolation
	t.length = 0
	if !e.isSuspect() {
		return
	}
	s := &e.returned.suspicion
	if dueAt := max(s.lostAt, e.RetryAt); t.began == 0 || dueAt > t.began {
		// Start a new time limit only for the first isolation of x, or if e became ready for redelivery after the last isolation
		// began. All suspects that were ready when an isolation began share its time limit.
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

// endDueIsolations ends the isolations that have reached their time limit.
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
