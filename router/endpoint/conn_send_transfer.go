package endpoint

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
)

// transferLocked appends one frame of the sender's first queued delivery, and reschedules the sender. If the delivery has a tap,
// it forwards a Stream (a large message that is still arriving), and its payload is read from the tap.
func (w *writer) transferLocked(snd *Sender) {
	snd.ready = false
	if !snd.sendableLocked() || !snd.usableLocked() {
		return
	}
	s := snd.session
	if s.remoteWindow == 0 {
		snd.scheduleLocked() // The peer's session window is full, so this call puts the sender on the session's list of blocked senders.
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
			// A flow must not be sent in the middle of a delivery, so linkLocked has postponed this flow. Append the flow now,
			// because the next delivery may start within this write and postpone the flow again.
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

// payloadLocked appends the next n bytes of d's payload. The payload consists of a prefix, which is specific to this delivery,
// and a tail, which is a slice of the shared d.message.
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
			d.message = nil // These are the last bytes, so the writer takes over the delivery's reference to m.
		} else {
			m.Retain() // The writer needs its own reference, because the delivery may be dropped while this frame is being written.
		}
		w.addPayloadLocked(b, m)
	}
	if d.remaining() == 0 && d.message != nil {
		w.c.cfg.Budget.Unhold(d.message)
		d.message.Release() // The tail was empty, so the writer has not taken over the reference.
		d.message = nil
	}
}

// addPayloadLocked adds b, a slice of m, to the pending write, without copying b while Conn.mu is held. It takes over a reference
// to m.
func (w *writer) addPayloadLocked(b []byte, m *Message) {
	if n := len(b); n < minPieceSize {
		w.addCopyLocked(b, m)
	} else {
		// Charge m to this connection's user instead of m's sender, because a slow peer can block the write and so keep m in
		// memory.
		w.c.cfg.Budget.Hold(m)
		w.pieces = append(w.pieces, piece{at: len(w.buf), b: b, message: m})
		w.pieceBytes += n
	}
}

// addCopyLocked reserves space in w.buf, into which writer.flush later copies b. It takes over a reference to m.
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
	// The peer sends no outcome for a presettled delivery, so report the write itself as the outcome that Outgoing.Track asks
	// for.
	if d.tracked {
		written := event{kind: evOutcome, link: &snd.link, id: d.id, cookie: d.cookie, state: amqp.Accepted{}, final: true, sent: true}
		w.c.events = append(w.c.events, written)
		w.c.interruptReaderLocked()
	}
	if d.settled {
		snd.freeLocked(d)
	} else if d.cookie == (forgotten{}) {
		// Sender.Forget was called before the last frame, and had to leave the settlement until now.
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
