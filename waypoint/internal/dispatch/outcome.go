package dispatch

// Result is what becomes of a delivered message.
type Result uint8

// The results of an Outcome.
const (
	Accepted  Result = iota // the message leaves the backlog
	Rejected                // the message is dropped or dead-lettered
	Exhausted               // like Rejected, but for reaching max-deliveries; only the cursor sets this result
	Returned                // released or modified: the message is delivered again
)

// Outcome is a consumer's answer to a delivery (AMQP 3.4). The fields after Result apply only if Result is Returned.
type Outcome struct {
	Result    Result
	Failed    bool // the attempt was unsuccessful, so the delivery-count rises
	Counted   bool // with Failed: the failure counts toward max-deliveries
	Refused   bool // the message is undeliverable to this consumer
	Annotated bool // the message's annotations change
	// Abandoned, together with Counted, means that the link ended with the message unsettled. The consumer has reported no
	// failure. The router only suspects that this message made the consumer crash; see isolation.go.
	Abandoned bool
	Delay     uint32 // a delay in milliseconds that the consumer has chosen instead of the redelivery delay, or 0
}

// needsCommit reports whether the outcome changes replicated state. A plain release does not, because a new leader redelivers the
// message even without knowing of the release.
func (o Outcome) needsCommit() bool {
	return o.Result != Returned || o.Failed || o.Annotated || o.Delay != 0
}

// Delivery returns the entry of a delivery that x holds, or nil if x does not hold that attempt of the message.
func (c *Cursor) Delivery(x *Consumer, seq uint64, attempts uint32) *Entry {
	if e := c.table.find(seq); e != nil && e.consumer == x && e.Attempts == attempts {
		return e
	}
	return nil
}

// Settle handles the outcome of a Sent entry. If mustCommit is true, the entry is Settling, and the caller must commit the
// outcome with [Cursor.Propose] and [Cursor.Committed]. Otherwise the outcome has already taken effect.
func (c *Cursor) Settle(e *Entry, o Outcome) (mustCommit bool) {
	if c.canApplyLateAccept(e) {
		// A consumer has accepted an earlier delivery of the message after its ack-timeout, which overrides this outcome; see
		// late.go.
		o = Outcome{Result: Accepted}
	}
	x := e.consumer
	x.isolation.noteOutcome(c.now)
	if o.Abandoned && o.Counted && c.limits.MaxFailures() > 0 {
		o.Counted = c.recordAbandoned(e)
	}
	isAwaited := false
	if o.Result == Returned {
		e.Redelivered = true
		x.justFailed = x.justFailed || o.Counted
		if o.Counted && e.RetryAt != 0 {
			// A retried message has failed again, so make x take a message that is not a retry next. When an application rolls
			// back, its client returns all prefetched messages, although the application may have seen only the first. If the
			// first were always a retry, the application would never see the other messages.
			x.search.tookRetry = true
		}
		if o.Refused {
			e.refuse(x)
		}
		switch {
		case o.Delay != 0:
			e.RetryAt = c.now + int64(o.Delay)
			e.clearSuspicion()
		case o.Refused:
			// Another consumer may take the message without a new redelivery delay.
		default:
			isAwaited = c.backOff(x, e, o)
		}
	}
	if !o.needsCommit() {
		c.putBack(e)
		return false
	}

	e.State = Settling
	e.Outcome = o
	c.outcomes.add(e, isAwaited)
	c.consumers.settling(e)
	if g := e.group; g != nil {
		g.releaseBlocker(e)
		if o.Result == Returned {
			// The message can be redelivered only after the outcome is committed. Until then, g.undecided holds back the later
			// messages of the group, so that they do not overtake it (G3).
			g.undecided++
		}
		if g.waiting > 0 && len(c.consumers.all) > 1 {
			c.consumers.wantsCommit = true // another consumer may take over the group, but only after the commit
		}
		c.refresh(g)
	}
	return true
}

// Immediate retry keeps a queue in order after a rollback, as applications expect. When the sole consumer of a queue fails a
// message, the redelivery delay is skipped, and the consumer gets the same message next. Two conditions apply: the delay is under
// immediateRetryMaxDelay milliseconds, and the message has at most immediateRetryMaxStrikes strikes (roughly, failures; see
// Entry.strikes). For example, with a redelivery-delay of 40 ms, the delays of 40, 80 and 160 ms are skipped. The fourth delay,
// 320 ms, is observed, and other messages overtake the failed message.
//
// Immediate retries multiply the work for messages that never succeed, and so are suspended while more than
// immediateRetryMaxMessages messages of the backlog have failed repeatedly. A message that has failed only once does not count
// toward that limit, so that a batch of any size stays in order after a single rollback.
const (
	immediateRetryMaxDelay    = 200
	immediateRetryMaxStrikes  = 5
	immediateRetryMaxMessages = 10
)

