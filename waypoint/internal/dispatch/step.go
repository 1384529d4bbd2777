package dispatch

// TakeVisits returns how often an entry was announced to a consumer since the last call. That is the part of the
// cursor's work that grows with the number of consumers.
func (c *Cursor) TakeVisits() int {
	visits := c.visits
	c.visits = 0
	return visits
}

// Step does a bounded amount of work, and returns what the caller has to do next.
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
		// A failed message keeps its place (see backOff), so nothing may be sent until its failure is committed.
		return c.wait(WaitCommit)
	}
	if c.index.available() == 0 && len(c.searches.started) > 0 {
		// The entries that these consumers have ruled out are gone, so announce need not visit the consumers any more.
		c.searches.restart(&c.consumers)
	}

	x := c.consumers.next()
	// Buckets move only after all routers have claimed theirs. A move changes who may take what, so the searches
	// restart.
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
	// Retries alternate with other messages. If they always went first, a few failing ones would starve a slow consumer.
	if !x.search.tookRetry {
		if a, found := c.searchList(x, listRetry); found {
			return a
		}
	}
	if a, found := c.searchList(x, listReady); found {
		return a
	}
	if x.search.tookRetry {
		// x has skipped listRetry. It returns to that list after a new message, or when the scan has none.
		c.searches.postpone(x, &c.consumers)
	} else {
		c.searches.setCaughtUp(x, true, &c.consumers)
	}
	return Action{Kind: Continue}
}

