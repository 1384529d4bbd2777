package endpoint

// This file limits a Sender's queue of deliveries that wait to be written. Link credit alone is not a sufficient limit, because a
// peer may grant a million credits and then stop reading, or keep its session window closed (the number of frames that the peer's
// session accepts, AMQP 2.5.6). The queued deliveries would then stay in the connection indefinitely, outside the application's
// limits. So the queue admits what fits into the window, plus enough deliveries to keep the connection's writer busy. The
// application holds the remainder.
//
// For example, with the default Config.SendQueue of 1024, a link queues up to 1024 deliveries if the window is closed, 1524 if
// the window is 500 frames, and never more than 5120.

// queueCapacity records that the send queue, rather than link credit, has limited the application. The application then waits for
// Handler.Credit, but the peer has no reason to send more credit. So the Sender calls Handler.Credit itself when the queue has
// room again.
type queueCapacity struct {
	refused   bool  // Send failed because the queue was full
	reported  bool  // Sender.Credit returned the queue's free capacity, which was less than the link credit
	remaining int64 // that capacity minus later Sends; may be negative; valid only if reported is set
}

func (r *queueCapacity) consume() { r.remaining-- }

// exhausted reports whether the application believes that the queue is full.
func (r *queueCapacity) exhausted() bool { return r.refused || (r.reported && r.remaining <= 0) }

// maxWindowFactor caps what the session window adds to the queue limits, as a multiple of Config.SendQueue and
// Config.SendQueueBytes. The cap is needed because a peer can announce a huge window and then not read.
const maxWindowFactor = 4

// exhaustedSendQueue replaces Config.SendQueue on a client's connection while the user is out of memory (Budget.Exhausted). Links
// share a message's payload, but each queued delivery needs its own record. With the normal limit, a few messages that are queued
// on many links could therefore take any amount of memory.
const exhaustedSendQueue = 8

func (s *Sender) queueLimitsLocked() (deliveries, bytes int64) {
	c := s.session.conn
	window := int64(s.session.remoteWindow)
	deliveries, bytes = int64(c.cfg.SendQueue), c.cfg.SendQueueBytes
	if isClient := !c.cfg.isBetweenNodes(); isClient && c.cfg.Budget.Exhausted() {
		return min(deliveries, exhaustedSendQueue), bytes
	}
	return deliveries + min(window, maxWindowFactor*deliveries), bytes + min(window*int64(c.limits.maxFrameSize), maxWindowFactor*bytes)
}

func (s *Sender) fullLocked() bool {
	n, bytes := s.queueLimitsLocked()
	return int64(s.queue.Len()) >= n || s.queuedBytes >= bytes
}

// peerCreditLocked returns the link credit that queued deliveries have not claimed.
func (s *Sender) peerCreditLocked() uint32 {
	if q := uint32(s.queue.Len()); q < s.credit && s.canSendNewLocked() && s.usableLocked() {
		return s.credit - q
	}
	return 0
}

func (s *Sender) creditLocked() uint32 {
	allowed := s.peerCreditLocked()
	n, bytes := s.queueLimitsLocked()
	free := max(n-int64(s.queue.Len()), 0)
	if s.queuedBytes >= bytes {
		free = 0
	}
	if int64(allowed) <= free {
		return allowed
	}
	// Several goroutines may have been told different capacities. Keep the smallest, so that Handler.Credit is called in time for
	// the goroutine that runs out first.
	if s.capacity.reported {
		s.capacity.remaining = min(s.capacity.remaining, free)
	} else {
		s.capacity.reported = true
		s.capacity.remaining = free
	}
	return uint32(free)
}

// notifyCapacityLocked calls Handler.Credit, through an event, when the send queue has room again. To batch notifications, it
// waits until the queue is at most half full. It also skips the call if the application has no need of it: no Send has failed,
// and the unused part of the capacity that Sender.Credit reported is still more than half the queue's limit.
func (s *Sender) notifyCapacityLocked() {
	if !s.capacity.refused && !s.capacity.reported {
		return
	}
	n, bytes := s.queueLimitsLocked()
	if int64(s.queue.Len()) > n/2 || s.queuedBytes > bytes/2 || (!s.capacity.refused && s.capacity.remaining > n/2) {
		return
	}
	s.capacity = queueCapacity{}
	if s.creditEventQueued.CompareAndSwap(false, true) {
		c := s.session.conn
		c.events = append(c.events, event{kind: evCredit, link: &s.link})
		c.interruptReaderLocked()
	}
}
