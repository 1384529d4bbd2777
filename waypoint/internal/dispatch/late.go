package dispatch

// A consumer may finish a message after the ack-timeout has taken the delivery back. That counts (G16), or a job that
// always takes a little too long would run for ever. The acceptance becomes the outcome of the message's present
// delivery, so it is committed like any other.

// PastDelivery returns the entry of a message of which x may still accept or reject that attempt, or nil.
//
// A seek voids earlier outcomes by making new entries. A new leader cannot tell whether there was one, so only the
// attempts since the entry was made are valid. A seek can reuse the attempt numbers of an acknowledged message, so x
// must also have had this entry, and the attempt must have ended.
func (c *Cursor) PastDelivery(x *Consumer, seq uint64, attempts uint32) *Entry {
	e := c.table.find(seq)
	if e == nil || e.sentTo&x.bit() == 0 || attempts < e.firstAttempt {
		return nil
	}
	hasEnded := attempts < e.Attempts || (attempts == e.Attempts && e.State == Settling)
	if !hasEnded {
		return nil
	}
	return e
}

// bit stands for x in Entry.sentTo. Consumers can share a bit, which only weakens that check.
func (x *Consumer) bit() uint32 { return 1 << (x.id % 32) }

// Reclaim makes e a delivery of x again, so that x can reject it late. It fails unless the message waits, because an
// attempt that is under way may yet succeed.
func (c *Cursor) Reclaim(x *Consumer, e *Entry) bool {
	if e.State != Waiting || c.backlog.IsLocked(e.Seq) {
		return false
	}
	c.Adopt(x, e)
	return true
}

// AcceptLate records that x has accepted a past delivery of e. The caller must commit what is [Cursor.Queued].
func (c *Cursor) AcceptLate(x *Consumer, e *Entry) {
	e.acceptedLate = true
	switch {
	case !c.canApplyLateAccept(e), e.State == Locked, e.State == Withheld:
		// A transaction, a drop or a move decides what becomes of the message.
	case e.State == Settling:
		// If that outcome returns the message, Committed accepts it.
	case e.State == Waiting:
		c.Adopt(x, e)
		c.Settle(e, Outcome{Result: Accepted})
	case e.group != nil && e.consumer != x:
		// The group must stay with the other consumer while that works on its copy. Settle then accepts the
		// message, whatever the outcome of the copy.
	default:
		// The outcome of the copy that is out will be ignored, like that of a dropped message.
		c.Settle(e, Outcome{Result: Accepted})
	}
}

// canApplyLateAccept reports whether a late acceptance of e may take effect.
func (c *Cursor) canApplyLateAccept(e *Entry) bool {
	return e.acceptedLate && !c.backlog.IsLocked(e.Seq)
}
