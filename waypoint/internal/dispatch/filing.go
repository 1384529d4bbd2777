package dispatch

// This file has the state transitions of an Entry, which is a subscription's in-memory state for one unsettled message. The
// cursor creates entries during the scan, its pass through the backlog in order of sequence number (seq); doc.go has a diagram.
// Each transition keeps four structures consistent: the table (all entries by seq), the index (the lists of Waiting entries, such
// as listReady and listDelayed), the entry's message group, and the consumer that holds the entry.
//
// A typical transition detaches the entry from its old state, sets the new state, and then refreshes the group, which offers the
// group's next message to the consumers. To file an entry means to put it in a list of the index.

// putBack makes an entry Waiting, from any state.
func (c *Cursor) putBack(e *Entry) {
	g := c.detach(e)
	c.table.setState(e, Waiting)
	c.file(e)
	c.refresh(g)
}

// deliverTo makes an entry Sent, and assigns the entry to consumer x.
func (c *Cursor) deliverTo(x *Consumer, e *Entry) {
	c.detach(e)
	c.table.setState(e, Sent)
	e.sentTo |= x.bit()
	// End any redelivery delay, but do not reset RetryAt to 0. offer files an entry with a nonzero RetryAt in listRetry, so if x
	// releases the message unprocessed, the message returns there instead of to listReady.
	e.RetryAt = min(e.RetryAt, c.now)
	c.consumers.assign(x, e)
	if x.deliveries.first == e {
		x.oldestSince = c.now
	}
	c.consumers.update(x)
	g := c.groups.join(e)
	if g == nil {
		return
	}
	g.sent(e, c.now)
	if !c.groups.ordered {
		c.buckets.sent(x, e.Group)
	}
	c.refresh(g)
}

// lock makes a Waiting entry Locked, because a transaction may still settle the message. The entry keeps holding up its group, so
// that the group is still in order if the transaction rolls back (G3).
func (c *Cursor) lock(e *Entry) {
	c.detach(e)
	c.table.setState(e, Locked)
	if g := c.groups.join(e); g != nil {
		g.undecided++
		c.refresh(g)
	}
}

// withhold makes an entry Withheld, which means that the message is about to be dropped or moved. The entry leaves its group, so
// that the group can continue even if the move has to wait for a full dead-letter queue.
func (c *Cursor) withhold(e *Entry) {
	g := c.detach(e)
	c.groups.leave(e)
	c.table.setState(e, Withheld)
	c.refresh(g)
}

// park moves a grouped entry that no active consumer wants to listParked, so that the rest of the group can continue.
func (c *Cursor) park(e *Entry) {
	g := c.detach(e)
	c.groups.leave(e)
	c.index.file(e, listParked, 0)
	c.refresh(g)
}

// delay takes a Waiting entry out of its group, and files the entry in listDelayed until the given time. Cursor.Rescan ends the
// wait early.
func (c *Cursor) delay(e *Entry, until int64) {
	g := c.detach(e)
	c.groups.leave(e)
	c.table.setState(e, Waiting) // This adds e to the table if e is new.
	c.index.file(e, listDelayed, until)
	c.refresh(g)
}

// discard forgets an entry.
func (c *Cursor) discard(e *Entry) {
	g := c.detach(e)
	c.groups.leave(e)
	c.table.delete(e)
	if e.failedRepeatedly {
		c.repeatedlyFailed--
	}
	if e.isAhead {
		// The scan has yet to reach the message, and will find no entry. Make the scan look up what has already happened to the
		// message (its History), or the scan would treat the message as new.
		c.marks.expectHistory(e.Seq)
	}
	if e.State == Settling {
		e.State = removed // Do not put e in the pool for reuse, because the outcome queue still points to e.
	} else {
		c.pool.put(e)
	}
	c.refresh(g)
}

