package dispatch

// A consumer may accept a message after the ack-timeout has revoked the delivery. Such a late acceptance counts (G16), because
// otherwise a job that always takes slightly too long would be retried forever. The acceptance becomes the outcome of the
// message's current delivery, and so is committed like any other outcome.
//
// For example, the ack-timeout is 30 s and a job takes 35 s. At 30 s the message is taken from consumer A, and soon goes to B. At
// 35 s A accepts. The message leaves the backlog, and B's outcome is ignored. If the message is in a group, the acceptance takes
// effect only when B settles the message; see AcceptLate.

// PastDelivery returns the entry of a message if x may still accept or reject an earlier delivery of it, which seq and attempts
// identify. Otherwise the result is nil.
//
// An outcome for a delivery from before a seek must have no effect. A seek replaces all entries, so PastDelivery allows only the
// attempts made since the entry was created. That also excludes the attempts under an earlier leader, as it must, because a new
// leader cannot tell whether there was a seek.
//
// The attempt number alone is not proof, because a seek that brings back an acknowledged message can reuse its attempt numbers.
// So x must also have held this very entry, and the attempt must have ended.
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

// bit returns the bit that represents x in the bit set Entry.sentTo. Consumers can share a bit, as ids 1 and 33 do. The only harm
// is that PastDelivery may believe that x has held an entry that the other consumer held.
func (x *Consumer) bit() uint32 { return 1 << (x.id % 32) }

// Reclaim makes e a delivery of x again, so that x can reject the message after its delivery was revoked. Reclaim returns false
// if e is not Waiting or a transaction has locked e, because a late rejection must not override an attempt that may yet succeed.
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
		// Do nothing now: the message is locked by a transaction, or is about to be dropped or moved, and that takes precedence.
	case e.State == Settling:
		// Another outcome is being committed. If that outcome requeues the message, Committed applies the late acceptance
		// afterward.
	case e.State == Waiting:
		c.Adopt(x, e)
		c.Settle(e, Outcome{Result: Accepted})
	case e.group != nil && e.consumer != x:
		// Another consumer is processing a redelivery of this grouped message. Accepting now would let the group's next message
		// go to a different consumer meanwhile. So wait for the other consumer's outcome, which Settle replaces with an
		// acceptance.
	default:
		// The message is in flight again. Accept it now. The outcome of the redelivery will be ignored, as if the message had
		// been dropped.
		c.Settle(e, Outcome{Result: Accepted})
	}
}

// canApplyLateAccept reports whether a late acceptance of e may take effect.
func (c *Cursor) canApplyLateAccept(e *Entry) bool {
	return e.acceptedLate && !c.backlog.IsLocked(e.Seq)
}
