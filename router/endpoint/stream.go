package endpoint

import (
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/queue"
)

// A Stream is a large message that can be forwarded while it is still being received. Handler.Delivered announces the Stream once
// the message exceeds Config.StreamThreshold, and Handler.StreamEnded reports the end. A Stream buffers only the bytes from the
// slowest [Tap] onwards. For example, if 50 MiB have arrived and the slowest Tap has read 49 MiB, about 1 MiB is in memory.
//
// The methods of Stream do not block and, except for Data and SetData, are safe for concurrent use.
type Stream struct {
	receiver      *Receiver     // nil for a Feed
	source        streamSource  // the receiver's session, or the Feed
	pressure      *backpressure // the source's counters
	maxLag        int64         // lag allowed for a Tap that is being sent; see Config.MaxStreamLag
	overrunMargin int64         // additional lag at which the reader pauses
	data          any
	eventQueued   bool // a growth event is queued; guarded by the receiver's Conn.mu

	checker   *amqp.StreamChecker // nil unless the remaining frames are checked; guarded by the receiver's Conn.mu
	malformed error               // the defect that was found in the first part, or nil; immutable

	// mu is acquired after Conn.mu. Only holders.mu may be acquired while mu is held.
	mu          sync.Mutex
	segments    queue.FIFO[segment]
	first       int   // sequence number of the first buffered segment
	size        int64 // bytes received; written with the receiver's Conn.mu held as well
	loan        int64 // the session's largest windowLoan so far, which adds to overrunMargin
	state       streamState
	delivered   bool // Handler.Delivered has returned, so bytes that no Tap needs are dropped
	taps        []*Tap
	laggingTaps int // taps with lagging set
	overrunTaps int // taps with overrun set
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
	// Every Tap starts with a lag of the bytes that were read ahead. That lag is not an overrun, because the sender respected the
	// window.
	st.overrunMargin += st.size - int64(len(head.data))
	return head.Retain()
}

// join ends a Stream that has not been announced, and returns the Stream's bytes followed by last. Collecting segments and
// copying once at the end needs half the memory of a buffer that grows by doubling.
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

// Tap returns a reader positioned at byte offset from. Until the Tap is passed to [Sender.Send], a lag of more than maxLag bytes
// causes backpressure.
//
// Tap returns nil if the message was aborted or the offset is not buffered. All received bytes are buffered during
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

// segmentAt returns the i-th buffered segment.
func (st *Stream) segmentAt(i int) *segment { return &st.segments.All()[i] }

// append adds a frame's payload, which is a slice of ch. If ch is nil, the payload is copied. The
// caller holds the receiver's Conn.mu.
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

// advanceLocked moves each Tap that has finished a segment to the next segment, and releases the finished segments.
func (st *Stream) advanceLocked() {
	for _, t := range st.taps {
		t.advanceLocked()
	}
	st.releaseConsumedLocked()
}

// releaseConsumedLocked releases the leading segments that no Tap needs.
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

// complete records that the whole message has been received.
func (st *Stream) complete() {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.state = streamComplete
}

// abort records that the message will never be complete, and reports whether the source can resume. A segment stays buffered
// until its Taps close, because a writer may be about to read the segment.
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

// bufferedBytes returns the number of bytes currently buffered.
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

// wake notifies the Taps that wait for data. The caller holds no lock. taps is scratch space, and is returned for
// reuse.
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
