package dispatch

// This file has the transitions of an entry. Each keeps the table, the index, the group and the consumer in step.

// putBack makes an entry Waiting, whatever its state.
func (c *Cursor) putBack(e *Entry) {
	g := c.detach(e)
	c.table.setState(e, Waiting)
	c.file(e)
	c.refresh(g)
}

// deliverTo makes an entry Sent.
func (c *Cursor) deliverTo(x *Consumer, e *Entry) {
	c.detach(e)
	c.table.setState(e, Sent)
	e.sentTo |= x.bit()
	e.RetryAt = min(e.RetryAt, c.now) // it stays a retry if the consumer releases it unseen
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

// lock makes a Waiting entry Locked. It keeps holding its group, so that a rollback reorders nothing (G3).
func (c *Cursor) lock(e *Entry) {
	c.detach(e)
	c.table.setState(e, Locked)
	if g := c.groups.join(e); g != nil {
		g.undecided++
		c.refresh(g)
	}
}

// withhold makes an entry Withheld. It holds no group, so a dead-letter queue that is full stops nothing else.
func (c *Cursor) withhold(e *Entry) {
	g := c.detach(e)
	c.groups.leave(e)
	c.table.setState(e, Withheld)
	c.refresh(g)
}

// park takes an available entry that every active consumer refuses out of its group.
func (c *Cursor) park(e *Entry) {
	g := c.detach(e)
	c.groups.leave(e)
	c.index.file(e, listParked, 0)
	c.refresh(g)
}

// delay makes a Waiting entry wait like one with a delivery delay, outside its group. A rescan ends the wait.
func (c *Cursor) delay(e *Entry, until int64) {
	g := c.detach(e)
	c.groups.leave(e)
	c.table.setState(e, Waiting) // a new entry is not in the table yet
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
		// The scan has yet to reach the message. Without the entry, it must ask for the History.
		c.marks.expectHistory(e.Seq)
	}
	if e.State == Settling {
		e.State = removed // the outcome queue still points to it
	} else {
		c.pool.put(e)
	}
	c.refresh(g)
}

// detach undoes all that the present state of e counts for, except its place in the table and its membership in its group.
// It returns that group, or nil. The caller must give e a new state, and then refresh the group.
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

// file puts a Waiting entry, which its group does not count, into the list where it belongs.
func (c *Cursor) file(e *Entry) {
	switch {
	case e.Due > c.applied:
		// A delayed message does not hold its group. It joins the group when it is due.
		c.groups.leave(e)
		c.index.file(e, listDelayed, e.Due)
	case !c.groups.isGrouped(&e.Message):
		c.offer(e)
	case e.isAhead:
		// Earlier messages of its group may not have been scanned. The scan files it when it gets there.
		c.groups.leave(e)
		c.index.unfile(e)
	default:
		g := c.groups.join(e)
		g.waiting++
		c.index.file(e, listBehind, g.rank())
		if e.strikes() > 0 {
			c.groups.noteFailing(e, c.now)
		}
		// Behind the present head, e changes nothing about whose turn it is.
		if g.head == nil || e.Seq < g.head.Seq {
			c.refresh(g)
		}
	}
}

// offer files an entry whose turn it is, and tells the consumers if they can take it now.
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
	// Even an entry that has not moved is announced, because a change in its group may let other consumers take it.
	c.announce(e)
}

// refresh offers the first waiting message of a group, after anything about the group has changed. g may be nil.
func (c *Cursor) refresh(g *group) {
	if g == nil || g.waiting == 0 {
		return
	}
	// The head is not in listBehind. An older message that has come back is, and replaces it.
	first := g.head
	if behind := c.index.firstBehind(g); first == nil || (behind != nil && behind.Seq < first.Seq) {
		first = behind
	}
	// A message that is out may be about to return, and no later one may pass it (G3).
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

// refile moves some of the entries whose wait has ended, and reports whether there were any. All of them must be moved
// before a message is picked, or a later message could overtake them.
func (c *Cursor) refile() (moved bool) {
	visitLimit := c.visits + maxStepVisits
	for n := 0; n < maxStepEntries && c.visits < visitLimit; n++ {
		if e := c.index.first(listDelayed); e != nil && e.rank <= c.applied {
			c.file(e)
		} else if e := c.index.first(listBackoff); e != nil && e.rank <= c.now {
			c.offer(e)
		} else if c.unparking && c.index.counts[listParked] > 0 {
			// All active consumers had refused these entries, but another one has become active since.
			c.file(c.index.first(listParked))
		} else {
			c.unparking = false
			break
		}
		moved = true
	}
	return moved
}
