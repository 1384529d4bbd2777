package dispatch

// This file decides what a subscription's Cursor does next: which message goes to which consumer, or what to wait for. An Entry
// is the cursor's state for one unsettled message. An entry that cannot be sent at once is "filed", which means added to one of
// the lists in Cursor.index. doc.go has a diagram of the lists.
//
// After a leader change, routers may still hold deliveries from the previous leader, and each router reports these to the new
// leader. Cursor.reconciled is set once all routers have reported.

// TakeVisits returns how many consumers and deliveries the cursor has examined since the last call, in announce and in the
// handling of lost links. These loops can be long, so the caller uses the count to estimate the time that the cursor has used.
func (c *Cursor) TakeVisits() int {
	visits := c.visits
	c.visits = 0
	return visits
}

// Step does a bounded amount of work, and returns what the caller has to do next. It takes the first of these tasks that applies:
//
//  1. Return a pending Drained or RoleChanged notice, or request the read of a payload that a consumer waits for.
//  2. File the entries whose delay has ended.
//  3. Give the consumer to be served next its share of the message groups.
//  4. Search: look for a message for that consumer among the available entries, which are waiting and can be sent now.
//  5. Scan: take the next message from the backlog, and either send it or file it as waiting.
func (c *Cursor) Step() Action {
	if notices := c.consumers.notices; len(notices) > 0 {
		c.consumers.notices = notices[1:]
		return notices[0]
	}
	if c.paused {
		return c.idle(WaitResume)
	}
	if a, ok := c.nextRead(); ok {
		return a
	}
	if c.consumers.next() == nil {
		return Action{Kind: Wait, Reason: WaitCredit, WakeAt: c.nextIsolationEnd}
	}
	if c.refile() {
		return Action{Kind: Continue}
	}
	if c.outcomes.awaited > 0 {
		// A consumer has failed a message that gets an immediate retry (see backOff), so that message must be redelivered before
		// any other. The redelivery has to wait until the failure is committed, so send nothing until then.
		return c.wait(WaitCommit)
	}
	if c.index.available() == 0 && len(c.searches.started) > 0 {
		// Each consumer remembers how far it has searched listReady and listRetry. Both lists are empty now, so these positions
		// are obsolete. Reset the searches, so that announce need not visit these consumers for each new entry.
		c.searches.restart(&c.consumers)
	}

	x := c.consumers.next()
	// Message groups are hashed into buckets, and a bucket's owner has precedence for those groups. Give x its share of the
	// buckets, but only after all routers have reported, because the reports say which buckets their consumers owned before.
	// Moving a bucket changes which consumer may take which message, so the searches restart.
	if c.reconciled && !c.groups.ordered && c.buckets.needsRebalance(x) && c.buckets.rebalance(x, c.consumers.all) {
		c.searches.restart(&c.consumers)
		return Action{Kind: Continue}
	}
	if c.index.available() > 0 && !x.search.caughtUp {
		return c.search(x)
	}
	return c.scan(x)
}

// search looks for a waiting message for x.
func (c *Cursor) search(x *Consumer) Action {
	// Retries (failed messages whose redelivery delay has ended) alternate with other messages. If retries always went first, a
	// few failing messages could take up all the time of a slow consumer. With retries 1 and 2 due, and 4 and 5 new, the order is
	// 1, 4, 2, 5.
	if !x.search.tookRetry {
		if a, found := c.searchList(x, listRetry); found {
			return a
		}
	}
	if a, found := c.searchList(x, listReady); found {
		return a
	}
	if x.search.tookRetry {
		// The last message of x was a retry, so x has skipped listRetry above, and listReady has nothing for x. Let the scan find
		// x a new message. x searches listRetry again after taking that message, or if the scan finds none.
		c.searches.postpone(x, &c.consumers)
	} else {
		c.searches.setCaughtUp(x, true, &c.consumers)
	}
	return Action{Kind: Continue}
}

