package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// FramesWritten counts the transfer frames that were written on the link: who waits for it can see whether its peer takes anything.
func (s *Sender) FramesWritten() uint64 {
	c := s.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	return s.moved
}

// soundLocked tells whether a delivery that reads a Stream may go on. If not, it is taken back, and its Outcome says so.
func (s *Sender) soundLocked(d *outDelivery) bool {
	most := s.remote.MaxMessageSize
	switch {
	case d.tap.aborted():
		s.loseLocked(d, nil)
	case most != 0 && uint64(len(d.prefix))+uint64(d.tap.size()) > most:
		s.loseLocked(d, amqp.Rejected{Error: amqp.Errorf(amqp.ErrCondMessageSizeExceeded, "message is larger than the %d bytes that the receiver takes", most)})
	default:
		return true
	}
	return false
}

// loseLocked takes a delivery back, and tells its Outcome. Called on any goroutine.
func (s *Sender) loseLocked(d *outDelivery, state amqp.DeliveryState) {
	c := s.session.conn
	if !d.settled || d.tracked {
		c.events = append(c.events, event{kind: evOutcome, link: &s.link, cookie: d.cookie, state: state, flag: true, lost: true,
			sent: d.started, partial: d.started, aborted: true})
		c.pokeLocked()
	}
	s.takeBackLocked(d)
}

// tappedLocked appends the next n bytes of a delivery that reads a Stream.
func (w *writer) tappedLocked(snd *Sender, d *outDelivery, n int) {
	k := min(n, d.left())
	snd.queuedBytes -= int64(k)
	w.c.queuedBytes -= int64(k)
	w.buf = append(w.buf, d.prefix[d.sent:d.sent+k]...)
	d.sent += k
	for n -= k; n > 0; {
		b, m, relieved := d.tap.take(n)
		if relieved {
			w.c.relieved = append(w.c.relieved, d.tap.stream.source)
		}
		w.handLocked(b, m)
		n -= len(b)
	}
}

// closeTapLocked lets go of what a delivery has not read.
func (d *outDelivery) closeTapLocked() {
	t, c := d.tap, d.conn
	d.tap = nil
	switch {
	case !t.close():
	case t.stream.receiver != nil:
		// This connection's writer may be blocked on a peer that does not read, so it cannot be the one to release the sender.
		go t.stream.source.reopen()
	default:
		c.relieved = append(c.relieved, t.stream.source)
		c.owedLocked(nil)
	}
}

// takeRelievedLocked takes the sessions and Feeds that may go on. They are told without the lock, since most are of other connections.
func (c *Conn) takeRelievedLocked() []source {
	relieved := c.relieved
	c.relieved = nil
	return relieved
}

func reopen(relieved []source) {
	for _, s := range relieved {
		s.reopen()
	}
}
