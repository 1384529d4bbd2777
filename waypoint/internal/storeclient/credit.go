package storeclient

import "github.com/posthouse/posthouse/waypoint/internal/rpc"

// Credit is counted twice. The consumer's side (consumerCredit) counts from the start of the link, and
// survives leader changes. The leader's side (leaderSession) restarts with each session. send derives the second from
// the first, capped by the link's memory, so the leader cannot use credit that the router has no room for.

// consumerCredit is the consumer's credit, in deliveries since the link began. It is guarded by subscription.mu.
type consumerCredit struct {
	limit     uint64 // the leader may send limit - received more
	requested uint64 // the limit that the consumer gave; a drain lowers only limit
	received  uint64 // deliveries received from the leader
	delivered uint64 // deliveries given to the consumer
	deferred  uint64 // the part of the credit that memory did not allow
	drain     bool
}

// set replaces the credit.
func (c *consumerCredit) set(limit uint64, drain bool) {
	c.limit = limit
	c.requested = limit
	c.drain = drain
}

// isUsedUp reports whether the deliveries that were received take all of the credit.
func (c *consumerCredit) isUsedUp() bool { return c.limit <= c.received }

// mayDeliver reports whether the consumer has credit for another of the deliveries that were received.
func (c *consumerCredit) mayDeliver() bool { return c.delivered < c.limit }

// discardUnused gives up the unused credit, as a drain does.
func (c *consumerCredit) discardUnused() { c.limit = c.received }

// refill passes on withheld credit once the leader has used half of what memory allows, which avoids a message per
// delivery.
func (s *subscription) refill() {
	if s.credit.deferred > 0 && s.phase < deleting && s.capacity() >= 2*s.leader.unusedCredit() {
		s.shard.markDirty(s)
	}
}

// capacity returns how many more deliveries fit in the link's memory. It is at least 1 while the link holds and owes
// nothing, unless its user is withheld.
func (s *subscription) capacity() uint64 {
	cfg := &s.client.cfg
	switch {
	case s.usage.bytes >= cfg.LinkDeliveryBytes, s.isThrottled():
		return 0
	case s.creditThrottle.shortOfRecords, s.ackTimeout.probation:
		// The link is not restrained, so it has nothing unsettled and may have one delivery.
		return 1
	case !s.memory.scarce():
		// Credit counts messages, so estimate how many fit. At least one does, or large messages would stall the link.
		return uint64(max((cfg.LinkDeliveryBytes-s.usage.bytes)/max(s.usage.avgSize, minAvgSize), 1))
	case s.usage.bytes > 0:
		// Memory is scarce, so the link gets its next message only after it has released the previous one.
		return 0
	}
	return 1
}

// isThrottled reports whether the link's deliveries are paused because of what it or all of its user's links hold.
func (s *subscription) isThrottled() bool {
	if s.ackTimeout.probation && len(s.deliveries.unacked) > len(s.ackTimeout.heldCopies) {
		// Waiting for the commit of the outcomes also lets the deliveries that were in transit arrive first.
		return true
	}
	return s.ackTimeout.isPaused() || s.creditThrottle.withheld || (s.creditThrottle.shortOfRecords && s.usage.records > 0)
}

// creditForLeader returns how many more deliveries the leader may send.
func (s *subscription) creditForLeader() uint64 {
	s.credit.deferred = 0
	if s.phase >= deleting || s.credit.isUsedUp() {
		return 0
	}
	n, capacity := s.credit.limit-s.credit.received, s.capacity()
	// If memory holds back some of the credit, refill passes it on later.
	s.credit.deferred = n - min(n, capacity)
	return min(n, capacity)
}

// Credit implements store.Subscription.
func (s *subscription) Credit(seen uint64, n uint32, drain bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.phase >= deleting {
		return
	}
	limit := seen + uint64(n)
	s.credit.set(limit, drain)
	s.pending.drained = false
	if drain && s.credit.isUsedUp() {
		// The received deliveries already use up the credit.
		s.credit.drain = false
		s.pending.drained = true
	}
	if s.shard != nil && s.phase >= joining {
		s.shard.markReady(s)
		s.shard.markDirty(s)
	} else if drain && s.req.Lookup && s.phase == attached {
		s.client.spawn(func() { s.consumer.Drained(limit) }) // a lookup has no shard and never delivers
	}
}

// abandonDrain answers a drain while the shard has no leader: no message is available, so the credit is used up.
func (s *subscription) abandonDrain() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.abandonDrainLocked()
}

func (s *subscription) abandonDrainLocked() {
	if s.credit.drain && s.phase == attached {
		s.credit.discardUnused()
		s.endDrain()
	}
}

// handleDrained processes the leader's report that it has nothing more to send, which uses up the credit through limit.
func (s *subscription) handleDrained(session *rpc.Session, limit uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.leader.session != session || s.phase >= deleting {
		return
	}
	// If the leader has used all of its credit, it may have more messages, for which it lacked credit.
	idle := s.leader.used < limit
	s.leader.used = max(s.leader.used, limit)
	answersCurrentDrain := s.credit.drain && s.leader.draining && limit == s.leader.allowed
	if answersCurrentDrain && idle {
		s.credit.discardUnused()
		s.endDrain()
		return
	}
	// The report is for an earlier limit, or for only part of the consumer's credit.
	s.shard.markDirty(s)
}

// endDrain schedules Consumer.Drained.
func (s *subscription) endDrain() {
	s.credit.drain = false
	s.leader.draining = false
	s.pending.drained = true
	s.shard.markReady(s)
	if s.leader.announced > 0 {
		s.shard.markDirty(s) // the drain has used up the deferred credit too
	}
}
