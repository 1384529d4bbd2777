package dispatch

// verdict is the result of mayTake.
type verdict uint8

const (
	verdictTake    verdict = iota // the consumer may take the message
	verdictSkip                   // the consumer may not take the message
	verdictPark                   // no active consumer wants the message, so take it out of its group (park it)
	verdictUnknown                // Undecided: a selector needs the payload, or the selectors of further consumers have to be evaluated.
)

// mayTake decides whether consumer x may receive message e. The messages of one message group must be processed in order, by one
// consumer at a time, so the answer can depend on the other consumers. e must be due, and either ungrouped or next in its group.
//
// loaded says whether the payload is in memory. Even with the payload, the result can be verdictUnknown, because the selectors of
// the other consumers are evaluated a few at a time (see poll). Repeat the call until there is a decision.
//
// For example, messages 1 and 2 form a group, and x's selector matches only message 2. If another active consumer wants message
// 1, the verdict on message 1 is verdictSkip, and message 2 waits. Otherwise the verdict is verdictPark, and x can take message
// 2.
func (c *Cursor) mayTake(x *Consumer, e *Entry, loaded bool) verdict {
	if !c.groups.isGrouped(&e.Message) {
		return c.wants(x, e, loaded)
	}
	if g := c.groups.find(&e.Message); g.isWithOther(x) {
		c.consumers.wantsCommit = c.consumers.wantsCommit || g.mayAwaitCommit()
		return verdictSkip // Another consumer holds messages of the group, and two consumers could process the group out of order.
	}
	if v := c.checkPrecedence(x, e, loaded); v != verdictTake {
		return v
	}
	if v := c.wants(x, e, loaded); v != verdictSkip {
		return v
	}
	// x does not want this message. If another active consumer does, the rest of the group must wait behind the message.
	// Otherwise the message is parked, so that the group can continue.
	switch c.anyWants(askActive, x, e, loaded) {
	case verdictTake:
		return verdictSkip
	case verdictSkip:
		return verdictPark
	}
	return verdictUnknown
}

// checkPrecedence returns verdictSkip if a consumer with precedence over x wants the grouped message e, verdictTake if no such
// consumer does, and verdictUnknown if a selector still has to be evaluated.
//
//   - If x is demoted (for exceeding the ack-timeout), every active consumer that is not demoted has precedence.
//   - Otherwise only the consumer that owns the group's hash bucket has precedence; see bucketTable.
func (c *Cursor) checkPrecedence(x *Consumer, e *Entry, loaded bool) verdict {
	other := verdictSkip
	switch owner := c.ownerOf(e); {
	case x.isDemoted():
		// x may be hung, and so gets only messages that no undemoted consumer wants.
		other = c.anyWants(askOwners, x, e, loaded)
	case owner != nil && owner != x:
		other = c.wants(owner, e, loaded)
	}
	// x must skip the message if a consumer with precedence would take it, and may go ahead if none would.
	switch other {
	case verdictTake:
		return verdictSkip
	case verdictSkip:
		return verdictTake
	}
	return verdictUnknown
}

// wants returns verdictTake if x selects the message and has not refused it. A message that was too large for x counts as
// refused.
func (c *Cursor) wants(x *Consumer, e *Entry, loaded bool) verdict {
	switch {
	case e.isRefusedBy(x):
		return verdictSkip
	case !x.hasSelector:
		return verdictTake
	case !loaded:
		return verdictUnknown
	case c.backlog.Selects(x, e.Seq):
		return verdictTake
	}
	return verdictSkip
}

// ownerOf returns the consumer that is preferred for e's message group, or nil. Groups are hashed into buckets, and the buckets
// are assigned to consumers (see bucketTable).
func (c *Cursor) ownerOf(e *Entry) *Consumer {
	if e.Group == 0 || c.groups.ordered {
		return nil
	}
	return c.buckets.owner(e.Group)
}
