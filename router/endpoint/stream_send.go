package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// FramesWritten returns the number of transfer frames written on the link. Compare two samples to detect a stalled delivery.
func (s *Sender) FramesWritten() uint64 {
	c := s.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	return s.framesWritten
}

// checkTapLocked reports whether the writer may go on sending d, a delivery that forwards a Stream. A Stream is a large message
// that is still arriving, and d.tap is the delivery's read position in that Stream.
//
// If the incoming message was aborted, or has grown beyond the peer's max-message-size, it aborts d and returns false.
func (s *Sender) checkTapLocked(d *outDelivery) bool {
	maxSize := s.remote.MaxMessageSize
	switch {
	case d.tap.aborted():
		s.abortTapDeliveryLocked(d, nil)
	case maxSize != 0 && uint64(len(d.prefix))+uint64(d.tap.size()) > maxSize:
		s.abortTapDeliveryLocked(d, amqp.Rejected{Error: amqp.Errorf(amqp.ErrCondMessageSizeExceeded,
			"message exceeds the receiver's max-message-size of %d bytes", maxSize)})
	default:
		return true
	}
	return false
}

// abortTapDeliveryLocked cancels a delivery that is not completely written, with or without a Tap. If the application expects an
// Outcome, the delivery is reported as lost, with the given state. Any goroutine may call this method.
func (s *Sender) abortTapDeliveryLocked(d *outDelivery, state amqp.DeliveryState) {
	c := s.session.conn
	if !d.settled || d.tracked {
		c.events = append(c.events, event{kind: evOutcome, link: &s.link, id: d.id, cookie: d.cookie, state: state, final: true, lost: true,
			sent: d.started, partial: d.started, aborted: true})
		c.interruptReaderLocked()
	}
	s.cancelLocked(d)
}

// tapPayloadLocked adds the next n bytes of a forwarded Stream to the frame being written: first the unsent part of d.prefix,
// which precedes the Stream's bytes, and then bytes from the Tap.
func (w *writer) tapPayloadLocked(snd *Sender, d *outDelivery, n int) {
	k := min(n, d.remaining())
	snd.queuedBytes -= int64(k)
	w.c.out.queuedBytes -= int64(k)
	w.buf = append(w.buf, d.prefix[d.sent:d.sent+k]...)
	d.sent += k
	for n -= k; n > 0; {
		b, m, unblocked := d.tap.take(n)
		if unblocked {
			w.c.out.unblocked = append(w.c.out.unblocked, d.tap.stream.source)
		}
		w.addPayloadLocked(b, m)
		n -= len(b)
	}
}

// closeTapLocked closes d's Tap. If the Stream's source was paused because this Tap lagged too far behind, the source is resumed.
// That must happen outside Conn.mu, so a new goroutine or the connection's writer does it.
func (d *outDelivery) closeTapLocked() {
	t, c := d.tap, d.conn
	d.tap = nil
	switch {
	case !t.close():
	case t.stream.receiver != nil:
		// The source is an incoming session, and not a Feed (a local reader). Do not leave the session waiting for this
		// connection's writer, which may be blocked on a peer that does not read.
		go t.stream.source.resume()
	default:
		c.out.unblocked = append(c.out.unblocked, t.stream.source)
		c.signalWriterLocked(nil)
	}
}

func resumeSources(unblocked []streamSource) {
	for _, s := range unblocked {
		s.resume()
	}
}
