package endpoint

import (
	"fmt"
	"maps"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/queue"
)

// This file encodes a connection's outgoing frames. Other goroutines record what must be sent, in sendQueue and in flags such as
// link.needFlow. The connection's writer goroutine turns that state into frames, and sends many frames in one write. Numbers such
// as 2.4.1 are sections of the AMQP 1.0 specification.

// sendQueue holds the pending work of the writer. It is guarded by Conn.mu.
type sendQueue struct {
	encoded *Message             // Frames of small deliveries that Sender.Send has encoded itself (sender_encode.go), or nil.
	dirty   queue.FIFO[*Session] // sessions with control frames to write
	ready   readyQueue
	// Producers of Streams (large messages in transit) that were throttled until this writer caught up. They may belong to other
	// connections, and are resumed once Conn.mu is released.
	unblocked   []streamSource
	queued      int   // deliveries not yet completely written
	queuedBytes int64 // unwritten payload bytes
}

// hasQueuedFramesLocked reports whether any session or sender has frames for the writer to encode.
func (q *sendQueue) hasQueuedFramesLocked() bool { return q.dirty.Len() > 0 || q.ready.len() > 0 }

// takeUnblockedLocked removes and returns the producers in q.unblocked. The caller must resume the producers after unlocking,
// because a producer may lock other connections.
func (q *sendQueue) takeUnblockedLocked() []streamSource {
	unblocked := q.unblocked
	q.unblocked = nil
	return unblocked
}

// releaseEncodedLocked discards the encoded frames of a connection that has ended.
func (q *sendQueue) releaseEncodedLocked() {
	if q.encoded != nil {
		q.encoded.Release()
		q.encoded = nil
	}
}

// hasWorkLocked reports whether the writer has anything to do.
func (c *Conn) hasWorkLocked() bool {
	return c.out.encoded != nil || c.out.hasQueuedFramesLocked() || c.closing.isDueLocked() || c.closing.dead ||
		((!c.opening.sent || c.probe.heartbeat) && !c.opening.deferred)
}

// appendFramesLocked appends pending frames until the write is full: the open, then the frames that Send has encoded,
// then control frames, then either the close or transfers.
func (w *writer) appendFramesLocked() {
	c := w.c
	heartbeat := c.probe.heartbeat
	c.probe.heartbeat = false
	if c.closing.dead || c.closing.sent {
		return
	}
	if !c.opening.sent {
		if c.opening.deferred {
			return
		}
		c.opening.sent = true
		if !w.openLocked() {
			// 2.4.1: frames are limited to 512 bytes until the peer's open arrives.
			c.closing.ioErr = fmt.Errorf("local open does not fit in %d bytes", c.limits.maxFrameSize)
			c.markDeadLocked(c.closing.ioErr)
			return
		}
	}
	if c.opening.remote == nil && !c.closing.needed {
		return // Wait for the peer's open. 2.4.2 allows sending earlier, but the peer's limits are not known yet.
	}
	if m := c.out.encoded; m != nil {
		c.out.encoded = nil
		w.addCopyLocked(m.data, m)
	}
	for c.out.dirty.Len() > 0 && !w.full() {
		s := c.out.dirty.Front()
		if w.sessionLocked(s) {
			s.dirty = false
			c.out.dirty.Pop()
		}
	}
	if c.closing.isDueLocked() {
		if c.out.dirty.Len() == 0 {
			w.closeLocked()
		}
		return
	}
	for !c.closing.needed && c.out.ready.len() > 0 && !w.full() {
		w.transferLocked(c.out.ready.pop())
	}
	interval := c.limits.heartbeatInterval
	if len(w.buf) == 0 && (heartbeat || (interval > 0 && time.Since(w.lastWrite) >= w.heartbeatAfter(interval))) {
		w.buf = amqp.AppendHeartbeat(w.buf)
		c.stats.FramesOut++
	}
}

func (w *writer) full() bool {
	if w.smallWrites {
		return len(w.buf)+w.pieceBytes >= smallWrite
	}
	return len(w.buf) >= maxWriteBuffered || w.pieceBytes >= maxWritePieces
}

// frameLocked appends a frame. If the frame exceeds the size limit, frameLocked appends nothing and returns false.
func (w *writer) frameLocked(channel uint16, p amqp.Performative) bool {
	at := len(w.buf)
	w.buf = amqp.AppendFrame(w.buf, channel, p)
	limit := w.c.limits.maxFrameSize
	if _, attach := p.(*amqp.Attach); attach {
		limit = w.c.limits.maxAttachSize
	}
	if uint32(len(w.buf)-at) > limit {
		w.buf = w.buf[:at]
		return false
	}
	w.c.stats.FramesOut++
	return true
}

