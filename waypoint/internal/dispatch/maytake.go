package dispatch

// verdict is the result of mayTake.
type verdict uint8

const (
	verdictTake    verdict = iota // the consumer may take the message
	verdictSkip                   // it may not
	verdictPark                   // it may not, and neither may any other active consumer, so its group can go on without it
	verdictUnknown                // a selector has to see the payload
)

// mayTake decides whether x may take a message that is due, and that is next in its group. loaded says whether the
// payload is in memory. If it is, the result is not verdictUnknown.
func (c *Cursor) mayTake(x *Consumer, e *Entry, loaded bool) verdict {
	if !c.groups.isGrouped(&e.Message) {
		return c.wants(x, e, loaded)
	}
	if c.groups.find(&e.Message).isWithOther(x) {
		return verdictSkip
	}
	if v := c.leavesItTo(x, e, loaded); v != verdictTake {
		return v
	}
	if v := c.wants(x, e, loaded); v != verdictSkip {
		return v
	}
	// x refuses it. It holds its group only if another consumer wants it.
	isOther := func(other *Consumer) bool { return other != x && !other.standby }
	switch c.anyWants(isOther, e, loaded) {
	case verdictTake:
		return verdictSkip
	case verdictSkip:
		return verdictPark
	}
	return verdictUnknown
}

// leavesItTo returns verdictTake if every consumer that has a better right to a grouped message than x refuses it.
func (c *Cursor) leavesItTo(x *Consumer, e *Entry, loaded bool) verdict {
	other := verdictSkip
	switch owner := c.ownerOf(e); {
	case x.isDemoted():
		other = c.anyWants((*Consumer).mayOwn, e, loaded)
	case owner != nil && owner != x:
		other = c.wants(owner, e, loaded)
	}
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

// anyWants is wants for the consumers that match: one of them is enough.
func (c *Cursor) anyWants(match func(*Consumer) bool, e *Entry, loaded bool) verdict {
	result := verdictSkip
	for _, x := range c.consumers.all {
		if !match(x) {
			continue
		}
		switch c.wants(x, e, loaded) {
		case verdictTake:
			return verdictTake
		case verdictUnknown:
			result = verdictUnknown
		}
	}
	return result
}

// ownerOf returns the consumer that owns the bucket of a message, or nil.
func (c *Cursor) ownerOf(e *Entry) *Consumer {
	if e.Group == 0 || c.groups.ordered {
		return nil
	}
	return c.buckets.owner(e.Group)
}
