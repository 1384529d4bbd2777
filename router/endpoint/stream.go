package endpoint

import (
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/queue"
)

// A Stream is a large message that can be forwarded while it is still being received. Handler.Delivered announces the Stream once
// the message exceeds Config.StreamThreshold, and Handler.StreamEnded reports the end.
//
// Each link that forwards the Stream reads through a [Tap], which is a read position. A Tap's lag is the bytes that have arrived
// and that the Tap has not read. Too much lag causes backpressure, which slows the source of the bytes. A Stream buffers only the
// bytes from the slowest Tap onwards. For example, if 50 MiB have arrived and the slowest Tap has read 49 MiB, about 1 MiB is in
// memory.
//
// The methods of Stream do not block and, except for Data and SetData, are safe for concurrent use.
type Stream struct {
	receiver      *Receiver     // nil if the bytes come from a Feed (a local io.Reader) instead of a link
	source        streamSource  // the receiver's session, or the Feed
	pressure      *backpressure // counts the source's Streams that have a lagging or an overrun Tap
	maxLag        int64         // lag allowed for a Tap after Sender.Send (Config.MaxStreamLag)
	overrunMargin int64         // a Tap that exceeds its allowed lag by more than this is "overrun", which pauses the reader
	data          any
	eventQueued   bool // an event that reports new bytes is queued; guarded by the receiver's Conn.mu

	checker   *amqp.StreamChecker // checks that later frames are well formed, or is nil; guarded by the receiver's Conn.mu
	malformed error               // the result of Malformed; immutable

	// Lock order: Conn.mu, then mu, then a Message's holders.mu. No other lock may be acquired while mu is held.
	mu       sync.Mutex
	segments queue.FIFO[segment]
	first    int   // number of segments released so far; Tap.segment minus first is an index into segments
	size     int64 // bytes received; written with the receiver's Conn.mu held as well
	// loan is the largest extra window, in bytes, that the session has borrowed while this Stream arrived (windowLoan). The peer
	// may legitimately send that much more, so a Tap may lag by loan bytes beyond overrunMargin before the Tap is overrun.
	loan        int64
	state       streamState
	delivered   bool // Handler.Delivered has returned, so bytes that no Tap needs are dropped
	taps        []*Tap
	laggingTaps int // number of Taps with Tap.lagging set
	overrunTaps int // number of Taps with Tap.overrun set
}

// A streamSource produces the bytes of Streams, and must slow down while a Tap lags.
type streamSource interface {
	// resume is called, with no lock held, when none of the source's Streams has a lagging Tap any more.
	resume()
}

// A segment is a contiguous range of a Stream's bytes.
type segment struct {
	m      *Message
	b      []byte
	offset int64 // offset in the message
	taps   int   // number of Taps positioned in this segment
}

type streamState uint8

const (
	streamReceiving streamState = iota
	streamComplete
	streamAborted
)

// segmentSize is the size of the buffers into which small frames are coalesced.
const segmentSize = 64 << 10

// newStream returns a Stream that starts with head, and takes over the caller's reference to head.
func newStream(r *Receiver, head *Message) *Stream {
	cfg := &r.session.conn.cfg
	st := &Stream{receiver: r, source: r.session, pressure: &r.session.backpressure,
		maxLag: cfg.MaxStreamLag, overrunMargin: 2 * max(cfg.WindowBytes, 2*cfg.MaxStreamLag)}
	st.segments.Push(segment{m: head, b: head.data})
	st.size = int64(len(head.data))
	return st
}

// announce returns a new reference to the first part of the message, for Handler.Delivered. No Tap exists yet.
func (st *Stream) announce() *Message {
	st.mu.Lock()
	defer st.mu.Unlock()
	head := st.segments.Front().m
	// A Stream is buffered for a while before the Handler learns of it (Config.StreamReadAhead). Those bytes count as lag for
	// every new Tap, so a Tap could be overrun as soon as it is created. Widen the margin by the bytes that follow head, so that
	// the reader does not pause for a sender that has respected the session window.
	st.overrunMargin += st.size - int64(len(head.data))
	return head.Retain()
}

// join ends a Stream that has not been announced, and returns the whole message: the Stream's bytes, followed by the last frame's
// payload. Collecting segments and copying once at the end needs half the memory of a buffer that grows by doubling.
func (st *Stream) join(last []byte, budget *Budget) *Message {
	st.mu.Lock()
	whole := allocMessage(int(st.size)+len(last), nil)
	for i := range st.segments.Len() {
		whole.data = append(whole.data, st.segmentAt(i).b...)
	}
	whole.data = append(whole.data, last...)
	st.mu.Unlock()
	st.abort() // release the segments first, so that the bytes are not charged twice
	whole.budget = budget
	budget.Charge(whole.charge)
	return whole
}

// Receiver returns the link on which the message arrives.
func (st *Stream) Receiver() *Receiver { return st.receiver }

// Malformed returns the defect that [Receiver.CheckStreams] found in the first part of the message, if any. The Handler must not
// forward such a message, because the remaining bytes are not checked.
func (st *Stream) Malformed() error { return st.malformed }

// Data returns the value stored by SetData.
func (st *Stream) Data() any { return st.data }

// SetData attaches an application value to the stream. Data and SetData are not synchronized, so call SetData in
// Handler.Delivered.
func (st *Stream) SetData(v any) { st.data = v }