// scan takes the next message from the backlog, for x or for another eligible consumer.
func (c *Cursor) scan(x *Consumer) Action {
	if c.groups.ordered && (c.groups.whole.waiting > 0 || !c.reconciled) {
		// In an ordered cursor no message may overtake another, so reading ahead would only waste memory. Stop if an earlier
		// message is waiting, or if a router that has not reported yet may hold an earlier message.
		return c.idle(WaitGroup)
	}
	m, atEnd := c.backlog.After(c.scanPosition())
	switch {
	case atEnd:
		return c.idle(WaitMessage)
	case c.stall(x):
		// The router of x has no memory for a delivery. This case precedes the request for a read below, because that read would
		// be wasted on x.
		return Action{Kind: Continue}
	case m == nil:
		return c.wait(WaitRead)
	}
	if e := c.table.find(m.Seq); e != nil {
		return c.scanKnown(m, e)
	}
	var history History
	if c.marks.mayHaveHistory(m.Seq) {
		history = c.backlog.History(m)
	}
	// Until all routers have reported, the scan is provisional, and skips two kinds of message: grouped messages, because some
	// router may hold an earlier message of the group, and messages that an earlier leader may have sent. The regular scan covers
	// both kinds after Reconciled.
	mustSkip := !c.reconciled && (m.Group != 0 || history.MaybeSeen)
	if history.Settled || mustSkip {
		c.advance(m)
		return Action{Kind: Continue}
	}
	if c.IsPrioritized() && c.mayOvertake {
		if a, mustReturn := c.scanHigherPriorities(m.Priority); mustReturn {
			return a
		}
	}
	if !c.hasMemory() {
		return c.idle(WaitMemory)
	}
	c.advance(m)
	return c.admit(x, c.newEntry(m, &history))
}

// scanPosition returns the seq after which the scan continues.
func (c *Cursor) scanPosition() uint64 {
	if !c.reconciled {
		return c.provisionalNext
	}
	return c.table.next.Seq
}

// advance moves the scan past m.
func (c *Cursor) advance(m *Message) {
	if !c.reconciled {
		c.provisionalNext = m.Seq
		return
	}
	c.table.moveNext(m.end())
}

// hasMemory reports whether the scan may add an entry.
func (c *Cursor) hasMemory() bool {
	switch {
	case c.mayGrow:
		return true
	case !c.reconciled:
		return c.table.len() == 0
	}
	// The cursor is over its share of memory. That share includes the shard's record of out-of-order settlements, which is freed
	// only when the backlog's oldest message is settled. So always allow an entry for the oldest message, or the cursor could be
	// stuck forever. If no scanned message has an entry, the scan's next message is the oldest.
	return c.table.scanned() == 0
}

// scanKnown advances the scan past a message that already has an entry, and files the entry if necessary.
func (c *Cursor) scanKnown(m *Message, e *Entry) Action {
	c.advance(m)
	mayBeHeld := !c.reconciled && c.backlog.History(m).MaybeSeen
	if !e.awaitsScan() || mayBeHeld {
		return Action{Kind: Continue}
	}
	e.Due = m.Due // the delivery time may have moved with a clock adjustment
	c.file(e)
	return c.filed(e)
}

