package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// FramesWritten returns the number of transfer frames written on the link. Sampling the number shows whether the peer is making
// progress.
func (s *Sender) FramesWritten() uint64 {
	c := s.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	return s.framesWritten
}

// checkTapLocked reports whether a delivery that forwards a Stream through a Tap (a read position) can continue. It aborts the
// delivery if the Stream was aborted, or has outgrown the peer's max-message-size.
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

// abortTapDeliveryLocked cancels d. If d is unsettled or was sent with Outgoing.Track, the Handler gets an Outcome with Lost set.
// The caller need not be the connection's reader.
func (s *Sender) abortTapDeliveryLocked(d *outDelivery, state amqp.DeliveryState) {
	c := s.session.conn
	if !d.settled || d.tracked {
		c.events = append(c.events, event{kind: evOutcome, link: &s.link, id: d.id, cookie: d.cookie, state: state, final: true, lost: true,
			sent: d.started, partial: d.started, aborted: true})
		c.interruptReaderLocked()
	}
	s.cancelLocked(d)
}

// tapPayloadLocked appends the next n payload bytes of a delivery that reads a Tap.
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

// closeTapLocked closes d's Tap. If the Tap's lag was holding back the Stream's source (the incoming session or a Feed),
// closeTapLocked arranges for the source to resume.
func (d *outDelivery) closeTapLocked() {
	t, c := d.tap, d.conn
	d.tap = nil
	switch {
	case !t.close():
	case t.stream.receiver != nil:
		// The source is an incoming session, and resuming it takes that connection's lock, so it cannot be done here. Use a new
		// goroutine rather than this connection's writer, which may be blocked on a peer that does not read.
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