// Size returns the number of bytes received so far.
func (st *Stream) Size() int64 {
	st.mu.Lock()
	defer st.mu.Unlock()
	return st.size
}

// Complete reports whether the whole message has been received.
func (st *Stream) Complete() bool {
	st.mu.Lock()
	defer st.mu.Unlock()
	return st.state == streamComplete
}

// Tap returns a new Tap that starts at the given byte offset in the message. Until the Tap is passed to [Sender.Send], a lag of
// more than maxLag bytes causes backpressure.
//
// The result is nil if the message was aborted or the offset is not buffered. All received bytes are buffered during
// Handler.Delivered, and afterwards only the bytes that another Tap still needs.
func (st *Stream) Tap(from, maxLag int64) *Tap {
	st.mu.Lock()
	defer st.mu.Unlock()
	if st.state == streamAborted || st.segments.Len() == 0 || from < st.segments.Front().offset || from > st.size {
		return nil
	}
	t := &Tap{stream: st, from: from, pos: from, maxLag: maxLag, index: len(st.taps)}
	i := 0
	for i+1 < st.segments.Len() && st.segmentAt(i+1).offset <= from {
		i++
	}
	t.segment = st.first + i
	st.segmentAt(i).taps++
	st.taps = append(st.taps, t)
	t.updateLagLocked()
	return t
}

func (st *Stream) segmentAt(i int) *segment { return &st.segments.All()[i] }

// append adds a frame's payload, which is a slice of the read buffer ch. If ch is nil, the payload is always copied. The caller
// holds the receiver's Conn.mu.
func (st *Stream) append(payload []byte, ch *chunk, budget *Budget) {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.size += int64(len(payload))
	if st.receiver != nil {
		st.loan = max(st.loan, st.receiver.session.loan.bytes)
	}
	if st.delivered && len(st.taps) == 0 {
		return
	}
	at := st.size - int64(len(payload))
	for len(payload) > 0 {
		n := 0
		if last := st.lastLocked(); last != nil {
			// Appending in place is safe, because no Tap reads beyond len(last.b).
			n = min(cap(last.m.buf)-len(last.b), len(payload))
			if last.m.chunk == nil && n > 0 {
				last.b = append(last.b, payload[:n]...)
			} else {
				n = 0
			}
		}
		switch {
		case n > 0:
		case ch != nil && ch.canSlice(payload):
			n = len(payload)
			st.segments.Push(segment{m: sliceMessage(payload, ch, budget), b: payload, offset: at})
		default:
			m := allocMessage(max(segmentSize, len(payload)), budget)
			st.segments.Push(segment{m: m, b: m.data, offset: at})
			continue
		}
		at += int64(n)
		payload = payload[n:]
	}
	st.advanceLocked()
	for _, t := range st.taps {
		t.updateLagLocked()
	}
}

func (st *Stream) lastLocked() *segment {
	if st.segments.Len() == 0 {
		return nil
	}
	return st.segmentAt(st.segments.Len() - 1)
}

func (st *Stream) advanceLocked() {
	for _, t := range st.taps {
		t.advanceLocked()
	}
	st.releaseConsumedLocked()
}

func (st *Stream) releaseConsumedLocked() {
	for st.segments.Len() > 0 && st.segments.Front().taps == 0 && (st.delivered || st.state == streamAborted) {
		st.segments.Front().m.Release()
		st.segments.Pop()
		st.first++
	}
}

// markDelivered records that Handler.Delivered has returned. The Handler has created its Taps, so bytes that no Tap needs can be
// released.
func (st *Stream) markDelivered() {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.delivered = true
	st.releaseConsumedLocked()
}

func (st *Stream) complete() {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.state = streamComplete
}

// abort records that the message will never be complete. The Taps then no longer count as lagging, and abort reports whether that
// ends the source's backpressure. The segment in which a Tap is positioned, and all later segments, stay buffered until the Tap
// closes, because the writer goroutine of the Tap's connection may be about to read from the segment.
func (st *Stream) abort() (unblocked bool) {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.state = streamAborted
	st.releaseConsumedLocked()
	for _, t := range st.taps {
		unblocked = t.updateLagLocked() || unblocked
	}
	return unblocked
}

func (st *Stream) bufferedBytes() int64 {
	st.mu.Lock()
	defer st.mu.Unlock()
	if st.segments.Len() == 0 {
		return 0
	}
	return st.size - st.segments.Front().offset
}

// unreadBytes returns the lag of the slowest Tap, in bytes.
func (st *Stream) unreadBytes() (lag int64) {
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, t := range st.taps {
		lag = max(lag, st.size-t.pos)
	}
	return lag
}

// wake notifies the Taps that wait for data or, if the Stream was aborted, also the Taps that do not wait. The caller holds no
// lock. The parameter taps is an empty scratch slice, which wake returns for reuse.
func (st *Stream) wake(taps []*Tap, b *Batch) []*Tap {
	st.mu.Lock()
	for _, t := range st.taps {
		if (t.conn != nil || t.onReadable != nil) && (t.waiting || st.state == streamAborted) {
			t.waiting = false
			taps = append(taps, t)
		}
	}
	st.mu.Unlock()
	for i, t := range taps {
		t.wake(b)
		taps[i] = nil
	}
	return taps[:0]
}
