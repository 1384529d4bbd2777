package endpoint

// The room in a Sender's queue. Credit is the receiver's word for what its application takes, the session window for what its session
// takes (2.5.6); a peer may give a million of the one and nothing of the other, or not read. What was sent beyond the window would wait in
// this connection, uncounted by whoever sent it and for ever. So the queue takes a little more than the window lets out, enough to
// keep the writer busy, and its owner keeps the rest within bounds of his own.

// room is what a Sender's owner was told of the room in its queue that was less than the peer's credit. He hears of more by
// Handler.Credit, as if the peer had given credit.
type room struct {
	refused bool  // Send said that there is none
	told    bool  // Credit named left; Sends since then are taken off it
	left    int64 // may be below zero
}

// taken notes that Send took one.
func (r *room) taken() { r.left-- }

// usedUp tells whether the owner can't send for want of room, by what he knows.
func (r *room) usedUp() bool { return r.refused || r.told && r.left <= 0 }

// openShare is how many times SendQueue and SendQueueBytes a window counts at most: a peer with a window of 32 bits may be one that
// does not read.
const openShare = 4

// queueMostLocked is how many deliveries, and bytes of them, may wait at the moment.
func (s *Sender) queueMostLocked() (deliveries, bytes int64) {
	c := s.session.conn
	window := int64(s.session.remoteWindow)
	deliveries, bytes = int64(c.cfg.SendQueue), c.cfg.SendQueueBytes
	return deliveries + min(window, openShare*deliveries), bytes + min(window*int64(c.frameMax), openShare*bytes)
}

// fullLocked tells whether there is no room for another delivery, whatever its size.
func (s *Sender) fullLocked() bool {
	n, bytes := s.queueMostLocked()
	return int64(s.queue.len()) >= n || s.queuedBytes >= bytes
}

// allowedLocked is how many more deliveries the peer allows.
func (s *Sender) allowedLocked() uint32 {
	if q := uint32(s.queue.len()); q < s.credit && s.mayLocked() && s.usableLocked() {
		return s.credit - q
	}
	return 0
}

// creditLocked is how many deliveries Send takes: the peer's credit, as far as there is room.
func (s *Sender) creditLocked() uint32 {
	allowed := s.allowedLocked()
	n, bytes := s.queueMostLocked()
	free := max(n-int64(s.queue.len()), 0)
	if s.queuedBytes >= bytes {
		free = 0
	}
	if int64(allowed) <= free {
		return allowed
	}
	// Somebody else may have asked before: it is the one who knows of less that must hear of more.
	if s.room.told {
		s.room.left = min(s.room.left, free)
	} else {
		s.room.told, s.room.left = true, free
	}
	return uint32(free)
}

// tellRoomLocked tells the owner when there is room again: not for each place in the queue, but when half of it is free, and he has used up
// half of what he knows.
func (s *Sender) tellRoomLocked() {
	if !s.room.refused && !s.room.told {
		return
	}
	n, bytes := s.queueMostLocked()
	if int64(s.queue.len()) > n/2 || s.queuedBytes > bytes/2 || !s.room.refused && s.room.left > n/2 {
		return
	}
	s.room = room{}
	if s.creditTold.CompareAndSwap(false, true) {
		c := s.session.conn
		c.events = append(c.events, event{kind: evCredit, link: &s.link})
		c.pokeLocked()
	}
}