// admit handles the new entry e of a message that the scan has just found on behalf of x. It sends the message if possible, and
// otherwise files e as waiting.
func (c *Cursor) admit(x *Consumer, e *Entry) Action {
	// Do not send a message that is locked by a transaction, may have expired, or has to be dropped or dead-lettered.
	if a, intercepted := c.intercept(e); intercepted {
		return a
	}
	isDue := e.Due <= c.applied && e.RetryAt == 0
	if !isDue || !c.groups.find(&e.Message).isTurnOf(e, c.now) {
		c.putBack(e)
		return c.filed(e)
	}

	// Fast path: send the message directly, because filing it would only make a search pick the same consumer. That consumer is
	// x, unless the message is grouped and the owner of the group's bucket can take a message now: the owner is in
	// consumerSet.ready (heapIndex > 0), and its router has memory for a delivery.
	taker := x
	if owner := c.ownerOf(e); owner != nil && owner.heapIndex > 0 && c.backlog.HasWindow(owner) {
		taker = owner
	}
	v := c.mayTake(taker, e, true)
	if v == verdictTake && c.isCoveredByMark(e) {
		return c.send(taker, e)
	}
	// The message cannot be sent now, so file it. If the only obstacle is the high-water mark (the committed seq up to which
	// messages may be sent), the next search finds the message, and waits for the mark.
	c.putBack(e)
	// For an ungrouped message, verdictSkip means that the selector of x does not match. For a grouped message, it may only mean
	// that another consumer has precedence.
	if v == verdictSkip && e.group == nil {
		return c.passUnselected(x, e)
	}
	return c.filed(e)
}

// passUnselected continues the scan after the selector of x has failed to match e, which is now in listReady.
func (c *Cursor) passUnselected(x *Consumer, e *Entry) Action {
	// Mark x as caught up with the lists, which saves x a search. The scan ran only because the lists had nothing for x, and the
	// only new entry is e, which x does not want.
	c.searches.markStarted(x)
	x.search.ready.ruleOutThrough(e)
	c.searches.setCaughtUp(x, true, &c.consumers)

	if len(c.consumers.all) == 1 {
		// No other consumer could take the message, so the payload is not worth caching.
		return Action{Kind: Continue}
	}
	return c.filed(e)
}

func (c *Cursor) filed(e *Entry) Action {
	if e.list == listDelayed {
		return Action{Kind: Continue} // the message is not due, so its payload is not worth caching
	}
	return Action{Kind: Filed, Entry: e}
}

// intercept locks, withholds or delays a Waiting entry if no consumer may get the message now.
func (c *Cursor) intercept(e *Entry) (a Action, intercepted bool) {
	// A message is in doubt if it has expired only by a clock that may be wrong. Call InDoubtUntil before IsExpired. Otherwise
	// the doubt could be resolved between the two calls, and an expired message would appear neither expired nor in doubt.
	inDoubtUntil := c.backlog.InDoubtUntil(&e.Message)
	switch {
	case c.backlog.IsLocked(e.Seq):
		c.lock(e)
		return Action{Kind: Continue}, true
	case e.isDeadLetter, c.isExhausted(e, 0), c.backlog.IsExpired(&e.Message):
		c.withhold(e)
		return Action{Kind: Dispose, Entry: e}, true
	case inDoubtUntil > c.applied:
		c.delay(e, inDoubtUntil)
		return Action{Kind: Continue}, true
	}
	return Action{}, false
}

// stall checks whether the router of x is out of memory for deliveries. If so, stall takes x out of consumerSet.ready until
// Unstall, and returns true.
func (c *Cursor) stall(x *Consumer) bool {
	if c.backlog.HasWindow(x) {
		return false
	}
	x.stalled = true
	if x.draining && !c.exclusive {
		// End the drain (the request to use up the credit of x) now instead of waiting, because other consumers may take all
		// messages before the router has memory again.
		c.consumers.endDrain(x)
	}
	c.consumers.update(x)
	return true
}

// sendIfCoveredByMark sends a waiting message, unless the high-water mark has to be raised first. A new leader uses the mark to
// decide which messages to flag as redelivered, so no message beyond the mark may be sent (G4).
func (c *Cursor) sendIfCoveredByMark(x *Consumer, e *Entry) Action {
	if !c.isCoveredByMark(e) {
		return c.waitForMark(e)
	}
	return c.send(x, e)
}

func (c *Cursor) isCoveredByMark(e *Entry) bool {
	return e.Seq <= c.mark || c.backlog.HasPriorityMark(&e.Message)
}

func (c *Cursor) waitForMark(e *Entry) Action {
	a := c.wait(WaitMark)
	a.Entry = e
	return a
}

