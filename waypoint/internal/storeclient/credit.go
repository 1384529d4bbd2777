package storeclient

import "github.com/posthouse/posthouse/waypoint/internal/rpc"

// A link keeps two counts of credit. The credit that the consumer gives to the link (consumerCredit) counts from the start of the
// link, and survives leader changes. The credit that the link gives to the shard's leader (leaderSession) restarts with each
// session with a leader. subscription.send derives the leader's credit from the consumer's, capped by the link's free memory, so
// that the leader cannot send more than the router has room for. The rest of the consumer's credit is deferred.
//
// For example, a consumer grants 1,000 credits, the link has 4 MiB free, and messages average 64 KiB. The leader gets 64 credits,
// and 936 are deferred. If the consumer frees the payloads promptly, subscription.refill tops the credit up after 32 deliveries.

// consumerCredit is the consumer's credit, in deliveries since the link began. It is guarded by subscription.mu.
type consumerCredit struct {
	limit     uint64 // the leader may send (limit - received) more deliveries
	requested uint64 // limit as the consumer set it, before discardUnused lowers it; passed to Consumer.Drained
	received  uint64 // deliveries received from the leader
	delivered uint64 // deliveries given to the consumer
	deferred  uint64 // credit withheld from the leader for lack of memory
	drain     bool
}

// set replaces the credit.
func (c *consumerCredit) set(limit uint64, drain bool) {
	c.limit = limit
	c.requested = limit
	c.drain = drain
}

// isUsedUp reports whether the received deliveries consume all of the credit.
func (c *consumerCredit) isUsedUp() bool { return c.limit <= c.received }

// mayDeliver reports whether the consumer has credit for another received delivery.
func (c *consumerCredit) mayDeliver() bool { return c.delivered < c.limit }

// discardUnused discards the unused credit, as a drain does.
func (c *consumerCredit) discardUnused() { c.limit = c.received }

// refill schedules a grant of deferred credit to the leader, once the leader's unused credit has fallen to half of the link's
// capacity. Waiting until then avoids a credit message for each delivery.
func (s *subscription) refill() {
	if s.credit.deferred > 0 && s.phase < deleting && s.capacity() >= 2*s.leader.unusedCredit() {
		s.shard.markDirty(s)
	}
}

// capacity returns how many more deliveries fit in the link's memory. A link that holds no payloads and no unsettled deliveries
// has a capacity of at least 1, with two exceptions: the link's user has run out of delivery memory, or the link is paused
// because its consumer keeps missing the ack-timeout.
func (s *subscription) capacity() uint64 {
	cfg := &s.client.cfg
	switch {
	case s.usage.bytes >= cfg.LinkDeliveryBytes, s.isThrottled():
		return 0
	case s.isLimitedToOneDelivery():
		// The link has no delivery now, or isThrottled would have been true above.
		return 1
	case !s.memory.scarce():
		// Credit counts messages rather than bytes, so estimate from the average size how many messages fit. Allow at least one,
		// or messages larger than the free memory would stall the link.
		return uint64(max((cfg.LinkDeliveryBytes-s.usage.bytes)/max(s.usage.avgSize, minAvgSize), 1))
	case s.usage.bytes > 0:
		// Memory is scarce, so the link gets the next message only after the previous message has been released.
		return 0
	}
	return 1
}

// isLimitedToOneDelivery reports whether the link may have only one delivery at a time, because it is short of records or on
// probation.
func (s *subscription) isLimitedToOneDelivery() bool {
	return s.creditThrottle.shortOfRecords || s.ackTimeout.probation
}

// isThrottled reports whether the link must receive no deliveries for now. That is so in these cases:
//   - The consumer has missed an ack-timeout and so gets one delivery at a time ("probation"; see ack_timeout.go), and the link
//     already has that delivery.
//   - The ack-timeout has paused the link.
//   - Credit is withheld from the link's user, who has run out of delivery memory.
//   - There are too many records (the state kept for each delivery until its outcome is committed), and the link already has a
//     record.
func (s *subscription) isThrottled() bool {
	if s.ackTimeout.probation && len(s.deliveries.unacked) > len(s.ackTimeout.heldCopies) {
		// The link is on probation and already has its one delivery. Deliveries that the link holds back from the consumer
		// (heldCopies) do not count. A delivery that the consumer has settled stays in unacked until its outcome is committed.
		// That delay lets deliveries that are already in transit arrive before the leader gets new credit.
		return true
	}
	return s.ackTimeout.isPaused() || s.creditThrottle.withheld || (s.creditThrottle.shortOfRecords && s.usage.records > 0)
}

// creditForLeader returns how many more deliveries the leader may send: the consumer's remaining credit, capped by the link's
// capacity. It stores the rest of that credit in s.credit.deferred.
func (s *subscription) creditForLeader() uint64 {
	s.credit.deferred = 0
	if s.phase >= deleting || s.credit.isUsedUp() {
		return 0
	}
	n, capacity := s.credit.limit-s.credit.received, s.capacity()
	// subscription.refill grants the deferred credit later, when memory allows.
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
		// The received deliveries already use up the credit, so the drain is complete without asking the leader.
		s.credit.drain = false
		s.pending.drained = true
	}
	if s.shard != nil && s.phase >= joining {
		s.shard.markReady(s)
		s.shard.markDirty(s)
	} else if drain && s.req.Lookup && s.phase == attached {
		// The link is a lookup, which only finds a subscription and never gets deliveries, so the drain is complete at once.
		s.client.spawn(func() { s.consumer.Drained(limit) })
	}
}

// abandonDrain completes the consumer's drain without the leader's answer, by discarding the unused credit. It is for a link that
// can get no deliveries now, because the shard has no leader or (abandonDrainLocked) the link is throttled.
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

// handleDrained processes the leader's answer to a drain: the leader has used or discarded all of its credit up to the given
// limit.
func (s *subscription) handleDrained(session *rpc.Session, limit uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.leader.session != session || s.phase >= deleting {
		return
	}
	// s.leader.used is the credit that deliveries and earlier drains have used in this session. If it is below limit, the leader
	// discarded credit, and so has run out of messages (idle). A leader that used all of its credit may still have more to send.
	idle := s.leader.used < limit
	s.leader.used = max(s.leader.used, limit)
	answersCurrentDrain := s.credit.drain && s.leader.draining && limit == s.leader.allowed
	if answersCurrentDrain && idle {
		s.credit.discardUnused()
		s.endDrain()
		return
	}
	// The consumer's drain is not complete: the answer is to an earlier request, or the leader has used all of its credit, which
	// may be only part of the consumer's. Recompute the leader's credit.
	s.shard.markDirty(s)
}

// endDrain ends the drain, and schedules the call to Consumer.Drained.
func (s *subscription) endDrain() {
	s.credit.drain = false
	s.leader.draining = false
	s.pending.drained = true
	s.shard.markReady(s)
	if s.leader.announced > 0 {
		// The leader was told how much credit is deferred. The drain has discarded that credit too, so update the leader.
		s.shard.markDirty(s)
	}
}
