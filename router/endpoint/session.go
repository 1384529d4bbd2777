package endpoint

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/queue"
)

// A Session is an AMQP session (2.5), begun by either side. Its methods do not block and, except for Data and SetData, are safe
// for concurrent use. Numbers such as 2.5 are sections of the AMQP 1.0 specification.
type Session struct {
	conn         *Conn
	localChannel uint16
	initiated    bool // this side sent the first begin
	data         any

	// The remaining fields are guarded by conn.mu.

	remoteChannel uint16
	remote        *amqp.Begin // the peer's begin; nil until received
	size          int64       // bytes charged to the user's account for keeping the peer's begin
	needBegin     bool
	beginSent     bool
	needEnd       bool
	endSent       bool
	endRcvd       bool
	endHandled    bool        // Handler.Ended has returned
	endHolds      int         // HoldEnd calls that still delay our response to the peer's end
	endErr        *amqp.Error // sent in the end frame
	notified      bool        // Handler.Ended is queued or done
	dirty         bool        // queued for the writer, in sendQueue.dirty
	needFlow      bool

	endedLocally bool // End was called

	held               holding // what the session has charged to the user's account
	peakLinks          int     // the most links so far; byName never shrinks, so this many entries stay charged
	dispositionRecords int     // the memory of inDispositions that is charged to the Budget, in units of recordSize

	// Incoming flow control (2.5.6).
	incomingWindow
	nextIncoming       uint32
	transfers          uint64 // transfer frames received
	transfersAtFlow    uint64 // Session.transfers when the peer's last flow arrived
	nextOutgoingAtFlow uint32 // nextOutgoing when the peer's last flow arrived
	received           bool   // a delivery has started on this session, so lastID is valid
	lastID             uint32 // delivery-id of the last delivery started

	// Outgoing flow control.
	nextOutgoing uint32
	remoteWindow uint32
	nextID       uint32    // delivery-id of the next delivery
	blocked      []*Sender // the senders that wait because remoteWindow is 0

	inUnsettled     idTable[inDelivery]
	outUnsettled    idTable[outDelivery]
	inDispositions  dispositionRanges // pending dispositions for incoming deliveries
	outDispositions dispositionRanges // pending dispositions for outgoing deliveries

	handleMax      uint32  // highest usable local handle
	byHandle       []*link // by local handle
	byRemote       []*link // by remote handle
	remoteDetached []bool  // by remote handle: the peer has detached the handle and not reused it
	byName         map[linkKey]*link
	dirtyLinks     queue.FIFO[*link]
}

type linkKey struct {
	name string
	role amqp.Role // this side's role
}

// Conn returns the connection that the session belongs to.
func (s *Session) Conn() *Conn { return s.conn }

// Data returns the value stored by SetData.
func (s *Session) Data() any { return s.data }

// SetData attaches an application value to the session. Data and SetData are not synchronized, so call SetData in
// Handler.Begun or before the session is shared with other goroutines.
func (s *Session) SetData(v any) { s.data = v }

// End ends the session and all its links (2.5.2). A non-nil err is sent to the peer. Unwritten deliveries are lost.
// Handler.Detached and Handler.Ended are called when the peer responds.
func (s *Session) End(err *amqp.Error) {
	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()
	s.endedLocally = true
	s.endLocked(err)
}

func (s *Session) endLocked(err *amqp.Error) {
	if s.needEnd || s.endSent || s.conn.closing.hasBegunLocked() {
		return
	}
	s.needEnd = true
	s.endErr = err
	for _, l := range s.byHandle {
		if l != nil {
			l.dropLocked()
		}
	}
	s.markDirtyLocked()
	s.conn.signalWriterLocked(nil)
}

// failLocked ends the session with an error (2.5.4) and notifies the Handler without waiting for the peer. Only the connection's
// reader goroutine calls failLocked.
func (s *Session) failLocked(err *amqp.Error) {
	s.endLocked(err)
	s.notifyEndedLocked(err)
}

// notifyEndedLocked queues the Detached and Ended events, at most once. The session keeps its channel until both sides have sent
// end. Only the reader calls notifyEndedLocked.
func (s *Session) notifyEndedLocked(err *amqp.Error) {
	if s.notified {
		return
	}
	s.notified = true
	s.loan.end(s.conn.cfg.Budget)
	for _, l := range s.byHandle {
		if l != nil {
			l.notifyDetachedLocked(Detached{Err: err, Lost: true})
		}
	}
	s.conn.events = append(s.conn.events, event{kind: evEnded, session: s, extra: &eventExtra{err: err}})
}

// endingLocked reports whether either side has ended the session. Only frames that were already pending, and the end,
// are still sent.
func (s *Session) endingLocked() bool { return s.needEnd || s.endSent || s.endRcvd }

