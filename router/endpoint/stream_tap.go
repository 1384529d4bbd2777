package endpoint

import "io"

// A Tap is one reader's position in a [Stream], which is a large message that is forwarded while its bytes still arrive. The
// Stream releases bytes once all its Taps have read them. Either pass the Tap to [Sender.Send] as Outgoing.Tap, which transfers
// ownership to the sending connection, or call Read and then Close.
//
// A Tap's lag is the bytes that have arrived and that the Tap has not read. The lag has a limit: the value passed to [Stream.Tap]
// or, after Send, Config.MaxStreamLag. While the lag exceeds the limit, the Stream's source is under backpressure: an incoming
// session grants no more window (2.5.6), and a [Feed] stops reading. The slowest Tap therefore sets the pace, and the application
// must eventually close or cancel a Tap that stalls.
type Tap struct {
	stream     *Stream
	conn       *Conn        // the sending connection; set once, under both conn.mu and stream.mu
	out        *outDelivery // the delivery that sends the Tap; set with conn, and cleared when the Tap closes
	onReadable func()       // called when Read has more to return (OnReadable)

	// Guarded by stream.mu.
	from    int64
	pos     int64 // offset of the next byte to read
	segment int   // sequence number of the segment that contains pos
	maxLag  int64
	index   int  // position in stream.taps
	lagging bool // the lag exceeds maxLag
	overrun bool // the lag exceeds maxLag by more than Stream.overrunMargin
	waiting bool // the Tap has read all available bytes and must be woken
	closed  bool
}

// Lag returns the number of bytes that have been received but not yet read through t. The lag is 0 once Done is true.
func (t *Tap) Lag() int64 {
	st := t.stream
	st.mu.Lock()
	defer st.mu.Unlock()
	if t.closed || st.state == streamAborted {
		return 0
	}
	return st.size - t.pos
}

// Done reports whether t has ended: its delivery was completely written or canceled, t was closed, or the message was aborted.
func (t *Tap) Done() bool {
	st := t.stream
	st.mu.Lock()
	defer st.mu.Unlock()
	return t.closed || st.state == streamAborted
}

// Close releases a Tap that was not sent. It does nothing after a successful Send or an earlier Close.
func (t *Tap) Close() {
	t.stream.mu.Lock()
	sent := t.conn != nil
	t.stream.mu.Unlock()
	if !sent && t.close() {
		t.stream.source.resume()
	}
}

// bind assigns t to a delivery. ok is false if t is closed or already bound, or the message was aborted. Binding may raise t's
// lag limit; unblocked reports that the source can resume as a result.
func (t *Tap) bind(d *outDelivery) (ok, unblocked bool) {
	st := t.stream
	st.mu.Lock()
	defer st.mu.Unlock()
	if st.state == streamAborted || t.closed || t.conn != nil {
		return false, false
	}
	t.conn = d.conn
	t.out = d
	if st.receiver != nil {
		t.maxLag = st.maxLag
	}
	return true, t.updateLagLocked()
}

// size returns the number of bytes received so far from t's starting offset.
func (t *Tap) size() int64 {
	t.stream.mu.Lock()
	defer t.stream.mu.Unlock()
	return t.stream.size - t.from
}

// ready reports whether there are bytes to read or the message has ended. If neither is the case, t is marked to be woken.
func (t *Tap) ready() bool {
	st := t.stream
	st.mu.Lock()
	defer st.mu.Unlock()
	t.waiting = t.pos == st.size && st.state == streamReceiving
	return !t.waiting
}

// peek returns the number of readable bytes, up to limit, and whether they end the message.
func (t *Tap) peek(limit int) (n int, end bool) {
	st := t.stream
	st.mu.Lock()
	defer st.mu.Unlock()
	n = int(min(st.size-t.pos, int64(limit)))
	return n, st.state == streamComplete && t.pos+int64(n) == st.size
}

func (t *Tap) aborted() bool {
	t.stream.mu.Lock()
	defer t.stream.mu.Unlock()
	return t.stream.state == streamAborted
}