// PropEstablishmentFailed is the open property that announces that a close will follow. Without the property, Qpid JMS treats a
// refused connection as established and then lost, and retries the same server first.
const PropEstablishmentFailed amqp.Symbol = "amqp:connection-establishment-failed"

// openLocked appends the open. It returns false if the open does not fit in a frame.
func (w *writer) openLocked() bool {
	c := w.c
	if c.opening.refused {
		refusal := *c.opening.local
		refusal.Properties = map[amqp.Symbol]any{PropEstablishmentFailed: true}
		maps.Copy(refusal.Properties, c.opening.local.Properties)
		if w.frameLocked(0, &refusal) {
			return true
		}
		// The open does not fit with PropEstablishmentFailed. Omit the property, so that the peer still gets the error in the
		// close.
	}
	return w.frameLocked(0, c.opening.local)
}

// closeLocked appends the close, which is the last frame.
func (w *writer) closeLocked() {
	c := w.c
	cl := &amqp.Close{Error: c.closing.sentErr}
	for !c.closing.omit && !w.frameLocked(0, cl) {
		cl.Error = shortenError(cl.Error)
	}
	c.closing.sent = true
}

// shortenError returns a smaller copy of an error that does not fit in a frame. Repeated calls drop the info map, then halve the
// description until it is empty, and finally replace the condition with amqp:internal-error.
func shortenError(e *amqp.Error) *amqp.Error {
	short := &amqp.Error{Condition: e.Condition, Description: e.Description}
	if e.Info == nil {
		short.Description = amqp.ShortenText(e.Description, len(e.Description)/2)
		if e.Description == "" {
			short.Condition = amqp.ErrCondInternalError
		}
	}
	return short
}

// sessionLocked appends a session's pending control frames. It returns false if the write filled up first.
func (w *writer) sessionLocked(s *Session) bool {
	if s.endSent {
		return true
	}
	closing := s.conn.closing.needed
	if s.needBegin && !closing {
		s.needBegin = false
		w.beginLocked(s)
	}
	if !s.beginSent || (s.remote == nil && !s.needEnd) {
		return true // Attaches must wait for the peer's begin, which gives the handle-max.
	}
	// Write dispositions before the frames of links, because some peers end the session if a disposition follows the detach of
	// its link.
	if !w.dispositionsLocked(s, &s.inDispositions, amqp.RoleReceiver) || !w.dispositionsLocked(s, &s.outDispositions, amqp.RoleSender) {
		return false
	}
	s.chargeDispositionsLocked()
	if closing {
		return true
	}
	if s.endRcvd && !s.needEnd {
		return true // The peer has ended the session, and the response must wait for the Handler (respondToEndLocked).
	}
	for s.dirtyLinks.Len() > 0 && !s.needEnd {
		if w.full() {
			return false
		}
		l := s.dirtyLinks.Pop()
		l.dirty = false
		w.linkLocked(l)
	}
	if s.needEnd {
		s.needEnd = false
		s.endSent = true
		e := &amqp.End{Error: s.endErr}
		for !w.frameLocked(s.localChannel, e) {
			e.Error = shortenError(e.Error)
		}
		s.releaseLocked()
		return true
	}
	if s.needFlow {
		w.startFlowLocked(s)
		w.frameLocked(s.localChannel, &w.flow)
	}
	return true
}

func (w *writer) beginLocked(s *Session) {
	cfg := &s.conn.cfg
	s.renewWindowLocked()
	b := &amqp.Begin{
		NextOutgoingID: s.nextOutgoing,
		IncomingWindow: s.window,
		OutgoingWindow: outgoingWindow,
		HandleMax:      cfg.HandleMax,
	}
	if !s.initiated {
		b.RemoteChannel = amqp.Some(s.remoteChannel)
	}
	s.beginSent = true
	w.frameLocked(s.localChannel, b)
}

// outgoingWindow is the advertised outgoing-window. It is practically unlimited, because only the peer's incoming window limits
// sending.
const outgoingWindow = 1<<31 - 1

// dispositionsLocked appends pending dispositions. It returns false if the write filled up first.
func (w *writer) dispositionsLocked(s *Session, pending *dispositionRanges, role amqp.Role) bool {
	for !pending.empty() {
		if w.full() {
			return false
		}
		e := pending.front()
		d := &w.disposition
		*d = amqp.Disposition{Role: role, First: e.first, Last: e.last, Settled: e.settled, State: e.state}
		for !w.frameLocked(s.localChannel, d) {
			d.State = shortenState(d.State)
		}
		d.State = nil
		pending.pop()
	}
	return true
}

func shortenState(s amqp.DeliveryState) amqp.DeliveryState {
	switch s := s.(type) {
	case amqp.Rejected:
		if s.Error != nil && (s.Error.Info != nil || s.Error.Description != "") {
			return amqp.Rejected{Error: shortenError(s.Error)}
		}
		return amqp.Rejected{}
	case amqp.Modified:
		return amqp.Modified{DeliveryFailed: s.DeliveryFailed, UndeliverableHere: s.UndeliverableHere}
	}
	return nil
}

