package client

import "time"

// The ack-timeout is kept here and not by the shard's leader: only the router knows since when its client has a delivery, whoever leads, and what becomes
// of it is an outcome like any other.

// handed is a delivery that the consumer has got, in a queue of those that may have to be taken back.
type handed struct {
	*delivery
	since time.Time
	read  uint64 // what of its rest was read by then
}

// watch notes that the consumer gets a delivery now. The lock is held.
func (s *Subscription) watch(d *delivery) {
	if s.state.Limits.AckTimeout() <= 0 {
		return
	}
	if len(s.handed) > 64 && len(s.handed) > 2*len(s.held) {
		s.dropSettled() // behind one that stays for long
	}
	s.handed = append(s.handed, handed{delivery: d, since: time.Now()})
	if len(s.handed) == 1 {
		s.watchNext(s.state.Limits.AckTimeout())
	}
}

func (s *Subscription) dropSettled() {
	left := s.handed[:0]
	for _, h := range s.handed {
		if h.outcome == nil {
			left = append(left, h)
		}
	}
	clear(s.handed[len(left):])
	s.handed = left
}

// leastWatch keeps those that follow each other closely from being taken back one by one.
const leastWatch = 20 * time.Millisecond

func (s *Subscription) watchNext(after time.Duration) {
	after = max(after, leastWatch)
	if s.watcher == nil {
		s.watcher = time.AfterFunc(after, s.lookOverdue)
	} else {
		s.watcher.Reset(after)
	}
}

// lookOverdue has the consumer give back what it has had for too long. One of which more is being read is not: its time begins when all is.
func (s *Subscription) lookOverdue() {
	s.mu.Lock()
	defer s.mu.Unlock()
	timeout, now := s.state.Limits.AckTimeout(), time.Now()
	if s.phase != attached || s.detached || timeout <= 0 {
		s.handed = nil
		return
	}
	for len(s.handed) > 0 {
		h := s.handed[0]
		if wait := h.since.Add(timeout).Sub(now); h.outcome == nil && wait > 0 {
			s.watchNext(wait)
			break
		}
		s.handed[0] = handed{}
		s.handed = s.handed[1:]
		switch {
		case h.outcome != nil:
		case h.rest != nil && h.rest.read > h.read:
			h.since, h.read = now, h.rest.read
			s.handed = append(s.handed, h)
		default:
			s.owed.overdue = append(s.owed.overdue, s.handle(h.delivery))
		}
	}
	if len(s.owed.overdue) > 0 {
		s.shard.markReady(s)
	}
}

// rewatch begins anew when the ack-timeout has changed: it holds for what the consumer has, too, from now on if there was none.
func (s *Subscription) rewatch(before time.Duration) {
	timeout := s.state.Limits.AckTimeout()
	switch {
	case timeout == before:
	case timeout <= 0:
		s.handed = nil
	case before <= 0:
		for _, d := range s.held {
			if d.told && d.outcome == nil {
				s.handed = append(s.handed, handed{delivery: d, since: time.Now()})
			}
		}
		if len(s.handed) > 0 {
			s.watchNext(timeout)
		}
	case len(s.handed) > 0:
		s.watchNext(0)
	}
}
