package endpoint

// Send queue limits. Link credit says how much the peer's application accepts, and the session window says how much the peer's
// session accepts (2.5.6). A peer may grant a million credits but no window, or stop reading. Deliveries queued beyond the window
// would then stay in the connection indefinitely, outside the application's limits. So the queue admits only enough deliveries
// beyond the window to keep the writer busy, and the application holds the remainder.
//
// For example, with the default Config.SendQueue of 1024, a link queues up to 1024 deliveries if the window is closed, 1524 if
// the window is 500 frames, and never more than 5120.

// queueCapacity records that the application was limited by the send queue rather than by link credit. When the queue has room
// again, Handler.Credit is called as if the peer had granted credit.
type queueCapacity struct {
	refused   bool  // Send failed because the queue was full
	reported  bool  // Credit returned the queue's free capacity, so remaining is valid
	remaining int64 // the reported capacity minus later Sends; may be negative
}

// consume accounts for one Send.
func (r *queueCapacity) consume() { r.remaining-- }

// exhausted reports whether the application believes that the queue is full.
func (r *queueCapacity) exhausted() bool { return r.refused || (r.reported && r.remaining <= 0) }

// maxWindowFactor caps the session window's contribution to the queue limits, as a multiple of SendQueue and
// SendQueueBytes. A peer with a huge window may still not read.
const maxWindowFactor = 4

// exhaustedSendQueue replaces SendQueue while a client's Budget is exhausted. Each queued delivery needs a separate record, so a
// few messages that are shared by many links could otherwise take any amount of memory.
const exhaustedSendQueue = 8

// queueLimitsLocked returns the current limits of the send queue.
func (s *Sender) queueLimitsLocked() (deliveries, bytes int64) {
	c := s.session.conn
	window := int64(s.session.remoteWindow)
	deliveries, bytes = int64(c.cfg.SendQueue), c.cfg.SendQueueBytes
	if isClient := !c.cfg.Internal && !c.cfg.Trunk; isClient && c.cfg.Budget.Exhausted() {
		return min(deliveries, exhaustedSendQueue), bytes
	}
	return deliveries + min(window, maxWindowFactor*deliveries), bytes + min(window*int64(c.limits.maxFrameSize), maxWindowFactor*bytes)
}

// fullLocked reports whether the send queue has reached either limit.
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

// creditLocked returns the number of deliveries that Send would accept: the link credit, limited by the queue's
// capacity.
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
	// If there are several callers, track the smallest capacity reported, so that no caller misses the notification.
	if s.capacity.reported {
		s.capacity.remaining = min(s.capacity.remaining, free)
	} else {
		s.capacity.reported = true
		s.capacity.remaining = free
	}
	return uint32(free)
}

// notifyCapacityLocked queues a Credit event for an application that was limited by the send queue. To batch notifications, the
// event is delayed until the queue is at most half full. Unless a Send has failed, the event also waits until
// queueCapacity.remaining is at most half of the limit, because until then the application can still send.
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
