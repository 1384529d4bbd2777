package dispatch

// A consumer may accept a message after the ack-timeout has revoked the delivery. Such a late acceptance counts (G16), because
// otherwise a job that always takes slightly too long would be retried forever. The acceptance becomes the outcome of the
// message's current delivery, and so is committed like any other outcome.
//
// For example, the ack-timeout is 30 s and a job takes 35 s. At 30 s the message is taken from consumer A, and soon goes to B. At
// 35 s A accepts. The message leaves the backlog, and B's outcome is ignored. If the message is in a group, the acceptance takes
// effect only when B settles the message; see AcceptLate.

// PastDelivery returns the entry of a message if x may still accept or reject the ended delivery that seq and attempts identify.
// Otherwise the result is nil.
//
// An outcome for a delivery from before a seek must have no effect. A seek creates new entries, but so does a new leader, which
// cannot tell whether there was a seek. Therefore only the attempts since the entry was created are valid. A seek can also reuse
// the attempt numbers of an acknowledged message, so x must have held this very entry, and the attempt must have ended.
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

// bit represents x in Entry.sentTo. Consumers can share a bit, as ids 1 and 33 do, which only weakens the check in PastDelivery.
func (x *Consumer) bit() uint32 { return 1 << (x.id % 32) }

// Reclaim makes e a delivery of x again, so that x can reject the message late. Reclaim returns false unless e is Waiting and no
// transaction has locked e, because an attempt in progress may yet succeed.
func (c *Cursor) Reclaim(x *Consumer, e *Entry) bool {
	if e.State != Waiting || c.backlog.IsLocked(e.Seq) {
		return false
	}
	c.Adopt(x, e)
	return true
}

// AcceptLate records that x has accepted a past delivery of e. The caller must commit any outcomes that [Cursor.Queued] then
// reports.
func (c *Cursor) AcceptLate(x *Consumer, e *Entry) {
	e.acceptedLate = true
	switch {
	case !c.canApplyLateAccept(e), e.State == Locked, e.State == Withheld:
		// A transaction, a drop or a move decides what becomes of the message.
	case e.State == Settling:
		// If the pending outcome returns the message, Committed applies the late acceptance afterward.
	case e.State == Waiting:
		c.Adopt(x, e)
		c.Settle(e, Outcome{Result: Accepted})
	case e.group != nil && e.consumer != x:
		// Another consumer is processing a redelivery, and must keep the group until that ends. Settle then accepts the message,
		// whatever outcome the other consumer gives.
	default:
		// The outcome of the delivery in flight will be ignored, as for a dropped message.
		c.Settle(e, Outcome{Result: Accepted})
	}
}

// canApplyLateAccept reports whether a late acceptance of e may take effect.
func (c *Cursor) canApplyLateAccept(e *Entry) bool {
	return e.acceptedLate && !c.backlog.IsLocked(e.Seq)
}
