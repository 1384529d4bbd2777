package dispatch

// This file decides which consumers of a subscription are active. If max-active-consumers is set, the consumers beyond that
// number are standbys, and get no messages. An active consumer stays active until it leaves or is demoted. The oldest standby is
// then promoted.
//
// A consumer that exceeds the ack-timeout is demoted, because the consumer may be hung although the connection is alive. A
// demoted consumer is the last choice to be active. It also gets a message that belongs to a message group only if no undemoted
// consumer wants that message. A demotion has to end after a fixed time, because a consumer that gets no messages cannot show
// that it has recovered.
//
// For example, max-active-consumers is 1, the ack-timeout is 30 s, and A, B and C have joined in that order. A exceeds the
// ack-timeout, so A is demoted for 300 s, and B becomes active. If B leaves within the 300 s, C is promoted. If B leaves later
// and A has credit, A is promoted.
//
// Roles are not replicated. Routers report the roles to a new leader, which promotes no consumer until all routers have reported.

// demotionTimeouts is the length of a demotion, in ack-timeouts.
const demotionTimeouts = 10

func (x *Consumer) isDemoted() bool { return x.demotedUntil != 0 }

// mayOwn reports whether x may own buckets, the sets of message groups that are assigned to one consumer (see bucketTable).
func (x *Consumer) mayOwn() bool { return !x.left && !x.standby && !x.isDemoted() }

// Demote records that x has exceeded the ack-timeout.
func (c *Cursor) Demote(x *Consumer) {
	wasDemoted := x.isDemoted()
	x.demotedUntil = c.now + max(demotionTimeouts*c.limits.AckTimeout().Milliseconds(), 1)
	c.nextDemotionEnd = earliest(c.nextDemotionEnd, x.demotedUntil)
	if !wasDemoted {
		c.buckets.release(x)
		c.activeChanged(false)
	}
	c.elect()
}

// endDemotionIfDue ends the demotion of x if demotedUntil has passed. A consumer without credit may still be hung, and so stays
// demoted.
func (c *Cursor) endDemotionIfDue(x *Consumer) {
	if x.isDemoted() && x.demotedUntil <= c.now && x.credit > 0 {
		x.demotedUntil = 0
		c.consumers.promotions++
		x.share = shareNew
		c.activeChanged(false)
		c.elect()
	}
}

// endDueDemotions ends the demotions whose time is up.
func (c *Cursor) endDueDemotions() {
	c.nextDemotionEnd = 0
	for _, x := range c.consumers.all {
		c.endDemotionIfDue(x)
		if x.demotedUntil > c.now {
			c.nextDemotionEnd = earliest(c.nextDemotionEnd, x.demotedUntil)
		}
	}
}

// elect enforces max-active-consumers: it turns surplus active consumers into standbys, and promotes standbys to fill free places
// or to replace demoted consumers.
func (c *Cursor) elect() {
	limit := c.limits.MaxActiveConsumers
	if limit == 0 {
		return
	}
	s := &c.consumers
	for uint64(len(s.active)) > limit {
		c.setStandby(s.lastActive(), true)
	}
	// Promote no standby until all routers have reported to this leader, because the active consumer may be on a router that has
	// not reported yet.
	if !c.reconciled {
		return
	}
	// Promote standbys until the limit is reached. Then swap each demoted active consumer for a standby that is not demoted, or
	// whose demotion ends earlier.
	for next := s.firstStandby(); next != nil; next = s.firstStandby() {
		if uint64(len(s.active)) == limit {
			last := s.lastActive()
			// All places are taken, so next can only replace last, and does so if last is demoted for longer than next.
			// demotedUntil is 0 without a demotion, so a consumer that is not demoted is never replaced here.
			if last.demotedUntil <= next.demotedUntil {
				return
			}
			c.setStandby(last, true)
		}
		c.setStandby(next, false)
	}
}

// lastActive returns the active consumer to turn into a standby first: the most recently demoted, or else the newest.
func (s *consumerSet) lastActive() *Consumer {
	last := s.active[0]
	for _, x := range s.active {
		if x.demotedUntil >= last.demotedUntil {
			last = x
		}
	}
	return last
}

// firstStandby returns the standby to promote first, or nil: the oldest standby that is not demoted, or else the standby whose
// demotion ends first.
func (s *consumerSet) firstStandby() (first *Consumer) {
	if len(s.active) == len(s.all) {
		return nil
	}
	for _, x := range s.all {
		switch {
		case !x.standby:
		case !x.isDemoted():
			return x
		case first == nil || x.demotedUntil < first.demotedUntil:
			first = x
		}
	}
	return first
}

func (c *Cursor) setStandby(x *Consumer, standby bool) {
	if x.standby == standby {
		return
	}
	x.standby = standby
	if s := &c.consumers; standby {
		s.active = without(s.active, x)
	} else {
		s.active = with(s.active, x)
		s.promotions++
	}
	x.share = shareNew
	c.buckets.release(x)
	c.activeChanged(!standby)
	// A disconnected consumer learns the role when the link reattaches.
	if x.connected {
		c.consumers.notices = append(c.consumers.notices, Action{Kind: RoleChanged, Consumer: x})
	}
	c.consumers.update(x)
}

// activeChanged reacts to a change in the set of active consumers, or in their right to own buckets, and must be called after
// each such change. hasNewConsumer is true if a consumer has become active.
func (c *Cursor) activeChanged(hasNewConsumer bool) {
	// Whether a consumer may take a grouped message depends on the other consumers. So make every consumer search the waiting
	// messages again, including the messages that it has skipped.
	if c.groups.ordered || len(c.groups.byHash) > 0 {
		c.searches.restart(&c.consumers)
	}
	if hasNewConsumer && c.index.counts[listParked] > 0 {
		// The new consumer may want the parked messages (grouped messages that no active consumer wanted). The flag makes
		// Cursor.refile offer them again.
		c.unparking = true
	}
}

// earliest returns the earlier of two times, where 0 stands for never.
func earliest(a, b int64) int64 {
	if a == 0 || b == 0 {
		return max(a, b)
	}
	return min(a, b)
}
