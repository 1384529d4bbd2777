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

// crowdedStreamThreshold replaces a higher threshold while the Budget is crowded. A connection that interleaves many
// large messages must buffer this much of each.
const crowdedStreamThreshold = 1 << 20

// bufferingHeadroom is the room, in percent of the Budget, below which a user who holds little streams early too. The
// buffer of an unfinished message doubles, so a few large ones could take all that is kept for the other users.
const bufferingHeadroom = 25

// startsStreamLocked reports whether a message becomes a Stream with the frame that takes its size from before to after.
// more is false for the last frame.
func (r *Receiver) startsStreamLocked(before, after uint64, more bool) bool {
	cfg := &r.session.conn.cfg
	switch {
	case r.streamThreshold == 0:
		return false
	case !more:
		// A message that was read ahead is a Stream too, so that the Handler never gets a large message in one piece.
		return before > r.streamThreshold
	case !cfg.Budget.Crowded() && cfg.Budget.HasRoom(bufferingHeadroom):
		return after > max(r.streamThreshold, uint64(cfg.StreamReadAhead))
	}
	// Another router's messages have had their heads checked against its own threshold, so they must not be cut shorter.
	isClient := !cfg.Internal && !cfg.Trunk
	hasHead := r.streamHead > 0 && before >= r.streamHead
	return after > r.streamThreshold || hasHead || (isClient && after > crowdedStreamThreshold)
}

// CheckStreams makes the link check that each later Stream is a well-formed message, before a Tap can read its bytes.
// [Stream.Malformed] reports a defect in the first part. A later one aborts the Stream and detaches the link.
func (r *Receiver) CheckStreams() {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	r.checkStreams = true
}

// beginStreamLocked turns the current delivery into a Stream, queues its Delivered event, and appends payload.
func (r *Receiver) beginStreamLocked(payload []byte, last bool) {
	c, cur := r.session.conn, &r.cur
	if cur.message == nil {
		cur.message = CopyMessage(payload, c.cfg.Budget)
		payload = nil
	}
	e := event{kind: evDelivered, link: &r.link, message: r.firstPartLocked(), format: cur.format, final: cur.settled, state: cur.state}
	e.tag = bytes.Clone(cur.tag[:cur.tagLen])
	if cur.in != nil {
		e.in, e.gen, e.second = cur.in, cur.in.gen, cur.in.second
	}
	cur.stream = newStream(r, cur.message)
	if r.checkStreams {
		cur.stream.checker, cur.stream.malformed = amqp.NewStreamChecker(cur.message.Bytes())
	}
	cur.message = nil
	e.extra = &eventExtra{stream: cur.stream}
	c.events = append(c.events, e)
	r.appendStreamLocked(payload, last)
}

// firstPartLocked returns a reference to the part of the current message that announces its Stream. Reading ahead does not
// enlarge that part, which bounds the sections before the body.
func (r *Receiver) firstPartLocked() *Message {
	m := r.cur.message
	ahead := r.readAheadLocked(m)
	if ahead == 0 {
		return m.Retain()
	}
	return CopyMessage(m.data[:int64(len(m.data))-ahead], r.session.conn.cfg.Budget)
}

// readAheadLocked returns how many bytes of m were buffered because of Config.StreamReadAhead.
func (r *Receiver) readAheadLocked(m *Message) int64 {
	if r.session.conn.cfg.StreamReadAhead == 0 {
		return 0
	}
	return max(int64(len(m.data))-int64(r.streamThreshold), 0)
}

// appendStreamLocked appends a frame's payload to the current Stream, and queues an event that wakes its Taps.
func (r *Receiver) appendStreamLocked(payload []byte, last bool) {
	if checker := r.cur.stream.checker; checker != nil {
		if err := checker.Check(payload, last); err != nil {
			r.failLocked(amqp.Errorf(amqp.ErrCondDecodeError, "malformed message: %v", err))
			r.dropPartialLocked()
			return
		}
	}
	if len(payload) == 0 {
		return
	}
	c, st := r.session.conn, r.cur.stream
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
	r.cur.stream, r.cur.in = nil, nil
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