// detach removes e from the index, from its consumer, and from the group's counts for e's state (group.subtract). e stays in the
// table, and stays a member of its group. detach returns the group, or nil. The caller must give e a new state, and then refresh
// the group.
func (c *Cursor) detach(e *Entry) *group {
	g := e.group
	if g != nil {
		g.subtract(e)
	}
	c.index.unfile(e)
	if x := e.consumer; x != nil {
		if x.deliveries.first == e {
			x.oldestSince = c.now
		}
		c.consumers.unassign(e)
	}
	c.outcomes.stopAwaiting(e)
	return g
}

// file puts a Waiting entry into the right list. The entry must not yet be counted in group.waiting.
func (c *Cursor) file(e *Entry) {
	switch {
	case e.Due > c.applied:
		// A delayed message does not hold up its group, and joins the group only when due.
		c.groups.leave(e)
		c.index.file(e, listDelayed, e.Due)
	case !c.groups.isGrouped(&e.Message):
		c.offer(e)
	case e.isAhead:
		// Earlier messages of the group may not have been scanned yet, so leave e unfiled until the scan reaches e.
		c.groups.leave(e)
		c.index.unfile(e)
	default:
		g := c.groups.join(e)
		g.waiting++
		c.index.file(e, listBehind, g.rank())
		if e.strikes() > 0 {
			c.groups.noteFailing(e, c.now)
		}
		// The group's head is the message that is being offered to consumers. The head changes only if there is none, or if e is
		// older.
		if g.head == nil || e.Seq < g.head.Seq {
			c.refresh(g)
		}
	}
}

// offer files an entry that is ungrouped or next in its group: in listBackoff if the entry has to wait after a failure, and
// otherwise in listRetry or listReady. In the last two cases, offer notifies the consumers.
func (c *Cursor) offer(e *Entry) {
	l := listReady
	rank := c.lanes.rankOf(&e.Message)
	if until := max(e.RetryAt, e.group.heldUntil(e)); until > c.now {
		l, rank = listBackoff, until
	} else if e.RetryAt != 0 {
		l, rank = listRetry, e.RetryAt
	}
	if e.list != l || e.rank != rank {
		c.index.file(e, l, rank)
	}
	// Announce e even if e has not moved, because a change in the group may have made other consumers eligible.
	c.announce(e)
}

// refresh offers the first waiting message of a group. Call refresh after any change to the group. g may be nil.
func (c *Cursor) refresh(g *group) {
	if g == nil || g.waiting == 0 {
		return
	}
	// Find the group's oldest waiting message. Normally that is g.head, or the group's first entry in listBehind if there is no
	// head. But a message that a consumer has given back is also filed in listBehind, and may be older than g.head.
	first := g.head
	if behind := c.index.firstBehind(g); first == nil || (behind != nil && behind.Seq < first.Seq) {
		first = behind
	}
	// Offer nothing while a commit or a transaction may still requeue a message of the group, because that message must not be
	// overtaken (G3).
	if g.awaitsOutcomes() {
		first = nil
	}
	if g.head != nil && g.head != first {
		c.index.file(g.head, listBehind, g.rank())
	}
	g.head = first
	if first != nil {
		c.offer(first)
	}
}

// refile files again the entries whose wait has ended: delayed entries that are due, entries whose backoff is over, and parked
// entries while c.unparking is set. It moves a bounded number, and reports whether there were any. Step must move all such
// entries before picking a message, or a later message could overtake them.
func (c *Cursor) refile() (moved bool) {
	visitLimit := c.visits + maxStepVisits
	for n := 0; n < maxStepEntries && c.visits < visitLimit; n++ {
		if e := c.index.first(listDelayed); e != nil && e.rank <= c.applied {
			c.file(e)
		} else if e := c.index.first(listBackoff); e != nil && e.rank <= c.now {
			c.offer(e)
		} else if c.unparking && c.index.counts[listParked] > 0 {
			// These entries were parked because no active consumer wanted them. Another consumer has become active since, so
			// offer them again.
			c.file(c.index.first(listParked))
		} else {
			c.unparking = false
			break
		}
		moved = true
	}
	return moved
}
