package dispatch

import "slices"

// This file has the events of a consumer's link.

// JoinOptions describes a new consumer.
type JoinOptions struct {
	Data        any  // see Consumer.Data
	HasSelector bool // Backlog.Selects must be asked about each message
	WasActive   bool // it was an active consumer under the previous leader
}

// Join adds a consumer. It gets nothing until it is connected and has credit.
func (c *Cursor) Join(options JoinOptions) *Consumer {
	x := &Consumer{Data: options.Data, hasSelector: options.HasSelector, share: shareNew}
	x.search.tookRetry = c.searches.leftAfterRetry
	// Once the cursor is reconciled, such a report comes from a router that was taken for dead and has been replaced.
	if options.WasActive && !c.reconciled {
		x.share = shareReattached
	} else {
		x.standby = c.limits.MaxActiveConsumers > 0
	}
	c.consumers.add(x)
	if !x.standby {
		c.activeChanged(true)
	}
	c.elect()
	return x
}

// Leave removes a consumer. Its unsettled deliveries become Waiting, and its outcomes are still committed.
func (c *Cursor) Leave(x *Consumer) {
	c.SetConnected(x, false)
	x.left = true
	x.Data = nil
	s := &c.consumers
	s.all = without(s.all, x)
	s.notices = slices.DeleteFunc(s.notices, func(a Action) bool { return a.Consumer == x })
	c.searches.remove(x)
	c.reads.remove(x)
	c.buckets.release(x)
	// The client may have seen these (G4). Settling entries stay with x until their outcomes are committed.
	for e := range x.Deliveries {
		if e.State == Sent {
			e.Redelivered = true
			c.putBack(e)
		}
	}
	if !x.standby {
		s.active = without(s.active, x)
		c.activeChanged(false)
	}
	c.elect()
}

// SetConnected says whether messages can be sent to x. A consumer that is not connected loses its credit, but keeps its
// deliveries, its role and its groups.
func (c *Cursor) SetConnected(x *Consumer, connected bool) {
	x.connected = connected
	x.stalled = false
	x.deferred = 0
	c.SetCredit(x, 0, false)
}

// SetCredit sets how many more messages x accepts, and whether it drains (AMQP 2.6.7).
func (c *Cursor) SetCredit(x *Consumer, credit uint64, drain bool) {
	x.credit = credit
	if drain && !x.draining {
		x.drainBegan = c.now
	}
	c.consumers.cancelDrained(x)
	c.consumers.setDraining(x, drain)
	c.endDemotionIfDue(x) // a demotion that has run out ends only with credit
	c.consumers.update(x)
}

// Unstall records that the router of x has memory again, after [Backlog.HasWindow] returned false.
func (c *Cursor) Unstall(x *Consumer) {
	x.stalled = false
	c.consumers.update(x)
}

// Claim gives x a bucket of which an earlier leader has sent it the message at seq. The claim with the highest seq wins.
// Invalid claims, and those after [Cursor.Reconciled], are ignored.
func (c *Cursor) Claim(x *Consumer, bucket uint32, seq uint64) {
	isValid := bucket >= 1 && bucket <= Buckets
	if !isValid || c.reconciled || !x.mayOwn() {
		return
	}
	if b := c.buckets.at(uint16(bucket)); seq > b.claimed {
		b.owner = x
		b.claimed = seq
	}
}
