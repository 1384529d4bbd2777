package storeclient

import "github.com/posthouse/posthouse/waypoint/internal/rpc"

// A link counts credit twice. The consumer's credit (consumerCredit) counts from the start of the link, and survives leader
// changes. The leader's credit (leaderSession) restarts with each session. send derives the leader's credit from the consumer's,
// capped by the link's memory, so that the leader cannot send more than the router has room for.
//
// For example, a consumer grants 1,000 credits, the link has 4 MiB free, and messages average 64 KiB. The leader gets 64 credits,
// and 936 are deferred. If the consumer releases the payloads promptly, refill tops the credit up after 32 deliveries.

// consumerCredit is the consumer's credit, in deliveries since the link began. It is guarded by subscription.mu.
type consumerCredit struct {
	limit     uint64 // the leader may send (limit - received) more deliveries
	requested uint64 // the limit that the consumer gave; a drain lowers only limit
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

// refill grants deferred credit to the leader once the leader's unused credit has fallen to half of the link's capacity. Waiting
// until then avoids a credit message for each delivery.
func (s *subscription) refill() {
	if s.credit.deferred > 0 && s.phase < deleting && s.capacity() >= 2*s.leader.unusedCredit() {
		s.shard.markDirty(s)
	}
}

// capacity returns how many more deliveries fit in the link's memory. The result is at least 1 if the link has no payloads and no
// unsettled deliveries, unless the user's deliveries are withheld or the ack-timeout has paused the link.
func (s *subscription) capacity() uint64 {
	cfg := &s.client.cfg
	switch {
	case s.usage.bytes >= cfg.LinkDeliveryBytes, s.isThrottled():
		return 0
	case s.creditThrottle.shortOfRecords, s.ackTimeout.probation:
		// The link is not throttled, so it has no unsettled delivery and may receive one.
		return 1
	case !s.memory.scarce():
		// Credit counts messages, so estimate how many fit. Allow at least one message, or large messages would stall the link.
		return uint64(max((cfg.LinkDeliveryBytes-s.usage.bytes)/max(s.usage.avgSize, minAvgSize), 1))
	case s.usage.bytes > 0:
		// Memory is scarce, so the link gets the next message only after the previous message has been released.
		return 0
	}
	return 1
}

// isThrottled reports whether the link must receive no deliveries, because of the ack-timeout, or because of the memory and
// records that the link or the link's user holds.
func (s *subscription) isThrottled() bool {
	if s.ackTimeout.probation && len(s.deliveries.unacked) > len(s.ackTimeout.heldCopies) {
		// On probation, the link has one delivery at a time. A delivery stays in unacked until its outcome is committed, and
		// waiting for that commit also lets the deliveries that were in transit arrive first.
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
	// refill grants the deferred credit later, when memory allows.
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

// abandonDrain completes a drain while the shard has no leader. No message is available, so the unused credit is discarded.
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

// handleDrained processes the leader's report that there is nothing more to send. The report consumes the leader's credit up to
// limit.
func (s *subscription) handleDrained(session *rpc.Session, limit uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.leader.session != session || s.phase >= deleting {
		return
	}
	// A leader that has used all of its credit may still have messages to send.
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