// liveLocked reports whether new frames may still be scheduled on the session.
func (s *Session) liveLocked() bool {
	return !s.endingLocked() && !s.conn.closing.hasBegunLocked()
}

func (s *Session) receiveBeginLocked(channel uint16, b *amqp.Begin) {
	s.remoteChannel = channel
	s.remote = b
	s.nextIncoming = b.NextOutgoingID
	// Transfers that we sent before the peer's begin arrived count against the peer's window.
	s.remoteWindow = remainingWindow(0, b.IncomingWindow, s.nextOutgoing)
	s.handleMax = min(s.handleMax, b.HandleMax)
	s.needBegin = !s.initiated
	s.markDirtyLocked() // The writer can now send the attaches that were waiting for the peer's begin.
	s.conn.events = append(s.conn.events, event{kind: evBegun, session: s})
	for _, l := range s.byHandle {
		if l != nil && l.handle > s.handleMax {
			l.abandonLocked(amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "handle exceeds the peer's handle-max %d", s.handleMax))
		}
	}
	s.unblockLocked()
}

// remainingWindow returns how many transfers may still be sent (2.5.6): the peer's window, minus our transfers that the peer had
// not received when it announced that window. from is the transfer-id that the peer expected next at that time, and next is the
// ID of our next transfer.
func remainingWindow(from, window, next uint32) uint32 {
	inFlight := next - from
	if serialLess(next, from) {
		inFlight = 0 // the peer claims to have received transfers that we never sent
	}
	if inFlight >= window {
		return 0
	}
	return window - inFlight
}

// receiveLocked processes a frame on the session's channel. It returns false, without consuming the frame, if the
// reader must pause.
func (s *Session) receiveLocked(code uint64, body []byte) bool {
	rd := &s.conn.rd
	if s.needEnd || s.endSent {
		// We have ended the session, so ignore all frames except the peer's end (the state DISCARDING of 2.5.5). That end is not
		// decoded, so even a malformed end is accepted.
		if code == amqp.CodeEnd {
			s.receiveEndLocked(nil)
		}
		rd.unproductiveFrames++
		return true
	}
	var err error
	switch code {
	case amqp.CodeTransfer:
		var payload []byte
		// Continue despite an oversized delivery-tag (2.8.7), so that Receiver.beginLocked fails only the link and not the
		// session.
		if payload, err = rd.transfer.Decode(body); err == nil || err == amqp.ErrLongTag {
			return s.receiveTransferLocked(&rd.transfer, payload)
		}
	case amqp.CodeDisposition:
		if _, err = rd.disposition.Decode(body); err == nil {
			events := len(s.conn.events)
			s.receiveDispositionLocked(&rd.disposition)
			if len(s.conn.events) == events {
				rd.unproductiveFrames++
			}
		}
	case amqp.CodeFlow:
		if _, err = rd.flow.Decode(body); err == nil {
			s.receiveFlowLocked(&rd.flow)
		}
	case amqp.CodeAttach:
		rd.unproductiveFrames++
		rd.requests.Add(1 + uint32(len(body))/requestBytes)
		a := new(amqp.Attach)
		if _, err = a.Decode(body); err == nil {
			if a.Source != nil {
				a.Source.DefaultOutcome = amqp.ShortenState(a.Source.DefaultOutcome, maxOutcomeFootprint)
			}
			s.receiveAttachLocked(a, max(int64(len(body)), a.Footprint()))
		}
	case amqp.CodeDetach:
		var d amqp.Detach
		if _, err = d.Decode(body); err == nil {
			s.receiveDetachLocked(&d)
		}
	case amqp.CodeEnd:
		var e amqp.End
		if _, err = e.Decode(body); err == nil {
			s.receiveEndLocked(e.Error)
		}
	}
	if err != nil {
		// The frame's body is malformed, but later frames can still be read, so end only the session (2.5.4).
		s.failLocked(toAMQPError(err))
	}
	return true
}

func (s *Session) receiveEndLocked(err *amqp.Error) {
	s.endRcvd = true
	s.endErr = s.unsentErrorLocked()
	s.conn.sessions.byRemoteChannel[s.remoteChannel] = nil
	// If the session has already failed on this side, Handler.Ended was called with that error, and the peer's error is not
	// reported.
	if s.notified {
		err = nil
		s.endHandled = true
	}
	s.notifyEndedLocked(err)
	s.respondToEndLocked()
	s.releaseLocked()
}

// unsentErrorLocked returns an error that ended the session or an incoming link, and has not been written yet. Detach frames are
// not written after the peer's end or close, so our end or close carries the error instead. Otherwise a peer that sends its
// messages and closes without waiting for responses (2.4.2) would see a clean close although the messages were discarded.
func (s *Session) unsentErrorLocked() *amqp.Error {
	if s.endSent {
		return nil
	}
	if s.endErr != nil {
		return s.endErr
	}
	for _, l := range s.byHandle {
		if l != nil && l.rcv != nil && l.needDetach && l.detachErr != nil {
			return l.detachErr
		}
	}
	return nil
}