// backOff sets the redelivery time of a message that x has given back. It reports whether the retry is immediate, in which case
// no other message may be sent first.
func (c *Cursor) backOff(x *Consumer, e *Entry, o Outcome) (isAwaited bool) {
	var strikes uint32
	switch {
	case o.Counted:
		strikes = e.Failures + 1 // e.Failures does not include this failure until it is committed
	case !o.needsCommit() && x.justFailed:
		// x has released this message right after failing another. Qpid JMS does that with every prefetched message after a
		// rollback, so this message is not at fault, and gets no strike.
	default:
		// A release, or a modified outcome that counts no failure. The first freeReturns such outcomes are not strikes.
		e.countReturn(x)
		strikes = e.excessReturns()
	}
	if strikes > 0 && !o.Abandoned {
		e.clearSuspicion()
	}
	if strikes > 1 && !e.failedRepeatedly {
		e.failedRepeatedly = true
		c.repeatedlyFailed++
	}
	delay := c.limits.RedeliveryDelay(strikes).Milliseconds()
	isSoleConsumer := len(c.consumers.all) == 1 && !c.groups.ordered
	maySucceedSoon := strikes <= immediateRetryMaxStrikes && c.repeatedlyFailed <= immediateRetryMaxMessages
	retriesImmediately := isSoleConsumer && delay < immediateRetryMaxDelay && maySucceedSoon
	switch {
	case strikes == 0:
		// A message without strikes gets no new redelivery delay. Leave RetryAt unchanged, so that a message that was a retry
		// (nonzero RetryAt) remains one.
	case retriesImmediately:
		e.RetryAt = 0
		// With RetryAt 0, e will wait in listReady. Setting tookRetry makes x search that list before listRetry, so that no other
		// retry overtakes e.
		x.search.tookRetry = true
	default:
		e.RetryAt = max(c.now+delay, 1) // 0 would mean that e is not a retry
		if delay <= drainGrace {
			// The delay is short, so a drain by x stays open until the retry is due, instead of ending without the message.
			x.expectedAt = e.RetryAt
		}
	}
	return retriesImmediately
}

// Oversized makes a Sent entry Waiting again, because the message exceeds the max-message-size of the consumer's link. The
// delivery has not reached the client, and this consumer does not get the message again.
func (c *Cursor) Oversized(e *Entry, size Oversize) {
	e.refuse(e.consumer)
	e.returned.oversize = size
	c.putBack(e)
}

// Lost makes a Sent entry Waiting again, without a redelivery delay and without counting an attempt. The leader calls Lost, for
// example, when a router reattaches and reports that it does not have the delivery.
func (c *Cursor) Lost(e *Entry) { c.putBack(e) }

// isExhausted reports whether e.Failures plus extra reaches max-deliveries.
func (c *Cursor) isExhausted(e *Entry, extra uint32) bool {
	limit := c.limits.MaxFailures()
	return limit > 0 && e.Failures+extra >= limit
}

// Queued returns how many outcomes wait for [Cursor.Propose].
func (c *Cursor) Queued() int { return len(c.outcomes.queued) }

// TakeWantsCommit reports whether, since the last call, something has begun to wait for the commit of an outcome: a drain, a
// nearly full window, or a message group that another consumer may be about to take over.
func (c *Cursor) TakeWantsCommit() bool {
	wantsCommit := c.consumers.wantsCommit
	c.consumers.wantsCommit = false
	return wantsCommit
}

// Propose passes the entries with queued outcomes to the callback, in order of seq. If the callback returns false, that entry and
// all later ones stay queued. The callback must not change the cursor.
func (c *Cursor) Propose(add func(*Entry) bool) {
	c.outcomes.propose(func(e *Entry) bool {
		c.checkMaxDeliveries(e)
		return add(e)
	})
}

// checkMaxDeliveries turns a counted failure into Exhausted if the failure reaches the current max-deliveries.
func (c *Cursor) checkMaxDeliveries(e *Entry) {
	isLast := e.Outcome.Result == Returned && e.Outcome.Counted && c.isExhausted(e, 1)
	// Even after the last allowed failure, the message must not be dropped or dead-lettered if a consumer has accepted it late,
	// or if a transaction has locked it and may still settle it.
	if !isLast || e.acceptedLate || c.backlog.IsLocked(e.Seq) {
		return
	}
	e.Outcome.Result = Exhausted
	// Settle counted e in Consumer.returning and group.undecided, as a message that will be redelivered. That is no longer true,
	// so undo both counts.
	e.consumer.returning--
	if g := e.group; g != nil {
		g.undecided--
		c.refresh(g)
	}
}

// Committed records that the proposed outcomes are applied. The callback gets each entry while it is still Settling. Committed
// may queue further outcomes, if a requeued message was accepted late.
func (c *Cursor) Committed(done func(*Entry)) {
	c.outcomes.commit(func(e *Entry) {
		done(e)
		if e.Outcome.Result != Returned {
			c.discard(e)
			c.pool.put(e) // discard does not put a Settling entry in the pool
			return
		}
		if e.Outcome.Failed {
			e.Attempts++
		}
		if e.Outcome.Counted {
			e.Failures++
		}
		x := e.consumer
		c.putBack(e)
		if e.acceptedLate && !x.left {
			c.AcceptLate(x, e)
		}
	})
}
