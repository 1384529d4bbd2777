package endpoint

import (
	"bytes"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// receiveTransferLocked processes a transfer. Each frame of a delivery takes these steps:
//
//  1. receiveTransferLocked checks that there is memory for the frame, and counts the frame against the session window.
//  2. beginLocked validates the first frame, and starts the link's current delivery, Receiver.cur.
//  3. appendLocked collects the payload. A large message becomes a Stream, which can be forwarded while it is still arriving.
//  4. After the last frame, completeLocked queues the event for the Handler.
//
// receiveTransferLocked returns false, without consuming the frame, if the reader must first wait for memory, for the forwarding
// of a Stream to catch up, or for the Handler's response to the link's attach.
func (s *Session) receiveTransferLocked(t *amqp.Transfer, payload []byte) bool {
	c := s.conn
	var l *link
	if int64(t.Handle) < int64(len(s.byRemote)) {
		l = s.byRemote[t.Handle]
	}
	wanted := l != nil && l.rcv != nil && !l.needDetach && !l.detachSent
	if wanted && l.pending {
		// The peer has sent a transfer without waiting for our attach, which 2.4.2 allows. Pause until the Handler has accepted
		// or refused the link, and granted credit.
		c.rd.pendingLink = l
		return false
	}
	noMemory := false
	if wanted && !c.cfg.Internal {
		frame := nextFrame{receiver: l.rcv, stream: l.rcv.cur.stream, first: !l.rcv.cur.open, last: !t.More || t.Aborted}
		frame.heldBack = frame.first && l.rcv.holdsReaderBack()
		frame.pausable = frame.heldBack && c.pausableLocked()
		// l.rcv.refusing is set if the reader has waited too long for memory while this link's earlier messages were waiting for
		// a consumer (Receiver.HoldBack). The link's new messages that find no memory are then refused instead of pausing the
		// reader. The flag stays set until HoldBack ends, even if some memory becomes free. Otherwise the link would use up that
		// memory and stall the reader again.
		l.rcv.refusing = l.rcv.refusing && l.rcv.holdsReaderBack()
		refuses := c.rd.refusing || (frame.heldBack && l.rcv.refusing)
		switch admitted, _ := c.cfg.Budget.admits(&frame); {
		case admitted:
			c.cfg.Budget.frameRead(&frame)
			if frame.last || frame.stream != nil {
				c.rd.firstWaitedAt = time.Time{}
			}
		case refuses && frame.stream == nil: // The Handler has already seen the start of a Stream, so a Stream cannot be refused.
			noMemory = true
		default:
			c.rd.next = frame
			c.rd.waitingLink = l.rcv
			c.rd.pausedSession = nil
			return false
		}
	}
	if s.mustPauseLocked() {
		c.rd.pausedSession = s
		return false
	}
	c.rd.refusing = c.rd.refusing && (noMemory || !wanted)
	if !s.consumeWindowLocked(len(payload)) {
		return true
	}
	switch {
	case l == nil:
		s.failLocked(amqp.Errorf(amqp.ErrCondUnattachedHandle, "handle %d is not attached", t.Handle))
	case l.rcv == nil:
		l.failLocked(amqp.Errorf(amqp.ErrCondNotAllowed, "transfer sent by the receiving end of a link"))
	default:
		l.rcv.transferLocked(t, payload, noMemory)
	}
	return true
}

// transferLocked processes one frame of a delivery. noMemory reports that the Budget is exhausted and the delivery
// should be refused.
func (r *Receiver) transferLocked(t *amqp.Transfer, payload []byte, noMemory bool) {
	detached := r.needDetach || r.detachSent
	if r.failed && r.detachSent && r.session.transfers > r.errantAfter {
		// We have detached the link with an error, and the peer is still sending although it has seen that detach, so end the
		// session (2.6.5). A transfer beyond r.errantAfter proves that the peer has seen the detach, because we granted the
		// session window for that transfer only after sending the detach.
		r.session.failLocked(amqp.Errorf(amqp.ErrCondErrantLink, "transfer on link %.64q, which was detached with an error", r.name))
		return
	}
	if !r.cur.open {
		if _, ok := t.State.(amqp.TransactionalState); ok {
			c := r.session.conn
			c.events = append(c.events, event{kind: evPendingWork, state: t.State})
		}
		if !r.beginLocked(t, detached) {
			return
		}
	} else if !detached && r.cur.contradicts(t) {
		r.failLocked(amqp.Errorf(amqp.ErrCondInvalidField, "transfer contradicts the first transfer of delivery %d", r.cur.id)) // 2.7.5
		detached = true
	}
	if detached {
		r.cur.discard = true
	}
	if noMemory && !r.cur.discard {
		r.cur.refused = true
		r.dropPayloadLocked()
	}
	if t.Aborted {
		// 2.7.5: an aborted delivery is discarded and implicitly settled.
		r.abortLocked()
		// If the Handler has limited the link to one unsettled delivery (PauseCredit), lift that limit. Normally the Handler's
		// next Grant does so, but the Handler does not call Grant for an aborted delivery.
		r.setPausedLocked(false)
		return
	}
	switch {
	case r.cur.refused:
		r.applySettledFlagLocked(t)
	case r.cur.discard:
	default:
		r.appendLocked(t, payload)
	}
	if !t.More {
		r.completeLocked(t)
	}
}

// beginLocked validates the first transfer of a delivery and initializes r.cur. It returns false after failing the link or the
// session.
func (r *Receiver) beginLocked(t *amqp.Transfer, detached bool) bool {
	s := r.session
	switch {
	case detached:
		r.cur.open = true
		return true
	case serialDistance(r.count, r.maxAnnounced) == 0:
		// The peer has no credit for this delivery. Compare with the highest limit ever announced rather than the current limit,
		// because a delivery that was in flight when credit was reduced is allowed (2.6.7).
		r.failLocked(amqp.Errorf(amqp.ErrCondTransferLimitExceeded, "no credit for delivery on link %.64q", r.name))
		return false
	case !t.DeliveryID.Set || t.DeliveryTag == nil:
		r.failLocked(amqp.Errorf(amqp.ErrCondInvalidField, "first transfer of a delivery requires delivery-id and delivery-tag"))
		return false
	case len(t.DeliveryTag) > amqp.MaxTagSize:
		r.failLocked(amqp.Errorf(amqp.ErrCondInvalidField, "delivery-tag is %d bytes, maximum is 32", len(t.DeliveryTag))) // 2.8.7
		return false
	case t.RcvSettleMode.Set && t.RcvSettleMode.Value == amqp.ReceiverSecond &&
		r.local.RcvSettleMode == amqp.ReceiverFirst && !t.Settled.Or(false):
		r.failLocked(amqp.Errorf(amqp.ErrCondInvalidField, "transfer requests rcv-settle-mode second on a link with mode first")) // 2.7.5
		return false
	}
	id := t.DeliveryID.Value
	if s.received && !serialLess(s.lastID, id) {
		// 2.6.12: delivery-ids increase within a session.
		s.failLocked(amqp.Errorf(amqp.ErrCondInvalidField, "delivery-id %d does not follow %d", id, s.lastID))
		return false
	}
	s.received = true
	s.lastID = id

	cur := &r.cur
	cur.open, cur.id, cur.format, cur.state = true, id, t.MessageFormat.Or(0), boundedState(t.State)
	cur.tagLen = copy(cur.tag[:], t.DeliveryTag)
	cur.settled = t.Settled.Or(false)
	cur.discard = t.Resume // Link resumption is not supported, so a resumed delivery is always unknown here, and must be ignored (2.7.5).
	if !cur.settled && !cur.discard {
		cur.in = r.trackLocked(id)
		// 2.7.5: a transfer may request mode first on a link with mode second.
		cur.in.second = r.local.RcvSettleMode == amqp.ReceiverSecond && t.RcvSettleMode.Or(amqp.ReceiverSecond) == amqp.ReceiverSecond
	}
	return true
}

// maxStateFootprint limits the memory, in bytes, of the delivery state that a sender puts on a transfer. The limit is needed
// because the state is kept until the delivery is complete, which can take long, and a decoded state can be much larger than its
// encoding.
const maxStateFootprint = 4 << 10

func boundedState(s amqp.DeliveryState) amqp.DeliveryState {
	if s != nil && amqp.StateFootprint(s) > maxStateFootprint {
		return nil
	}
	return s
}

func (p *partial) contradicts(t *amqp.Transfer) bool {
	return (t.DeliveryID.Set && t.DeliveryID.Value != p.id) ||
		(t.MessageFormat.Set && t.MessageFormat.Value != p.format) ||
		(t.DeliveryTag != nil && !bytes.Equal(t.DeliveryTag, p.tag[:p.tagLen]))
}

func (r *Receiver) appendLocked(t *amqp.Transfer, payload []byte) {
	cur := &r.cur
	if t.State != nil {
		cur.state = boundedState(t.State)
	}
	r.applySettledFlagLocked(t)
	received := cur.size()
	maxSize := r.local.MaxMessageSize
	if received+uint64(len(payload)) > maxSize {
		r.failLocked(amqp.Errorf(amqp.ErrCondMessageSizeExceeded, "message is larger than %d bytes", maxSize))
		cur.discard = true
		return
	}
	c := r.session.conn
	switch {
	case cur.stream != nil:
		r.appendStreamLocked(payload, !t.More)
	case cur.ahead != nil:
		r.readAheadLocked(payload, !t.More)
	case t.More && r.startsStreamLocked(received, received+uint64(len(payload))):
		r.beginStreamLocked(payload)
	case cur.message != nil:
		cur.message = cur.message.extend(payload, maxSize)
	case !t.More && c.rd.chunk.canSlice(payload):
		cur.message = sliceMessage(payload, c.rd.chunk, c.cfg.Budget)
	default:
		cur.message = CopyMessage(payload, c.cfg.Budget)
	}
	if t.More && !cur.discard {
		r.partialSize.Store(cur.charge())
		if !cur.registered && c.cfg.Budget != nil && !c.cfg.Internal {
			cur.registered = true
			c.cfg.Budget.partials.add(r)
		}
	}
}

// applySettledFlagLocked settles the current delivery if t has the settled flag, which a sender may set on any frame of a
// delivery (2.7.5).
func (r *Receiver) applySettledFlagLocked(t *amqp.Transfer) {
	cur := &r.cur
	if t.Settled.Or(false) && !cur.settled {
		cur.settled = true
		if cur.in != nil {
			r.notifyStreamSettledLocked()
			r.untrackLocked(cur.in)
			cur.in = nil
		}
	}
}

// completeLocked finishes the current delivery after its last frame, and queues the Handler event.
func (r *Receiver) completeLocked(t *amqp.Transfer) {
	cur := &r.cur
	if cur.refused {
		r.refuseLocked()
	}
	if cur.discard {
		r.abortLocked()
		return
	}
	switch mode := r.remote.SndSettleMode; {
	case mode == amqp.SenderSettled && !cur.settled, mode == amqp.SenderUnsettled && cur.settled && !cur.disposed:
		// 2.7.5: the settled flag must agree with the negotiated mode.
		r.failLocked(amqp.Errorf(amqp.ErrCondNotAllowed, "settled flag of the delivery contradicts the link's snd-settle-mode"))
		r.abortLocked()
		return
	}
	c := r.session.conn
	c.stats.DeliveriesIn++
	r.deliveries++
	if cur.stream != nil {
		r.completeStreamLocked()
		r.resetPartialLocked()
		return
	}
	tag := t.DeliveryTag // aliases the read buffer, which is stable until the Handler returns
	if tag == nil {
		tag = bytes.Clone(cur.tag[:cur.tagLen])
	}
	e := event{kind: evDelivered, link: &r.link, message: cur.message, format: cur.format, final: cur.settled, state: cur.state, tag: tag}
	if cur.in != nil {
		e.in, e.gen, e.second = cur.in, cur.in.gen, cur.in.second
	}
	c.events = append(c.events, e)
	cur.message = nil
	cur.in = nil
	r.resetPartialLocked()
}

// refuseLocked counts a delivery that was refused for lack of memory. If the delivery is unsettled, refuseLocked also rejects or
// releases the delivery, or closes the connection if SetCloseWhenOutOfMemory has asked for that.
func (r *Receiver) refuseLocked() {
	cur, s := &r.cur, r.session
	s.conn.stats.Refused++
	d := cur.in
	if d == nil {
		return
	}
	cur.in = nil
	if _, inTransaction := cur.state.(amqp.TransactionalState); r.closeWhenOutOfMemory.Load() && !inTransaction {
		s.conn.closing.byApplication = true
		s.conn.closeLocked(amqp.Errorf(amqp.ErrCondConnectionForced,
			"the node is out of memory; connect again, and resend the unsettled messages"))
		return
	}
	var outcome amqp.DeliveryState = amqp.Rejected{Error: errNoMemory}
	if s.conn.isClient {
		// We dialed this connection, so the peer is a router or a broker that has already accepted the message from a publisher.
		// Release the message, because the peer would discard it after a rejection.
		outcome = amqp.Released{}
	}
	s.inDispositions.add(d.id, !d.second, outcome)
	s.markDirtyLocked()
	if d.second {
		d.hasOutcome = true
		d.refused = true
	} else {
		r.untrackLocked(d)
	}
}

// errNoMemory is the error with which a delivery is rejected while the Budget is exhausted. Package router uses the same Info
// keys in its own rejections.
var errNoMemory = &amqp.Error{Condition: amqp.ErrCondResourceLimitExceeded, Description: "out of memory for messages; try again later",
	Info: map[amqp.Symbol]any{"reason": "memory", "retry-after-ms": uint32(1000)}}

// abortLocked discards the current delivery. Unless the delivery is a Stream, the Handler never sees it and so grants no new
// credit for it. abortLocked therefore restores the credit itself. Otherwise a sender that aborts enough deliveries could never
// send again (2.6.7).
func (r *Receiver) abortLocked() {
	if !r.needDetach && !r.detachSent && r.cur.stream == nil {
		r.grantLocked(1)
	}
	r.dropPartialLocked()
	r.resetPartialLocked()
}

// resetPartialLocked advances the delivery-count and clears r.cur for the next delivery.
func (r *Receiver) resetPartialLocked() {
	cur := &r.cur
	if !cur.counted {
		r.count++
		if serialLess(r.limit, r.count) {
			// Credit was reduced while this delivery was in flight, so the count has passed the limit. Set the credit to 0.
			r.limit, r.announced = r.count, r.count
		}
		r.noteNoCreditLocked(r.count == r.limit)
	}
	r.unregisterPartialLocked()
	*cur = partial{}
	r.creditUsedLocked()
	if !r.needDetach && !r.detachSent {
		r.announceCreditLocked(false)
		r.checkDrainedLocked()
	}
}

// dropPartialLocked releases the current delivery's payload and record. The delivery's remaining frames will be discarded.
func (r *Receiver) dropPartialLocked() {
	r.dropPayloadLocked()
	r.cur.refused = false
	if r.cur.in != nil {
		r.untrackLocked(r.cur.in)
		r.cur.in = nil
	}
}

func (r *Receiver) dropPayloadLocked() {
	cur := &r.cur
	cur.discard = true
	if cur.message != nil {
		cur.message.Release()
		cur.message = nil
	}
	if cur.ahead != nil {
		cur.ahead.abort()
		cur.ahead = nil
	}
	r.abortStreamLocked()
	r.unregisterPartialLocked()
}

func (r *Receiver) unregisterPartialLocked() {
	if r.cur.registered {
		r.cur.registered = false
		r.session.conn.cfg.Budget.partials.remove(r)
	}
}

// evictPartial detaches the link to free the memory of the link's incomplete message. The reader of any connection may call
// evictPartial, with no lock held.
func (r *Receiver) evictPartial() {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	if r.cur.open && (r.cur.message != nil || r.cur.ahead != nil || r.cur.stream != nil) {
		r.failLocked(amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
			"out of memory for the rest of the message; send fewer large messages at a time, or raise the node's memory"))
		c.interruptReaderLocked()
	}
}
