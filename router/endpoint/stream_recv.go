package endpoint

import (
	"bytes"

	"github.com/posthouse/posthouse/router/amqp"
)

// SetStreamThreshold overrides Config.StreamThreshold for later messages on this link. size is in bytes; zero disables
// streaming.
func (r *Receiver) SetStreamThreshold(size uint64) {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	r.streamThreshold = size
}

// SetStreamHead says that the Handler needs only the first size bytes of a message in one piece. While memory is short, an
// unfinished message then becomes a Stream as soon as those have arrived.
func (r *Receiver) SetStreamHead(size uint64) {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	r.streamHead = size
}

// pressureStreamThreshold replaces a higher threshold while the Budget is crowded. A connection that interleaves many
// large messages must buffer this much of each.
const pressureStreamThreshold = 1 << 20

// bufferingHeadroom is the room, in percent of the Budget, below which a user who holds little streams early too. A few
// large unfinished messages could otherwise take all that is kept for the other users.
const bufferingHeadroom = 25

// isShortOfMemoryLocked reports whether unfinished messages should be passed on as early as possible.
func (r *Receiver) isShortOfMemoryLocked() bool {
	budget := r.session.conn.cfg.Budget
	return budget.UnderPressure() || !budget.HasRoom(bufferingHeadroom)
}

// startsStreamLocked reports whether an unfinished message becomes a Stream with the frame that takes its size from before
// to after.
func (r *Receiver) startsStreamLocked(before, after uint64) bool {
	switch {
	case r.streamThreshold == 0:
		return false
	case after > r.streamThreshold:
		return true
	}
	// Another router's messages have had their heads checked against its own threshold, so they must not be cut shorter.
	cfg := &r.session.conn.cfg
	isClient := !cfg.Internal && !cfg.Trunk
	hasHead := r.streamHead > 0 && before >= r.streamHead
	mayStartEarly := hasHead || (isClient && after > pressureStreamThreshold)
	return mayStartEarly && r.isShortOfMemoryLocked()
}

// CheckStreams makes the link check that each later Stream is a well-formed message, before a Tap can read its bytes.
// [Stream.Malformed] reports a defect in the first part. A later one aborts the Stream and detaches the link.
func (r *Receiver) CheckStreams() {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	r.checkStreams = true
}

// JoinStreams makes the link deliver a message in one piece, and not as a Stream, if it ends within Config.StreamReadAhead.
func (r *Receiver) JoinStreams() {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	r.joinStreams = true
}

// beginStreamLocked turns the current delivery into a Stream that is read ahead, and appends payload.
func (r *Receiver) beginStreamLocked(payload []byte) {
	cur := &r.cur
	if cur.message == nil {
		cur.message = CopyMessage(payload, r.session.conn.cfg.Budget)
		payload = nil
	}
	cur.ahead = newStream(r, cur.message)
	if r.checkStreams {
		cur.ahead.checker, cur.ahead.malformed = amqp.NewStreamChecker(cur.message.Bytes())
	}
	cur.message = nil
	r.readAheadLocked(payload, false)
}

// readAheadLocked appends a frame's payload to the Stream that the Handler has not seen yet, and announces it when the
// wait is over (see Config.StreamReadAhead).
func (r *Receiver) readAheadLocked(payload []byte, last bool) {
	c, st := r.session.conn, r.cur.ahead
	if last && r.joinStreams {
		r.cur.message = st.join(payload, c.cfg.Budget)
		r.cur.ahead = nil
		return
	}
	limit := c.cfg.StreamReadAhead
	if _, transactional := r.cur.state.(amqp.TransactionalState); transactional {
		limit = max(limit, c.cfg.TransactionReadAhead)
	}
	isTooLarge := st.size+int64(len(payload)) > limit
	if last || isTooLarge || r.isShortOfMemoryLocked() {
		r.announceStreamLocked()
		r.appendStreamLocked(payload, last)
		return
	}
	if r.checkStreamLocked(st, payload, false) {
		// The payload is copied, because a slice would keep its whole read buffer in memory for as long as the message takes.
		st.append(payload, nil, c.cfg.Budget)
	}
}

// announceStreamLocked queues the Delivered event of the Stream that was read ahead.
func (r *Receiver) announceStreamLocked() {
	c, cur := r.session.conn, &r.cur
	cur.stream = cur.ahead
	cur.ahead = nil
	e := event{kind: evDelivered, link: &r.link, message: cur.stream.announce(), format: cur.format, final: cur.settled, state: cur.state}
	e.tag = bytes.Clone(cur.tag[:cur.tagLen])
	if cur.in != nil {
		e.in, e.gen, e.second = cur.in, cur.in.gen, cur.in.second
	}
	e.extra = &eventExtra{stream: cur.stream}
	c.events = append(c.events, e)
}

// checkStreamLocked reports whether payload continues st well. If not, it ends the link.
func (r *Receiver) checkStreamLocked(st *Stream, payload []byte, last bool) bool {
	if st.checker == nil {
		return true
	}
	if err := st.checker.Check(payload, last); err != nil {
		r.failLocked(amqp.Errorf(amqp.ErrCondDecodeError, "malformed message: %v", err))
		r.dropPartialLocked()
		return false
	}
	return true
}

// appendStreamLocked appends a frame's payload to the current Stream, and queues an event that wakes its Taps.
func (r *Receiver) appendStreamLocked(payload []byte, last bool) {
	c, st := r.session.conn, r.cur.stream
	if !r.checkStreamLocked(st, payload, last) || len(payload) == 0 {
		return
	}
	st.append(payload, c.rd.chunk, c.cfg.Budget)
	if !st.eventQueued {
		st.eventQueued = true
		c.events = append(c.events, event{kind: evStream, link: &r.link, extra: &eventExtra{stream: st}})
	}
}

// completeStreamLocked ends the current Stream after its last frame.
func (r *Receiver) completeStreamLocked() {
	c, st := r.session.conn, r.cur.stream
	st.complete()
	c.events = append(c.events, event{kind: evStream, link: &r.link, final: true, extra: &eventExtra{stream: st}})
	r.cur.stream = nil
	r.cur.in = nil
}

// abortStreamLocked aborts the current Stream, if any. Any goroutine may call it.
func (r *Receiver) abortStreamLocked() {
	st := r.cur.stream
	if st == nil {
		return
	}
	c := r.session.conn
	unblocked := st.abort()
	r.cur.stream = nil
	c.events = append(c.events, event{kind: evStream, link: &r.link, final: true, lost: true, extra: &eventExtra{stream: st}})
	c.interruptReaderLocked()
	if unblocked {
		r.session.resumeLocked()
	}
}

// notifyStreamSettledLocked queues a SenderState event if the sender settles an incomplete Stream, which the Handler
// has already seen.
func (r *Receiver) notifyStreamSettledLocked() {
	if d := r.cur.in; d != nil && r.cur.stream != nil {
		c := r.session.conn
		c.events = append(c.events, event{kind: evSenderState, link: &r.link, in: d, gen: d.gen, final: true})
	}
}

// handleStream dispatches a Stream's growth or end, and wakes its Taps. The reader calls it without the lock.
func (c *Conn) handleStream(e *event) {
	st := e.extra.stream
	if e.final {
		c.h.StreamEnded(e.link.rcv, st, !e.lost)
	} else {
		c.mu.Lock()
		st.eventQueued = false
		c.mu.Unlock()
	}
	c.rd.tapScratch = st.wake(c.rd.tapScratch, &c.batch)
}