// releaseLocked frees the session's channel and links once both sides have sent end.
func (s *Session) releaseLocked() {
	if !s.endSent || !s.endRcvd {
		return
	}
	c := s.conn
	if int(s.localChannel) < len(c.sessions.byLocalChannel) && c.sessions.byLocalChannel[s.localChannel] == s {
		c.sessions.byLocalChannel[s.localChannel] = nil
		s.unchargeLocked()
	}
}

// abandonLocked ends a locally initiated session whose begin has not been sent and can never be sent.
func (s *Session) abandonLocked(err *amqp.Error) {
	s.notifyEndedLocked(err)
	s.needBegin = false
	s.needEnd = false
	s.endSent = true
	s.endRcvd = true
	s.releaseLocked()
}

func (s *Session) receiveFlowLocked(f *amqp.Flow) {
	// A peer that has not seen our begin omits next-incoming-id, which then means our initial transfer-id, 0 (2.5.6).
	s.remoteWindow = remainingWindow(f.NextIncomingID.Or(0), f.IncomingWindow, s.nextOutgoing)
	s.nextIncoming = f.NextOutgoingID
	if s.nextOutgoing == s.nextOutgoingAtFlow && s.transfers == s.transfersAtFlow {
		s.conn.rd.unproductiveFrames++
	}
	s.nextOutgoingAtFlow = s.nextOutgoing
	s.transfersAtFlow = s.transfers
	s.unblockLocked()
	if !f.Handle.Set {
		if f.Echo {
			s.needFlow = true
			s.markDirtyLocked()
		}
		return
	}
	if h := int64(f.Handle.Value); h < int64(len(s.remoteDetached)) && s.remoteDetached[h] {
		// Ignore a flow for a handle that the peer has detached. 2.7.4 requires ending the session, but go-amqp can send such a
		// flow just after its detach.
		return
	}
	l := s.linkLocked(f.Handle.Value)
	if l == nil || l.needDetach || l.detachSent {
		return // The handle is unknown and linkLocked has failed the session, or the peer sent the flow before seeing our detach.
	}
	if f.Echo {
		l.needFlow = true
		l.markDirtyLocked()
	}
	if l.snd != nil {
		l.snd.receiveFlowLocked(f)
	} else {
		l.rcv.receiveFlowLocked(f)
	}
}

func (s *Session) linkLocked(handle uint32) *link {
	if int64(handle) < int64(len(s.byRemote)) && s.byRemote[handle] != nil {
		return s.byRemote[handle]
	}
	s.failLocked(amqp.Errorf(amqp.ErrCondUnattachedHandle, "handle %d is not attached", handle))
	return nil
}

func (s *Session) receiveDispositionLocked(d *amqp.Disposition) {
	var work dispositionWork
	switch {
	case serialLess(d.Last, d.First):
		s.failLocked(amqp.Errorf(amqp.ErrCondInvalidField, "disposition has first %d after last %d", d.First, d.Last))
	case d.Role == amqp.RoleReceiver:
		d.State = amqp.ShortenState(d.State, maxOutcomeFootprint)
		missing := uint64(d.Last-d.First) + 1
		s.outUnsettled.each(d.First, d.Last, func(id uint32, o *outDelivery) {
			missing--
			work.add(d.Settled || !o.hasState)
			o.hasState = true
			o.sender.receiveStateLocked(o, d.State, d.Settled)
		})
		if state, ok := d.State.(amqp.TransactionalState); ok && state.Outcome != nil && missing > 0 {
			s.conn.rd.unproductiveFrames++
			s.conn.events = append(s.conn.events, event{kind: evPendingWork, state: d.State})
		}
	default:
		s.inUnsettled.each(d.First, d.Last, func(id uint32, i *inDelivery) {
			work.add(d.Settled)
			i.receiver.senderStateLocked(i, d.State, d.Settled)
		})
	}
	s.conn.rd.unproductiveFrames += work.frames(d.State)
}

// newHandleLocked returns the lowest free local handle (2.7.3), or false if none is free.
func (s *Session) newHandleLocked() (uint32, bool) {
	i := slices.Index(s.byHandle, nil)
	if i < 0 {
		i = len(s.byHandle)
	}
	if int64(i) > int64(s.handleMax) { // A free slot can exceed handleMax if the peer's begin lowered handleMax.
		return 0, false
	}
	if i == len(s.byHandle) {
		s.byHandle = append(s.byHandle, nil)
	}
	return uint32(i), true
}
