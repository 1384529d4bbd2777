package client

import (
	"slices"
	"time"
)

// The router enforces the ack-timeout, not the shard's leader: only the router knows when its consumer got a delivery,
// and it keeps knowing across leader changes. An overdue delivery ends in an ordinary outcome, with
// rpc.FlagOverdue.

// timedDelivery is a delivery whose ack-timeout is running.
type timedDelivery struct {
	*delivery
	since time.Time
	read  uint64 // bytes of the tail that had been read at that time
}

// startAckTimeout starts the timeout of a delivery that the consumer is about to get. The caller holds s.mu.
func (s *subscription) startAckTimeout(d *delivery) {
	if s.state.Limits.AckTimeout() <= 0 {
		return
	}
	if len(s.timed) > 64 && len(s.timed) > 2*len(s.unacked) {
		// Settled entries pile up behind one that stays unsettled.
		s.timed = slices.DeleteFunc(s.timed, func(h timedDelivery) bool { return h.outcome != nil })
	}
	s.timed = append(s.timed, timedDelivery{delivery: d, since: time.Now()})
	if len(s.timed) == 1 {
		s.setAckTimer(s.state.Limits.AckTimeout())
	}
}

// minAckTimerDelay batches deliveries that become overdue in close succession.
const minAckTimerDelay = 20 * time.Millisecond

func (s *subscription) setAckTimer(after time.Duration) {
	after = max(after, minAckTimerDelay)
	if s.ackTimer == nil {
		s.ackTimer = time.AfterFunc(after, s.checkAckTimeouts)
	} else {
		s.ackTimer.Reset(after)
	}
}

// checkAckTimeouts reports overdue deliveries to the consumer. The timeout of a large delivery restarts as long as its
// tail is being read.
func (s *subscription) checkAckTimeouts() {
	s.mu.Lock()
	defer s.mu.Unlock()
	timeout, now := s.state.Limits.AckTimeout(), time.Now()
	if s.phase != attached || s.detached || timeout <= 0 {
		s.timed = nil
		return
	}
	for len(s.timed) > 0 {
		h := s.timed[0]
		if wait := h.since.Add(timeout).Sub(now); h.outcome == nil && wait > 0 {
			s.setAckTimer(wait)
			break
		}
		s.timed[0] = timedDelivery{}
		s.timed = s.timed[1:]
		switch {
		case h.outcome != nil:
		case h.tail != nil && h.tail.read > h.read:
			h.since, h.read = now, h.tail.read
			s.timed = append(s.timed, h)
		default:
			h.overdue = true
			s.pending.overdue = append(s.pending.overdue, s.handle(h.delivery))
		}
	}
	if len(s.pending.overdue) > 0 {
		s.shard.markReady(s)
	}
}

// updateAckTimeout applies a changed ack-timeout to the unsettled deliveries. If there was none before, it runs from
// now.
func (s *subscription) updateAckTimeout(before time.Duration) {
	timeout := s.state.Limits.AckTimeout()
	switch {
	case timeout == before:
	case timeout <= 0:
		s.timed = nil
	case before <= 0:
		for _, d := range s.unacked {
			if d.delivered && d.outcome == nil {
				s.timed = append(s.timed, timedDelivery{delivery: d, since: time.Now()})
			}
		}
		if len(s.timed) > 0 {
			s.setAckTimer(timeout)
		}
	case len(s.timed) > 0:
		s.setAckTimer(0)
	}
}
