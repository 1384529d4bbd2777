package dispatch

// Result is what becomes of a delivered message.
type Result uint8

// The results of an Outcome.
const (
	Accepted  Result = iota // it leaves the backlog
	Rejected                // it is dropped or dead-lettered
	Exhausted               // likewise, because it has reached max-deliveries; only the cursor sets this
	Returned                // it is delivered again: released or modified
)

// Outcome is a consumer's answer to a delivery (AMQP 3.4). The flags apply to Returned.
type Outcome struct {
	Result    Result
	Failed    bool   // the attempt was unsuccessful, so the delivery-count rises
	Counted   bool   // and it counts toward max-deliveries
	Refused   bool   // the message is undeliverable to this consumer
	Annotated bool   // the message's annotations change
	Abandoned bool   // with Counted: the link has ended, and the router only presumes that this message is at fault
	Delay     uint32 // the milliseconds that the consumer has chosen instead of the redelivery delay; 0 if it has not
}

// needsCommit reports whether the outcome changes replicated state. A release does not: a leader that has not heard of it
// redelivers the message too.
func (o Outcome) needsCommit() bool {
	return o.Result != Returned || o.Failed || o.Annotated || o.Delay != 0
}

// Delivery returns the entry of a delivery that x has, or nil if x does not have that attempt of the message.
func (c *Cursor) Delivery(x *Consumer, seq uint64, attempts uint32) *Entry {
	if e := c.table.find(seq); e != nil && e.consumer == x && e.Attempts == attempts {
		return e
	}
	return nil
}

// Settle handles the outcome of a Sent entry. If it returns true, the entry is Settling, and the caller must commit the
// outcome with [Cursor.Propose] and [Cursor.Committed]. Otherwise the outcome has taken effect.
func (c *Cursor) Settle(e *Entry, o Outcome) (mustCommit bool) {
	if c.canApplyLateAccept(e) {
		o = Outcome{Result: Accepted} // an earlier attempt has succeeded meanwhile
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
			// A rollback returns all that was prefetched, so the application may have seen only this retry. If the next
			// prefetch began with another, it would never get to the other messages.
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
			// Another consumer may take it without a new redelivery delay.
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
			// The message comes again after the commit, so the later ones of its group must wait (G3).
			g.undecided++
		}
		c.refresh(g)
	}
	return true
}

// A lone consumer of a queue skips redelivery delays under immediateRetryMaxDelay milliseconds for the first immediateRetryMaxStrikes strikes
// of a message, and gets that message next. Applications expect a rollback to keep the order. After that the others pass.
//
// That multiplies the work for messages that never succeed. So it stops while more than immediateRetryMaxMessages messages of the
// backlog have failed repeatedly. First failures do not count, so that a batch of any size survives one rollback in order.
const (
	immediateRetryMaxDelay    = 200
	immediateRetryMaxStrikes  = 5
	immediateRetryMaxMessages = 10
)

// backOff sets when a message that x has returned comes again. It reports whether no other message may be sent before it.
func (c *Cursor) backOff(x *Consumer, e *Entry, o Outcome) (isAwaited bool) {
	var strikes uint32
	switch {
	case o.Counted:
		strikes = e.Failures + 1 // Committed has yet to count this failure
	case !o.needsCommit() && x.justFailed:
		// After a rollback, Qpid JMS releases all that it has prefetched. That is not the fault of these messages.
	default:
		// A release, or a modified outcome that does not count. The first freeReturns of these are not strikes.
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
		// It comes again at once, and stays a retry if it was one.
	case retriesImmediately:
		e.RetryAt = 0
		x.search.tookRetry = true // so that no retry goes before it
	default:
		e.RetryAt = max(c.now+delay, 1) // 0 would mean that it is no retry
		if delay <= drainGrace {
			x.expectedAt = e.RetryAt
		}
	}
	return retriesImmediately
}

// Oversized returns a Sent entry that is too large for its consumer. No client has seen the delivery.
func (c *Cursor) Oversized(e *Entry, size Oversize) {
	e.refuse(e.consumer)
	e.returned.oversize = size
	c.putBack(e)
}

// Lost returns a Sent entry whose delivery has never reached an application. It comes again without a delay.
func (c *Cursor) Lost(e *Entry) { c.putBack(e) }

// isExhausted reports whether a message would have reached max-deliveries with extra more failures.
func (c *Cursor) isExhausted(e *Entry, extra uint32) bool {
	limit := c.limits.MaxFailures()
	return limit > 0 && e.Failures+extra >= limit
}

// Queued returns how many outcomes wait for [Cursor.Propose].
func (c *Cursor) Queued() int { return len(c.outcomes.queued) }

// Propose calls add for the entries whose outcomes have to be committed, in order of seq, until add returns false. The
// entry that add refuses, and the later ones, wait for the next call. add must not change the cursor.
func (c *Cursor) Propose(add func(*Entry) bool) {
	c.outcomes.propose(func(e *Entry) bool {
		c.checkMaxDeliveries(e)
		return add(e)
	})
}

// checkMaxDeliveries turns a failure into Exhausted if it is the last that the present limit allows.
func (c *Cursor) checkMaxDeliveries(e *Entry) {
	isLast := e.Outcome.Result == Returned && e.Outcome.Counted && c.isExhausted(e, 1)
	// A transaction may still settle a locked message, so it must not be dropped or moved.
	if !isLast || e.acceptedLate || c.backlog.IsLocked(e.Seq) {
		return
	}
	e.Outcome.Result = Exhausted
	// The message will not come again, so undo what Settle has counted for its return.
	e.consumer.returning--
	if g := e.group; g != nil {
		g.undecided--
		c.refresh(g)
	}
}

// Committed records that the proposed outcomes are applied. It calls done for each entry, which is still Settling.
// It may queue further outcomes.
func (c *Cursor) Committed(done func(*Entry)) {
	c.outcomes.commit(func(e *Entry) {
		done(e)
		if e.Outcome.Result != Returned {
			c.discard(e)
			c.pool.put(e) // discard leaves a Settling entry to the outcome queue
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
