package dispatch

// verdict is the result of mayTake.
type verdict uint8

const (
	verdictTake    verdict = iota // the consumer may take the message
	verdictSkip                   // it may not
	verdictPark                   // it may not, and neither may any other active consumer, so its group continues without it
	verdictUnknown                // a selector has to see the payload, or more selectors have to be asked
)

// mayTake decides whether x may take a message that is due, and that is next in its group. loaded says whether the
// payload is in memory. If it is and the result is verdictUnknown, each further call gets closer to a decision.
func (c *Cursor) mayTake(x *Consumer, e *Entry, loaded bool) verdict {
	if !c.groups.isGrouped(&e.Message) {
		return c.wants(x, e, loaded)
	}
	if c.groups.find(&e.Message).isWithOther(x) {
		return verdictSkip // two consumers could process the group out of order
	}
	if v := c.checkPrecedence(x, e, loaded); v != verdictTake {
		return v
	}
	if v := c.wants(x, e, loaded); v != verdictSkip {
		return v
	}
	// x refuses it. It holds its group only if another consumer wants it.
	switch c.anyWants(askActive, x, e, loaded) {
	case verdictTake:
		return verdictSkip
	case verdictSkip:
		return verdictPark
	}
	return verdictUnknown
}

// checkPrecedence returns verdictTake if every consumer that has a better right to a grouped message than x refuses it.
func (c *Cursor) checkPrecedence(x *Consumer, e *Entry, loaded bool) verdict {
	other := verdictSkip
	switch owner := c.ownerOf(e); {
	case x.isDemoted():
		// x may be hung, so it gets only what all consumers in good standing refuse.
		other = c.anyWants(askOwners, x, e, loaded)
	case owner != nil && owner != x:
		other = c.wants(owner, e, loaded)
	}
	// The verdict for x is the opposite of the verdict for the others.
	switch other {
	case verdictTake:
		return verdictSkip
	case verdictSkip:
		return verdictTake
	}
	return verdictUnknown
}

// wants returns verdictTake if x selects the message and has not refused it. A message that is too large for x is one that
// x has refused.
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

// ownerOf returns the consumer that owns the bucket of a message, or nil.
func (c *Cursor) ownerOf(e *Entry) *Consumer {
	if e.Group == 0 || c.groups.ordered {
		return nil
	}
	return c.buckets.owner(e.Group)
}