// take consumes up to n bytes, of which at least one must be readable. It returns the bytes and a new reference to the Message
// that holds them, and reports whether the source can resume.
func (t *Tap) take(n int) (b []byte, m *Message, unblocked bool) {
	st := t.stream
	st.mu.Lock()
	defer st.mu.Unlock()
	t.advanceLocked()
	p := st.segmentAt(t.segment - st.first)
	b = p.b[t.pos-p.offset:]
	b = b[:min(n, len(b))]
	m = p.m.Retain()
	t.pos += int64(len(b))
	if st.receiver == nil {
		// The bytes come from a Feed, which reads them from a source such as the store. A Feed's Tap starts with a negative
		// maxLag, so that the Feed reads nothing while earlier deliveries are being written. Now it is this delivery's turn, so
		// let the Feed read ahead.
		t.maxLag = st.maxLag
	}
	t.advanceLocked()
	st.releaseConsumedLocked()
	return b, m, t.updateLagLocked()
}

func (t *Tap) advanceLocked() {
	st := t.stream
	for i := t.segment - st.first; i+1 < st.segments.Len() && st.segmentAt(i+1).offset <= t.pos; i++ {
		st.segmentAt(i).taps--
		st.segmentAt(i+1).taps++
		t.segment++
	}
}

// updateLagLocked updates the backpressure counters from t's lag. It reports whether this lifted the source's
// backpressure.
func (t *Tap) updateLagLocked() (unblocked bool) {
	st := t.stream
	lag := st.size - t.pos
	if t.closed || st.state == streamAborted {
		lag = 0
	}
	if lagging := lag > t.maxLag; lagging != t.lagging {
		t.lagging = lagging
		unblocked = adjustLagCount(&st.laggingTaps, lagging, &st.pressure.lagging)
	}
	if overrun := lag > t.maxLag+st.overrunMargin+st.loan; overrun != t.overrun {
		t.overrun = overrun
		adjustLagCount(&st.overrunTaps, overrun, &st.pressure.overrun)
	}
	return unblocked
}

// close removes t from the Stream, and reports whether the caller must resume the source.
func (t *Tap) close() (unblocked bool) {
	st := t.stream
	st.mu.Lock()
	defer st.mu.Unlock()
	if t.closed {
		return false
	}
	t.closed = true
	t.out = nil
	st.segmentAt(t.segment-st.first).taps--
	last := len(st.taps) - 1
	st.taps[t.index] = st.taps[last]
	st.taps[t.index].index = t.index
	st.taps[last] = nil
	st.taps = st.taps[:last]
	st.releaseConsumedLocked()
	// Always resume a Feed (which has no receiver), so that Feed.Fill notices that the Tap is closed.
	return t.updateLagLocked() || st.receiver == nil
}

func (t *Tap) wake(b *Batch) {
	c := t.conn
	if c == nil {
		t.onReadable()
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
		s.abortTapDeliveryLocked(d, nil)
		return
	}
	s.scheduleLocked()
	if s.ready {
		c.signalWriterLocked(b)
	}
}

// Read reads from a Tap that was not passed to [Sender.Send]. Read never blocks: if no data is available, it returns 0, nil, and
// the OnReadable function is called once there is more. The error is io.EOF at the end of the message, and [ErrAborted] if the
// message was aborted. Read and Close must not be called concurrently, or from a callback that runs under a connection's lock.
func (t *Tap) Read(b []byte) (n int, err error) {
	unblocked, more := false, true
	for n < len(b) && more && err == nil {
		k, end := t.peek(len(b) - n)
		switch {
		case t.aborted():
			err = ErrAborted
		case k > 0:
			p, m, last := t.take(k)
			n += copy(b[n:], p)
			m.Release()
			unblocked = unblocked || last
		case end:
			err = io.EOF
		default:
			more = t.ready()
		}
	}
	if unblocked {
		t.stream.source.resume()
	}
	return n, err
}

// OnReadable sets the function to call when data arrives or the message ends after Read found nothing. f may run on any
// goroutine, with no lock held. Call OnReadable before the first Read.
func (t *Tap) OnReadable(f func()) {
	t.stream.mu.Lock()
	defer t.stream.mu.Unlock()
	t.onReadable = f
}
