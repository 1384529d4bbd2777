package endpoint

import (
	"bytes"

	"github.com/posthouse/posthouse/router/amqp"
)

// SetStreamThreshold overrides Config.StreamThreshold for later messages on this link. size is in bytes; zero disables streaming.
//
// A message that exceeds the threshold becomes a [Stream], which can be forwarded while it is still arriving. The bytes received
// up to that point are the Stream's first part. A Stream has two phases. It is "read ahead" while the link buffers further frames
// without telling the Handler. It is "announced" once the link has passed it to Handler.Delivered.
func (r *Receiver) SetStreamThreshold(size uint64) {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	r.streamThreshold = size
}

// SetStreamHead declares that the Handler needs only the first size bytes of a message, the head, in one piece. While memory is
// short, an unfinished message then becomes a Stream as soon as the head has arrived, even below the stream threshold.
func (r *Receiver) SetStreamHead(size uint64) {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	r.streamHead = size
}

// pressureStreamThreshold caps the stream threshold of a client's link while memory is short. The cap saves memory when a
// connection interleaves many large messages, because each message is buffered up to the threshold.
const pressureStreamThreshold = 1 << 20

// bufferingHeadroom is the free memory, in percent of the Budget, below which memory counts as short for every user (see
// isShortOfMemoryLocked).
//
// Budget.UnderPressure alone is not enough. It throttles heavy users, but exempts light users (who each hold less than a
// sixteenth of the limit) until memory is nearly exhausted. Several light users with large unfinished messages could together use
// up the remaining memory, and so block everyone else.
const bufferingHeadroom = 25

// isShortOfMemoryLocked reports whether unfinished messages should be passed to the Handler as early as possible.
func (r *Receiver) isShortOfMemoryLocked() bool {
	budget := r.session.conn.cfg.Budget
	return budget.UnderPressure() || !budget.HasRoom(bufferingHeadroom)
}

// startsStreamLocked reports whether an unfinished message becomes a Stream with the current frame. before and after are the
// message's size without and with that frame.
func (r *Receiver) startsStreamLocked(before, after uint64) bool {
	switch {
	case r.streamThreshold == 0:
		return false
	case after > r.streamThreshold:
		return true
	}
	// Below the threshold, a Stream starts only while memory is short. The Handler parses the message's head (see SetStreamHead)
	// from the Stream's first part, and rejects the message if the head is cut short. A client's message may be cut at
	// pressureStreamThreshold anyway. But another router may have accepted a longer head, up to its own threshold, so a message
	// from a router must wait until the whole head has arrived.
	cfg := &r.session.conn.cfg
	isClient := !cfg.isBetweenNodes()
	hasHead := r.streamHead > 0 && before >= r.streamHead
	mayStartEarly := hasHead || (isClient && after > pressureStreamThreshold)
	return mayStartEarly && r.isShortOfMemoryLocked()
}

// CheckStreams makes the link check that each later Stream is a well-formed message, before the bytes can be forwarded.
// [Stream.Malformed] reports a defect in the first part. A defect in a later frame aborts the Stream and detaches the link.
func (r *Receiver) CheckStreams() {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	r.checkStreams = true
}

// JoinStreams makes the link deliver a message in one piece, and not as a Stream, if the message ends within
// Config.StreamReadAhead.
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

// readAheadLocked appends a frame's payload to a Stream that the Handler has not seen yet. The Stream is announced when the
// message is complete, the read-ahead limit is exceeded, or memory is short (see Config.StreamReadAhead).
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
		// Copy the payload, because a slice would pin the whole read buffer until the rest of the message has arrived.
		st.append(payload, nil, c.cfg.Budget)
	}
}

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

// checkStreamLocked reports whether payload is a well-formed continuation of st. If not, checkStreamLocked ends the link.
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

// appendStreamLocked appends a frame's payload to the current Stream, and queues an event that wakes the Stream's readers (Taps).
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

func (r *Receiver) completeStreamLocked() {
	c, st := r.session.conn, r.cur.stream
	st.complete()
	c.events = append(c.events, event{kind: evStream, link: &r.link, final: true, extra: &eventExtra{stream: st}})
	r.cur.stream = nil
	r.cur.in = nil
}

// abortStreamLocked aborts the current Stream, if any. The caller need not be the connection's reader.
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

// notifyStreamSettledLocked is called when the sender settles the current delivery. If the delivery is an announced Stream, the
// Handler has already seen it as unsettled, so a call of Handler.SenderState is queued.
func (r *Receiver) notifyStreamSettledLocked() {
	if d := r.cur.in; d != nil && r.cur.stream != nil {
		c := r.session.conn
		c.events = append(c.events, event{kind: evSenderState, link: &r.link, in: d, gen: d.gen, final: true})
	}
}

// handleStream handles the event for a Stream's growth or end, and wakes the Stream's Taps. The reader calls handleStream without
// holding Conn.mu.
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
