package dispatch

// A poll finds out whether any consumer wants the first message of a group. There may be thousands of slow selectors, so
// each call asks at most one, and the group remembers how far the poll has come (G15).
//
// What a poll has learned stays true: a selector does not change its mind, and a refusal is never taken back. Only a
// consumer that it has passed over for its role can make it stale.
type poll struct {
	seq        uint64 // of the message
	promotions uint64 // consumerSet.promotions when it began
	next       uint64 // no consumer with a lower id wants the message
	selects    bool   // the selector of the consumer with the id next matches
}

// audience says which consumers a poll asks.
type audience uint8

const (
	askActive audience = iota // those that do not stand by
	askOwners                 // those that are not demoted either
	audiences
)

// pollOf returns the poll for e, which begins again if it is stale.
func (c *Cursor) pollOf(e *Entry, target audience) *poll {
	g := c.groups.find(&e.Message)
	if g == nil {
		// The scan has just found the message. If one call does not decide, the message is filed and gets a group.
		return new(poll)
	}
	if g.polls == nil {
		g.polls = new([audiences]poll)
	}
	p := &g.polls[target]
	if p.seq != e.Seq || p.promotions != c.consumers.promotions {
		*p = poll{seq: e.Seq, promotions: c.consumers.promotions}
	}
	return p
}

// anyWants is wants for all consumers of an audience: one of them is enough. The caller knows that asker is not that one.
func (c *Cursor) anyWants(target audience, asker *Consumer, e *Entry, loaded bool) verdict {
	p := c.pollOf(e, target)
	mayAskSelector := loaded
	// Continue at the consumer at which the previous call stopped.
	first, _ := findByID(c.consumers.active, p.next)
	for _, x := range c.consumers.active[first:] {
		if x.id != p.next {
			p.next = x.id
			p.selects = false
		}
		isInAudience := target == askActive || !x.isDemoted()
		if !isInAudience || x == asker || e.isRefusedBy(x) {
			continue
		}
		if x.hasSelector && !p.selects {
			if !mayAskSelector {
				// The payload is not in memory, or this call has asked its one selector.
				return verdictUnknown
			}
			mayAskSelector = false
			if !c.backlog.Selects(x, e.Seq) {
				continue
			}
			p.selects = true
		}
		return verdictTake
	}
	// No consumer wants the message. A later call asks only those that have joined since.
	p.next = c.consumers.lastID + 1
	p.selects = false
	return verdictSkip
}
