package endpoint

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
)

// transferLocked appends one frame of the sender's first queued delivery, and reschedules the sender.
func (w *writer) transferLocked(snd *Sender) {
	snd.ready = false
	if !snd.sendableLocked() || !snd.usableLocked() {
		return
	}
	s := snd.session
	if s.remoteWindow == 0 {
		snd.scheduleLocked() // moves the sender to the session's blocked list
		return
	}
	d := snd.queue.Front()
	if d.tap != nil && !snd.checkTapLocked(d) {
		snd.scheduleLocked()
		return
	}
	first := !d.started
	if first {
		snd.startLocked(d)
	}
	last := w.appendTransferLocked(snd, d, first)
	snd.countFrameLocked()
	if last {
		w.finishLocked(snd, d)
		if snd.needFlow {
			// linkLocked postponed the flow until the end of this delivery. Append the flow here, because the next delivery may
			// start within this write.
			w.linkFlowLocked(&snd.link)
		}
	}
	snd.notifyCapacityLocked()
	snd.scheduleLocked()
}

// appendTransferLocked appends one frame with as much payload as fits, and reports whether the frame ends the delivery.
func (w *writer) appendTransferLocked(snd *Sender, d *outDelivery, first bool) (last bool) {
	c := w.c
	t := &w.transfer
	*t = amqp.Transfer{Handle: snd.handle, Aborted: d.aborted, State: d.state}
	if first {
		t.DeliveryID = amqp.Some(d.id)
		t.DeliveryTag = d.tag[:d.tagLen]
		t.MessageFormat = amqp.Some(d.format)
		if d.settled {
			t.Settled = amqp.Some(true)
		}
	}
	at := len(w.buf)
	n := d.remaining()
	if d.tap != nil {
		more, end := d.tap.peek(int(c.limits.maxFrameSize))
		n += more
		t.More = !end
	}
	channel := snd.session.localChannel
	w.buf = amqp.AppendTransferFrame(w.buf, channel, t, n)
	if limit := int(c.limits.maxFrameSize); len(w.buf)-at+n > limit {
		t.More = true
		w.buf = amqp.AppendTransferFrame(w.buf[:at], channel, t, 0)
		n = min(n, limit-(len(w.buf)-at))
		w.buf = amqp.AppendTransferFrame(w.buf[:at], channel, t, n)
	}
	if d.tap != nil {
		w.tapPayloadLocked(snd, d, n)
	} else {
		w.payloadLocked(snd, d, n)
	}
	return !t.More
}

// payloadLocked appends the next n bytes of d's prefix and tail.
func (w *writer) payloadLocked(snd *Sender, d *outDelivery, n int) {
	snd.queuedBytes -= int64(n)
	w.c.out.queuedBytes -= int64(n)
	if d.sent < len(d.prefix) {
		k := min(n, len(d.prefix)-d.sent)
		w.buf = append(w.buf, d.prefix[d.sent:d.sent+k]...)
		d.sent += k
		n -= k
	}
	if n > 0 {
		from := d.sent - len(d.prefix)
		b := d.tail[from : from+n]
		d.sent += n
		m := d.message
		if d.remaining() == 0 {
			w.c.cfg.Budget.Unhold(m)
			d.message = nil // hand the delivery's reference to the writer
		} else {
			m.Retain() // the delivery may be dropped while this frame is being written
		}
		w.addPayloadLocked(b, m)
	}
	if d.remaining() == 0 && d.message != nil {
		w.c.cfg.Budget.Unhold(d.message)
		d.message.Release() // the tail was empty
		d.message = nil
	}
}

// addPayloadLocked adds b to the pending write, without copying b while Conn.mu is held. It takes over a reference to m.
func (w *writer) addPayloadLocked(b []byte, m *Message) {
	if n := len(b); n < minPieceSize {
		w.addCopyLocked(b, m)
	} else {
		w.c.cfg.Budget.Hold(m) // charge this connection's user, because the write may block
		w.pieces = append(w.pieces, piece{at: len(w.buf), b: b, message: m})
		w.pieceBytes += n
	}
}

// addCopyLocked reserves space in buf, into which flush copies b. It takes over a reference to m.
func (w *writer) addCopyLocked(b []byte, m *Message) {
	w.copies = append(w.copies, piece{at: len(w.buf), b: b, message: m})
	w.buf = slices.Grow(w.buf, len(b))[:len(w.buf)+len(b)]
}

// finishLocked dequeues a delivery whose last frame has been appended, and consumes link credit.
func (w *writer) finishLocked(snd *Sender, d *outDelivery) {
	snd.queue.Pop()
	w.c.out.queued--
	snd.countDeliveryLocked()
	if snd.drained {
		snd.markDirtyLocked()
	}
	d.finished = true
	if d.tap != nil {
		d.closeTapLocked()
	}
	d.releasePrefixLocked()
	d.tail = nil
	if d.tracked {
		written := event{kind: evOutcome, link: &snd.link, id: d.id, cookie: d.cookie, state: amqp.Accepted{}, final: true, sent: true}
		w.c.events = append(w.c.events, written)
		w.c.interruptReaderLocked()
	}
	if d.settled {
		snd.freeLocked(d)
	} else if d.cookie == (forgotten{}) {
		snd.settleLocked(d, nil)
	}
}

// countFrameLocked accounts for a transfer frame, which consumes session window.
func (s *Sender) countFrameLocked() {
	s.session.conn.stats.FramesOut++
	s.framesWritten++
	s.session.nextOutgoing++
	s.session.remoteWindow--
}

// countDeliveryLocked accounts for a completely written delivery, which consumes link credit.
func (s *Sender) countDeliveryLocked() {
	s.session.conn.stats.DeliveriesOut++
	s.deliveries++
	s.count++
	if s.credit > 0 {
		s.credit--
		s.noteNoCreditLocked(s.credit == 0)
	}
}