// send delivers e to x, unless e is a suspect (it may have crashed a consumer; see isolation.go) and x must settle its other
// deliveries first. In that case e simply stays in its list. A suspect is always in a list, because it never comes straight from
// the scan.
func (c *Cursor) send(x *Consumer, e *Entry) Action {
	c.updateIsolation(x, e)
	if x.isBlockedByIsolation() {
		c.consumers.update(x)
		return Action{Kind: Continue}
	}
	x.search.tookRetry = e.list == listRetry
	if x.search.isPostponed {
		// x had skipped listRetry in order to get a message that is not a retry. This is that message, so make x search listRetry
		// again.
		c.searches.setCaughtUp(x, false, &c.consumers)
	}
	x.credit--
	x.justFailed = false
	if e.returned != nil {
		e.returned.oversize = Oversize{}
		e.returned.suspicion.lossRecorded = false
	}
	c.deliverTo(x, e)
	return Action{Kind: Send, Consumer: x, Entry: e}
}

// drainGrace is the longest redelivery delay, in milliseconds, that a drain waits for. Clients poll for a message by draining, so
// a client that polls right after a first failure gets the failed message again, instead of an empty result. For example, a drain
// waits out a delay of 10 ms, but ends at once if the delay is 1 s.
const drainGrace = 50

// idle is called when the scan cannot continue until another event. It does the first of these that applies:
//
//  1. Let the consumers that skipped listRetry in favor of a new message search that list after all.
//  2. End the drain of a consumer that expects no message soon.
//  3. Return a Wait.
func (c *Cursor) idle(reason Reason) Action {
	if c.searches.resumePostponed(&c.consumers) {
		return Action{Kind: Continue}
	}
	var wakeAt int64
	for _, x := range c.consumers.draining {
		// Keep the drain open if a message is expected soon, unless the cursor is paused and would not send that message.
		if !c.paused && c.expectsMessage(x) {
			if x.expectedAt > c.now {
				wakeAt = earliest(wakeAt, x.expectedAt)
			}
			continue
		}
		c.consumers.endDrain(x)
		c.consumers.update(x)
		// Leave the loop, because endDrain has changed the slice c.consumers.draining. The next Step returns the Drained notice.
		return Action{Kind: Continue}
	}
	if c.paused {
		return Action{Kind: Wait, Reason: reason}
	}
	a := c.wait(reason)
	a.WakeAt = earliest(a.WakeAt, wakeAt)
	return a
}

// expectsMessage reports whether a draining consumer may be about to get a message although the scan is idle. That is the case if
// x waits for a payload to be read or for its router to have memory, or if x has given back a message whose outcome is still
// being committed, or whose redelivery delay (at most drainGrace) is still running.
func (c *Cursor) expectsMessage(x *Consumer) bool {
	if x.awaitedPayloadSeq != 0 || x.stalled || x.returning > 0 || x.expectedAt > c.now {
		return true
	}
	// Also wait for a delayed message whose delivery time had come when the drain began. The message can be sent as soon as the
	// next Raft command advances Conditions.Applied.
	e := c.index.first(listDelayed)
	return e != nil && e.rank <= x.drainBegan
}

func (c *Cursor) wait(reason Reason) Action {
	a := Action{Kind: Wait, Reason: reason, WakeAt: earliest(c.nextDemotionEnd, c.nextIsolationEnd)}
	if e := c.index.first(listBackoff); e != nil {
		a.WakeAt = earliest(a.WakeAt, e.rank)
	}
	switch e := c.index.first(listDelayed); {
	case e == nil:
	case e.rank <= c.now:
		// The message is due by the current time (Conditions.Now), but cannot be sent until Conditions.Applied has reached the
		// delivery time too. Only a Raft command advances Conditions.Applied, so ask for one.
		a.NeedsCommand = true
	default:
		a.WakeAt = earliest(a.WakeAt, e.rank)
	}
	return a
}
