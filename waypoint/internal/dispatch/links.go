package dispatch

import "slices"

// This file applies the events of a consumer's link (attach, detach, credit) to the Cursor, which decides which consumer of a
// subscription gets which message. After a change of the shard's leader, each router reports its consumers to the new leader. The
// cursor is reconciled once all routers have reported.

// JoinOptions describes a new consumer.
type JoinOptions struct {
	Data        any  // any value of the caller's, which is stored in Consumer.Data
	HasSelector bool // Backlog.Selects must be asked about each message
	WasActive   bool // the consumer was active (not a standby) under the previous leader
}

// Join adds a consumer. The consumer gets no messages until it is connected and has credit.
func (c *Cursor) Join(options JoinOptions) *Consumer {
	x := &Consumer{Data: options.Data, hasSelector: options.HasSelector, share: shareNew}
	x.search.tookRetry = c.searches.leftAfterRetry
	// Honor WasActive only while the routers are still reporting to this new leader (the cursor is not reconciled). A router that
	// reports later was presumed dead, so another consumer may have been made active meanwhile.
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

// Leave removes a consumer. The consumer's unsettled deliveries become Waiting, and pending outcomes are still committed.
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
	// Requeue the messages that have no outcome yet (Sent), and flag them as redelivered, because the client may have seen them
	// (G4). Messages whose outcomes are being committed (Settling) stay with x until the commit.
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

// SetConnected sets whether messages can be sent to x. A disconnected consumer loses its credit, but keeps its deliveries, its
// role (active or standby) and its message groups.
func (c *Cursor) SetConnected(x *Consumer, connected bool) {
	x.connected = connected
	x.stalled = false
	x.deferred = 0
	c.SetCredit(x, 0, false)
}

// SetCredit sets how many more messages x accepts, and whether x is draining (AMQP 2.6.7).
func (c *Cursor) SetCredit(x *Consumer, credit uint64, drain bool) {
	x.credit = credit
	if drain && !x.draining {
		x.drainBegan = c.now
	}
	c.consumers.cancelDrained(x)
	c.consumers.setDraining(x, drain)
	// If x was demoted for exceeding the ack-timeout, the demotion ends only when its time is up and x has credit. The time may
	// be up already, in which case this credit ends the demotion.
	c.endDemotionIfDue(x)
	c.consumers.update(x)
}

// Unstall records that the router of x has memory again, after [Backlog.HasWindow] returned false.
func (c *Cursor) Unstall(x *Consumer) {
	x.stalled = false
	c.consumers.update(x)
}

// Claim keeps message groups with the same consumer across a leader change. Groups are hashed into buckets, and a reattaching
// router reports the buckets of each consumer. Claim makes x the owner of such a bucket again, so that x has precedence for those
// groups. seq is a message of the bucket that an earlier leader sent to x. If several consumers claim a bucket, the highest seq
// wins: if A claims with seq 40 and B with seq 75, B becomes the owner. A claim is ignored if the bucket is not between 1 and
// [Buckets], if x is a standby, is demoted or has left, or if [Cursor.Reconciled] has been called.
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
