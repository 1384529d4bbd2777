package forward

import "slices"

// A copy of a streamed message paces its publisher: while the copy lags, the publisher's session window stays closed.
// That is the only bound on an unfinished message. A complete one has a known size, so an idle subscriber *holds* its
// copy instead, as it does that of a small message (G9):
//
//   - The whole message is charged to the subscriber's user.
//   - A copy that waits counts against the window with its full size, and is dropped if it does not fit.
//   - A copy that the link has taken stays there until it times out. Further streams wait in the buffer meanwhile.
//
// Active subscribers still pace the publisher. Without that they would lose messages in a burst, because streamed
// messages do not keep their publishers' credit.

// mayHoldStream reports whether d is a complete streamed message whose publisher needs no outcome from this subscriber.
// The caller must hold a reference.
func (q *SendQueue) mayHoldStream(d *Delivery) bool {
	return d.stream != nil && q.acceptsOnEnqueue(d) && d.stream.in.Complete()
}

// holdStreamLocked makes the subscriber hold a copy that is in its buffer.
func (q *SendQueue) holdStreamLocked(d *Delivery) {
	if q.heldStreams == nil {
		q.heldStreams = map[*Delivery]func(){}
	}
	q.heldStreams[d] = q.memory().HoldStream(d.stream.in)
	d.mu.Lock()
	defer d.mu.Unlock()
	d.stream.heldCopies++
	d.resumePublisherLocked()
}

// unholdStreamLocked undoes holdStreamLocked, if that was called for d. The caller must then release the copy's
// reference.
func (q *SendQueue) unholdStreamLocked(d *Delivery) {
	unhold := q.heldStreams[d]
	if unhold == nil {
		return
	}
	delete(q.heldStreams, d)
	unhold()
	d.mu.Lock()
	defer d.mu.Unlock()
	d.stream.heldCopies--
}

// resumePublisherLocked ends the backpressure of the pinned bytes once only held copies need them. Any other reference,
// such as that of a message that waits for admission or for an active subscriber, has no other bound.
func (d *Delivery) resumePublisherLocked() {
	if d.stream.heldCopies == d.refs.count {
		d.stream.bufferUpTo(d.stream.in.Size())
	}
}

// holdWaitingStreamLocked makes the subscriber hold a buffered copy that has paced its publisher so far. It returns the
// cause if the copy must be dropped instead.
func (q *SendQueue) holdWaitingStreamLocked(w *waitingCopy, active bool) (cause string) {
	q.count(w, -1)
	w.timed = false
	w.size = w.d.stream.in.Size()
	cause = q.refusalLocked(w.size, active)
	q.count(w, 1)
	if cause != "" {
		return cause
	}
	q.holdStreamLocked(w.d)
	if q.memory().Exhausted() {
		return dropMemory
	}
	return ""
}

// holdSentStreamsLocked makes a subscriber that has stopped reading hold the copies that its link has taken. It must be
// called once per tick.
func (q *SendQueue) holdSentStreamsLocked() {
	if lag := q.pruneStreamsLocked(); !lag || q.closed {
		return
	}
	if frames := q.Link.FramesWritten(); frames != q.streams.framesAtTick {
		// Reading one large message can take longer than a subscriber stays active.
		q.streams.framesAtTick = frames
		q.touchLocked()
	}
	if q.activeLocked() {
		return
	}
	for i := range q.streams.all {
		c := &q.streams.all[i]
		if c.unhold == nil && q.acceptsOnEnqueue(c.d) && c.in.Complete() {
			c.unhold = q.memory().HoldStream(c.in)
			c.tap.SetMaxLag(c.in.Size())
		}
	}
}

// unholdSentStreamsLocked undoes holdSentStreamsLocked because the link is gone.
func (q *SendQueue) unholdSentStreamsLocked() {
	for i := range q.streams.all {
		if c := &q.streams.all[i]; c.unhold != nil {
			c.unhold()
			c.unhold = nil
		}
	}
}

// sendsHeldStreamLocked reports whether the link has yet to write a copy that the subscriber holds.
func (q *SendQueue) sendsHeldStreamLocked() bool {
	return slices.ContainsFunc(q.streams.all, func(c streamCopy) bool { return c.unhold != nil && !c.tap.Done() })
}
