package dispatch

// A poll finds out whether any consumer wants the first message of a message group. When one consumer does not want that message,
// the answer decides whether the rest of the group must wait behind the message or can continue without it.
//
// There may be thousands of consumers with slow selectors, and evaluating them all at once would stall other users (G15). So each
// call of anyWants evaluates at most one selector, and the poll records the progress. For example, if only the 600th of 1,000
// selectors matches, the poll takes about 600 calls of Cursor.Step, between which the leader can serve other cursors.
//
// A consumer that does not want the message need not be asked again, because a selector always gives the same answer, and a
// refusal (undeliverable-here) is permanent. But a poll passes over standby consumers, and may pass over demoted consumers (those
// that have exceeded the ack-timeout). So the poll must start again when a standby becomes active or a demotion ends.
type poll struct {
	seq        uint64 // the message that the poll is about
	promotions uint64 // consumerSet.promotions when the poll began; a change makes the poll stale
	next       uint64 // the id of the consumer to ask next; no lower id wants the message
	selects    bool   // the selector of the consumer poll.next has matched, so a later call need not evaluate it again
}

// audience says which consumers a poll asks.
type audience uint8

const (
	askActive audience = iota // all consumers except standbys
	askOwners                 // the consumers that may own groups: active, and not demoted
	audiences
)

// pollOf returns the poll for e, and restarts the poll if it is stale.
func (c *Cursor) pollOf(e *Entry, target audience) *poll {
	g := c.groups.find(&e.Message)
	if g == nil {
		// The scan has just found the message, so there is no group yet to store the poll in. Use a throwaway poll. If one call
		// of anyWants does not decide, the message becomes a waiting entry, which creates the group for the later calls.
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

// anyWants returns verdictTake if any consumer in the audience, other than the asker, wants e, and verdictSkip if none does.
// loaded says whether the payload of e is in memory, which selectors need. The result is verdictUnknown if a selector needs the
// missing payload, or if a second selector would have to be evaluated. In that case, call anyWants again with the payload loaded.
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
				// The payload is not in memory, or this call has already evaluated a selector.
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
	// No consumer wants the message. A later call asks only the consumers that have joined since.
	p.next = c.consumers.lastID + 1
	p.selects = false
	return verdictSkip
}