// scan takes the next message from the backlog, for x or for another consumer that may take it.
func (c *Cursor) scan(x *Consumer) Action {
	if c.groups.ordered && (c.groups.whole.waiting > 0 || !c.reconciled) {
		// Nothing may pass the message that waits, so reading ahead would only fill the memory.
		// Until all routers have reported, an earlier message may also be with one of them.
		return c.idle(WaitGroup)
	}
	m, atEnd := c.backlog.After(c.scanPosition())
	switch {
	case atEnd:
		return c.idle(WaitMessage)
	case c.stall(x):
		// This comes before the read, which would be wasted on a consumer that cannot take the message.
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
	// Until all routers have reported, any of them may have a group, or a message that was sent ahead of the scan.
	// The scan returns to these afterward.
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
	// The oldest message can always be sent. Otherwise settled ranges, which only it can free, could stop the cursor forever.
	return c.table.scanned() == 0
}

// scanKnown passes a message that has an entry already.
func (c *Cursor) scanKnown(m *Message, e *Entry) Action {
	c.advance(m)
	mayBeHeld := !c.reconciled && c.backlog.History(m).MaybeSeen
	if !e.awaitsScan() || mayBeHeld {
		return Action{Kind: Continue}
	}
	e.Due = m.Due // the timeline may have changed
	c.file(e)
	return c.filed(e)
}

// admit sends or files the new entry of a message that the scan for x has just passed.
func (c *Cursor) admit(x *Consumer, e *Entry) Action {
	// A message is not sent if a transaction has locked it, if it may have expired, or if it has to be dropped or dead-lettered.
	if a, intercepted := c.intercept(e); intercepted {
		return a
	}
	isDue := e.Due <= c.applied && e.RetryAt == 0
	if !isDue || !c.groups.find(&e.Message).isTurnOf(e, c.now) {
		c.putBack(e)
		return c.filed(e)
	}

	// Filing the message would bring it to the same consumer. Going straight there saves the work in the index.
	// A message of a group goes to the owner of its bucket, if that consumer can take a message now.
	taker := x
	if owner := c.ownerOf(e); owner != nil && owner.heapIndex > 0 && c.backlog.HasWindow(owner) {
		taker = owner
	}
	v := c.mayTake(taker, e, true)
	if v == verdictTake && c.isCoveredByMark(e) {
		return c.send(taker, e)
	}
	// If only the high-water mark is in the way, the search finds the message again, and waits for the mark.
	c.putBack(e)
	// Without a group, taker is x and the refusal is its own. In a group, a skip may only mean another consumer's turn.
	if v == verdictSkip && e.group == nil {
		return c.passUnselected(x, e)
	}
	return c.filed(e)
}

// passUnselected continues the scan after the selector of x has refused e, which is now in listReady.
func (c *Cursor) passUnselected(x *Consumer, e *Entry) Action {
	// The scan runs only if x has nothing to take from the lists. That is still so, and saves it a search.
	c.searches.markStarted(x)
	x.search.ready.ruleOutThrough(e)
	c.searches.setCaughtUp(x, true, &c.consumers)

	if len(c.consumers.all) == 1 {
		// No other consumer is there to take it, so its payload is not worth keeping.
		return Action{Kind: Continue}
	}
	return c.filed(e)
}

func (c *Cursor) filed(e *Entry) Action {
	if e.list == listDelayed {
		return Action{Kind: Continue} // its payload is not needed soon
	}
	return Action{Kind: Filed, Entry: e}
}

// intercept takes a Waiting entry out, or delays it, if it must not be sent to anyone.
func (c *Cursor) intercept(e *Entry) (a Action, intercepted bool) {
	// This is asked before IsExpired. Otherwise a message whose expiry is confirmed between the two calls would pass both.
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

// stall takes x out of turn, and returns true, if its router has no memory for a delivery.
func (c *Cursor) stall(x *Consumer) bool {
	if c.backlog.HasWindow(x) {
		return false
	}
	x.stalled = true
	if x.draining && !c.exclusive {
		// Other consumers may take all messages before the memory is there.
		c.consumers.endDrain(x)
	}
	c.consumers.update(x)
	return true
}

// sendIfCoveredByMark sends a waiting message, unless the high-water mark has to be raised first (G4).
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

// send gives e to x, unless e is a suspect and x has other deliveries. A suspect is always in a list, and then stays there.
func (c *Cursor) send(x *Consumer, e *Entry) Action {
	c.updateIsolation(x, e)
	if x.isBlockedByIsolation() {
		c.consumers.update(x)
		return Action{Kind: Continue}
	}
	x.search.tookRetry = e.list == listRetry
	if x.search.isPostponed {
		// x has had its turn at another kind of message, so it must look at listRetry again.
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

// drainGrace is the longest redelivery delay, in milliseconds, that a drain waits for. A client that polls right after a
// first failure thus gets the message again.
const drainGrace = 50

// idle is called when the scan cannot continue until something else happens. That is when drains end.
func (c *Cursor) idle(reason Reason) Action {
	if c.searches.resumePostponed(&c.consumers) {
		return Action{Kind: Continue}
	}
	var wakeAt int64
	for _, x := range c.consumers.draining {
		// The drain stays open for a message that is about to come. A paused cursor would not send that message.
		if !c.paused && c.expectsMessage(x) {
			if x.expectedAt > c.now {
				wakeAt = earliest(wakeAt, x.expectedAt)
			}
			continue
		}
		c.consumers.endDrain(x)
		c.consumers.update(x)
		return Action{Kind: Continue} // endDrain has changed the slice, and Step must return its notice
	}
	if c.paused {
		return Action{Kind: Wait, Reason: reason}
	}
	a := c.wait(reason)
	a.WakeAt = earliest(a.WakeAt, wakeAt)
	return a
}

// expectsMessage reports whether a draining consumer may be about to get a message although the scan is idle.
func (c *Cursor) expectsMessage(x *Consumer) bool {
	if x.awaitedPayloadSeq != 0 || x.stalled || x.returning > 0 || x.expectedAt > c.now {
		return true
	}
	// A message that was due when the drain began waits only for the next command.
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
		// It is due by the clock, but not yet by Conditions.Applied, which only a command advances.
		a.NeedsCommand = true
	default:
		a.WakeAt = earliest(a.WakeAt, e.rank)
	}
	return a
}
