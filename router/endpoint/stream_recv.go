package endpoint

import "bytes"

// SetStreamThreshold sets the size from which messages that are not all in are shown as a [Stream], in place of Config.StreamAbove; 0: never. It
// is for messages that begin after it.
func (r *Receiver) SetStreamThreshold(size uint64) {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	r.above = size
}

// beginStreamLocked shows the handler what has come in of a message, and goes on with the payload of a frame.
func (r *Receiver) beginStreamLocked(payload []byte) {
	c, cur := r.session.conn, &r.cur
	if cur.message == nil {
		cur.message = copyMessage(payload, c.cfg.Budget)
		payload = nil
	}
	e := event{kind: evDelivered, link: &r.link, message: cur.message.Retain(), format: cur.format, flag: cur.settled, batch: cur.batch, state: cur.state}
	e.tag = bytes.Clone(cur.tag[:cur.tagLen])
	if cur.in != nil {
		e.in, e.gen, e.second = cur.in, cur.in.gen, cur.in.second
	}
	cur.stream = newStream(r, cur.message)
	cur.message = nil
	e.rare = &rareEvent{stream: cur.stream}
	c.events = append(c.events, e)
	r.growLocked(payload)
}

// growLocked takes in the payload of a later frame.
func (r *Receiver) growLocked(payload []byte) {
	if len(payload) == 0 {
		return
	}
	c, st := r.session.conn, r.cur.stream
	st.append(payload, c.rd.chunk, c.cfg.Budget)
	if !st.told {
		st.told = true
		c.events = append(c.events, event{kind: evStreamed, link: &r.link, rare: &rareEvent{stream: st}})
	}
}

// completeStreamLocked is the end of a Stream of which all is in.
func (r *Receiver) completeStreamLocked() {
	c, st := r.session.conn, r.cur.stream
	st.complete()
	c.events = append(c.events, event{kind: evStreamed, link: &r.link, flag: true, rare: &rareEvent{stream: st}})
	r.cur.stream, r.cur.in = nil, nil
}

// abortStreamLocked is the end of a Stream of which the rest won't come. Called on any goroutine.
func (r *Receiver) abortStreamLocked() {
	st := r.cur.stream
	if st == nil {
		return
	}
	c := r.session.conn
	relieved := st.abort()
	r.cur.stream = nil
	c.events = append(c.events, event{kind: evStreamed, link: &r.link, flag: true, lost: true, rare: &rareEvent{stream: st}})
	c.pokeLocked()
	if relieved {
		r.session.reopenLocked()
	}
}

// tellSettledLocked tells that the sender settles a message that the handler knows already, before it is all in.
func (r *Receiver) tellSettledLocked() {
	if d := r.cur.in; d != nil && r.cur.stream != nil {
		c := r.session.conn
		c.events = append(c.events, event{kind: evSenderState, link: &r.link, in: d, gen: d.gen, flag: true})
	}
}

// handleStream tells those who read a Stream that there is more of it, or its end. Called by the reader without the lock.
func (c *Conn) handleStream(e *event) {
	st := e.rare.stream
	if e.flag {
		c.h.StreamEnded(e.link.rcv, st, !e.lost)
	} else {
		c.mu.Lock()
		st.told = false
		c.mu.Unlock()
	}
	c.rd.woken = st.wake(c.rd.woken, &c.batch)
}
