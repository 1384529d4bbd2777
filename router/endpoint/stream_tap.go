package endpoint

// Tap is one reader's place in a [Stream]: what lies before it is released when all others are past it, too. It is given to Sender.Send in
// Outgoing.Tap, and belongs to the engine from then on; one that is not sent must be closed, and may be read by its owner.
//
// The bytes between it and the end of what has come in are bounded: when they are more than ahead while it waits to be sent, or than
// Config.StreamHold afterwards, the message's sender gets no session window (2.5.6) until there are fewer. So the slowest reader sets the
// pace, and whoever makes a Tap must close it, or have it cancelled, some time.
type Tap struct {
	stream *Stream
	conn   *Conn        // that it goes out on; set once, with both locks
	out    *outDelivery // likewise, and unset when it is written; nil before Send
	more   func()       // see OnMore

	// Guarded by stream.mu.
	from   int64
	pos    int64 // next to be read
	part   int   // the number of the part that it is in
	ahead  int64
	place  int // in stream.taps
	over   bool
	far    bool
	hungry bool // has read all that there is, and wants to know of more
	closed bool
}

// Lag is the number of bytes that have come in and not gone out here.
func (t *Tap) Lag() int64 {
	st := t.stream
	st.mu.Lock()
	defer st.mu.Unlock()
	if t.closed || st.state == streamAborted {
		return 0
	}
	return st.size - t.pos
}

// Done tells that it is written to its end, closed or cancelled, or that its message is aborted.
func (t *Tap) Done() bool {
	st := t.stream
	st.mu.Lock()
	defer st.mu.Unlock()
	return t.closed || st.state == streamAborted
}

// Close ends a Tap that was not sent. Later calls, and those after Send, do nothing.
func (t *Tap) Close() {
	t.stream.mu.Lock()
	sent := t.conn != nil
	t.stream.mu.Unlock()
	if !sent && t.close() {
		t.stream.source.reopen()
	}
}

// bind gives it to a delivery. It is not ok if its message is aborted, or it was closed. It may be further behind from here on than it was
// allowed to be before: relieved tells whether the session may go on that was held back for that.
func (t *Tap) bind(d *outDelivery) (ok, relieved bool) {
	st := t.stream
	st.mu.Lock()
	defer st.mu.Unlock()
	if st.state == streamAborted || t.closed || t.conn != nil {
		return false, false
	}
	t.conn, t.out = d.conn, d
	if st.receiver != nil {
		t.ahead = st.hold
	}
	return true, t.weighLocked()
}

// size is that of the part of the message that is to go out, as far as it is known.
func (t *Tap) size() int64 {
	t.stream.mu.Lock()
	defer t.stream.mu.Unlock()
	return t.stream.size - t.from
}

// ready tells whether there is something to write now; if not it wants to be woken.
func (t *Tap) ready() bool {
	st := t.stream
	st.mu.Lock()
	defer st.mu.Unlock()
	t.hungry = t.pos == st.size && st.state == streamComing
	return !t.hungry
}

// look says how many bytes there are to write now, of which a frame wants no more than most, and whether there will be more.
func (t *Tap) look(most int) (n int, end bool) {
	st := t.stream
	st.mu.Lock()
	defer st.mu.Unlock()
	n = int(min(st.size-t.pos, int64(most)))
	return n, st.state == streamWhole && t.pos+int64(n) == st.size
}

// aborted tells whether the rest will never come.
func (t *Tap) aborted() bool {
	t.stream.mu.Lock()
	defer t.stream.mu.Unlock()
	return t.stream.state == streamAborted
}

// take reads on: up to n bytes, of which there must be some, and what they lie in, retained.
func (t *Tap) take(n int) (b []byte, m *Message, relieved bool) {
	st := t.stream
	st.mu.Lock()
	defer st.mu.Unlock()
	t.moveLocked()
	p := st.at(t.part - st.first)
	b = p.b[t.pos-p.at:]
	b = b[:min(n, len(b))]
	m = p.m.Retain()
	t.pos += int64(len(b))
	if st.receiver == nil {
		t.ahead = st.hold // what waits behind others on its link is not fed yet
	}
	t.moveLocked()
	st.dropReadLocked()
	return b, m, t.weighLocked()
}

// moveLocked goes to the next part when this one is read, if there is one.
func (t *Tap) moveLocked() {
	st := t.stream
	for i := t.part - st.first; i+1 < st.parts.len() && st.at(i+1).at <= t.pos; i++ {
		st.at(i).taps--
		st.at(i+1).taps++
		t.part++
	}
}

// weighLocked looks whether the message is too far ahead. It returns true if the session was held back for it and may go on now.
func (t *Tap) weighLocked() (relieved bool) {
	st := t.stream
	lag := st.size - t.pos
	if t.closed || st.state == streamAborted {
		lag = 0
	}
	if over := lag > t.ahead; over != t.over {
		t.over = over
		relieved = count(&st.overs, over, &st.held.over)
	}
	if far := lag > t.ahead+st.far; far != t.far {
		t.far = far
		count(&st.fars, far, &st.held.far)
	}
	return relieved
}

// close lets go of what it has not read. It returns whether the session may go on that was held back.
func (t *Tap) close() (relieved bool) {
	st := t.stream
	st.mu.Lock()
	defer st.mu.Unlock()
	if t.closed {
		return false
	}
	t.closed, t.out = true, nil
	st.at(t.part-st.first).taps--
	last := len(st.taps) - 1
	st.taps[t.place] = st.taps[last]
	st.taps[t.place].place = t.place
	st.taps[last] = nil
	st.taps = st.taps[:last]
	st.dropReadLocked()
	return t.weighLocked() || st.receiver == nil // a Feed is told of its end
}

// wake makes its sender go on. Called without any lock.
func (t *Tap) wake(b *Batch) {
	c := t.conn
	if c == nil {
		t.more()
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	d := t.out
	if d == nil {
		return
	}
	s := d.sender
	if t.aborted() {
		s.loseLocked(d, nil)
		return
	}
	s.kickLocked()
	if s.ready {
		c.owedLocked(b)
	}
}