// linkLocked appends a link's pending attach, flow and detach.
func (w *writer) linkLocked(l *link) {
	s := l.session
	if l.needAttach {
		l.needAttach = false
		if !w.attachLocked(l) {
			return
		}
		l.attachSent = true
		if l.snd != nil {
			l.snd.scheduleLocked()
		}
	}
	if !l.attachSent || l.detachSent {
		return
	}
	if l.snd != nil {
		l.snd.finishDrainLocked()
	}
	// Do not send a flow in the middle of a delivery. A flow carries the delivery-count, and peers disagree on whether a delivery
	// is counted at its first frame or its last, so no value is right in between. Qpid Proton mistakes the difference for a
	// drain, and never grants credit again. transferLocked appends the flow after the last frame instead.
	withinDelivery := l.snd != nil && l.snd.withinDeliveryLocked()
	if l.needFlow && l.remote != nil && l.usableLocked() && !withinDelivery {
		w.linkFlowLocked(l)
	}
	if l.needDetach {
		l.needDetach = false
		l.detachSent = true
		w.detach = amqp.Detach{Handle: l.handle, Closed: l.detachClosed, Error: l.detachErr}
		for !w.frameLocked(s.localChannel, &w.detach) {
			w.detach.Error = shortenError(w.detach.Error)
		}
		if l.rcv != nil {
			l.rcv.errantAfter = s.transfers + uint64(s.window) + uint64(s.slack)
		}
		l.releaseLocked()
	}
}

// startFlowLocked initializes w.flow with the session's fields. Every flow renews the incoming window, unless the window is being
// withheld because the reader of a large incoming message (a Tap) lags, or the application has called Session.Throttle.
func (w *writer) startFlowLocked(s *Session) {
	s.needFlow = false
	s.renewWindowLocked()
	w.flow = amqp.Flow{
		IncomingWindow: s.window,
		NextOutgoingID: s.nextOutgoing,
		OutgoingWindow: outgoingWindow,
	}
	if s.remote != nil {
		w.flow.NextIncomingID = amqp.Some(s.nextIncoming)
	}
}

func (w *writer) linkFlowLocked(l *link) {
	l.needFlow = false
	s := l.session
	w.startFlowLocked(s)
	f := &w.flow
	f.Handle = amqp.Some(l.handle)
	if r := l.rcv; r != nil {
		r.announced = r.limit
		if serialLess(r.maxAnnounced, r.limit) {
			r.maxAnnounced = r.limit
		}
		f.DeliveryCount = amqp.Some(r.count)
		f.LinkCredit = amqp.Some(serialDistance(r.count, r.limit))
		switch {
		case s.conn.cfg.Trunk && r.heldBack.Load() > 0, r.paused && r.unsettled.n > 0 && !r.cur.open:
			f.LinkCredit.Value = 0
		case r.paused:
			// Receiver.PauseCredit allows one unsettled delivery, so leave one credit if there is none yet, or if a delivery is
			// still arriving.
			f.LinkCredit.Value = min(f.LinkCredit.Value, 1)
		}
		f.Available = amqp.Some(r.available)
		f.Drain = r.draining
		f.Properties = r.properties
		r.properties = nil
	} else {
		snd := l.snd
		f.DeliveryCount = amqp.Some(snd.count)
		f.LinkCredit = amqp.Some(snd.credit)
		f.Available = amqp.Some(max(snd.available, uint32(snd.queue.Len())))
		f.Drain = snd.draining || snd.drainReply
		f.Properties = snd.properties
		snd.drainReply = false
		snd.properties = nil
	}
	if !w.frameLocked(s.localChannel, f) {
		f.Properties = nil
		w.frameLocked(s.localChannel, f)
	}
	f.Properties = nil
}

// withinDeliveryLocked reports whether some frames of a delivery are written, but not the last frame.
func (s *Sender) withinDeliveryLocked() bool {
	return s.queue.Len() > 0 && s.queue.Front().started
}

// finishDrainLocked gives the unused credit back to the peer, once the application has called Sender.Drained and no queued
// delivery can be sent.
func (s *Sender) finishDrainLocked() {
	canSend := s.queue.Len() > 0 && s.credit > 0
	if !s.drained || canSend || s.withinDeliveryLocked() {
		return
	}
	// 2.6.7: credit is given back by advancing the delivery-count and sending a flow.
	s.noteNoCreditLocked(s.credit > 0)
	s.count += s.credit
	s.credit = 0
	s.drained = false
	s.draining = false
	s.drainReply = true
	s.needFlow = true
}
