package dispatch

// This file handles late outcomes. When a consumer exceeds the ack-timeout, its delivery is revoked and the message is requeued.
// But the consumer may still finish the job, and then accept or reject the message.
//
// A late acceptance counts (G16), or else a job that always takes slightly too long would be retried forever. A late rejection
// counts only while the message is waiting for redelivery. Both are committed through Settle, like any other outcome.
//
// For example, the ack-timeout is 30 s and a job takes 35 s. At 30 s the message is taken from consumer A, and soon goes to B. At
// 35 s A accepts, so the message leaves the backlog, and B's outcome is ignored. If the message belongs to a message group, it
// stays until B has settled it, so that two consumers never work on the group at once.

// PastDelivery checks a late outcome from x. It returns the message's entry if seq and attempts identify a delivery to x that has
// ended, and nil if the outcome must be ignored.
//
// A seek (a replay) can bring a message back, and an outcome from before the seek must not settle that message. A seek replaces
// all entries, so PastDelivery ignores attempts from before the current entry was created (Entry.firstAttempt). Attempt numbers
// can repeat after a seek, so PastDelivery also requires that the current entry was sent to x (Entry.sentTo).
//
// Attempts that ended under an earlier leader are ignored too, because this leader cannot tell whether a seek followed them.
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

// bit returns the bit for x in Entry.sentTo. Ids that are equal modulo 32 share a bit, so PastDelivery may mistake one such
// consumer for another.
func (x *Consumer) bit() uint32 { return 1 << (x.id % 32) }

// Reclaim prepares a late rejection: it assigns e to x again, so that the caller can call Settle. It returns false, and the
// rejection does not count, unless e is Waiting and no transaction has locked e. Otherwise a redelivery or a transaction may yet
// process the message successfully.
func (c *Cursor) Reclaim(x *Consumer, e *Entry) bool {
	if e.State != Waiting || c.backlog.IsLocked(e.Seq) {
		return false
	}
	c.Adopt(x, e)
	return true
}

// AcceptLate accepts e on behalf of x, whose delivery was revoked. If the acceptance cannot take effect yet, Entry.acceptedLate
// remembers it. After every call, the caller must commit any outcomes that [Cursor.Queued] reports.
func (c *Cursor) AcceptLate(x *Consumer, e *Entry) {
	e.acceptedLate = true
	switch {
	case !c.canApplyLateAccept(e), e.State == Locked, e.State == Withheld:
		// A transaction, or a pending drop or move, takes precedence.
	case e.State == Settling:
		// Another outcome is being committed. If it requeues the message, Committed calls AcceptLate again.
	case e.State == Waiting:
		c.Adopt(x, e)
		c.Settle(e, Outcome{Result: Accepted})
	case e.group != nil && e.consumer != x:
		// Another consumer is processing this grouped message. Accepting now could let two consumers work on the group at once.
		// So wait for that consumer's outcome, which Settle turns into an acceptance.
	default:
		// The message is in flight again. Settle that delivery as accepted. Its own outcome will be ignored.
		c.Settle(e, Outcome{Result: Accepted})
	}
}

// canApplyLateAccept reports whether e was accepted late, and no transaction has locked it.
func (c *Cursor) canApplyLateAccept(e *Entry) bool {
	return e.acceptedLate && !c.backlog.IsLocked(e.Seq)
}
