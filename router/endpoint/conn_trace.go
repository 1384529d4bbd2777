package endpoint

import (
	"encoding/binary"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/storage/tick"
)

// A Trace captures the frames of a connection, from [Conn.Trace] until Close. A Trace never slows the connection down: when the
// buffer is full, frames are dropped and counted. SASL frames are never captured. The methods of Trace are safe for concurrent
// use.
type Trace struct {
	conn    *Conn
	payload int
	ready   chan struct{} // returned by Ready; capacity 1

	mu       sync.Mutex
	frames   []TracedFrame
	size     int // total bytes of the buffered frames
	dropped  uint64
	ended    bool
	transfer amqp.Transfer // scratch space for decoding
}

// A TracedFrame is a captured frame. The caller of [Trace.Next] owns Body and Head.
type TracedFrame struct {
	Time    time.Time
	Sent    bool // false if received
	Channel uint16
	Size    int    // size of the whole frame, in bytes
	Body    []byte // the encoded performative; empty for a heartbeat
	Payload int    // payload size in bytes
	Head    []byte // the first bytes of the payload
	Dropped uint64 // number of frames dropped just before this frame
}

// Limits of a Trace's buffer.
const (
	maxTraceFrames = 8192
	maxTraceBytes  = 1 << 20
)

// MaxTraces is the maximum number of concurrent traces per connection.
const MaxTraces = 4

// Trace starts capturing frames, with up to the given number of payload bytes per transfer. The error is [ErrClosed], or
// [ErrLimit] if the connection already has [MaxTraces] traces.
func (c *Conn) Trace(payload int) (*Trace, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	var all []*Trace
	if old := c.traces.Load(); old != nil {
		all = slices.Clone(*old)
	}
	switch {
	case c.closing.dead:
		return nil, ErrClosed
	case len(all) >= MaxTraces:
		return nil, ErrLimit
	}
	t := &Trace{conn: c, payload: payload, ready: make(chan struct{}, 1)}
	all = append(all, t)
	c.traces.Store(&all)
	return t, nil
}

// Close stops the capture.
func (t *Trace) Close() {
	c := t.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	old := c.traces.Load()
	if old == nil {
		return
	}
	all := slices.DeleteFunc(slices.Clone(*old), func(o *Trace) bool { return o == t })
	if len(all) == 0 {
		c.traces.Store(nil)
	} else {
		c.traces.Store(&all)
	}
}

// Ready returns a channel that receives a value when Next may have something to return.
func (t *Trace) Ready() <-chan struct{} { return t.ready }

// Next removes and returns up to limit captured frames, without blocking. dropped is the number of frames dropped after the last
// returned frame. ended reports that the connection has ended and no frames remain.
func (t *Trace) Next(limit int) (frames []TracedFrame, dropped uint64, ended bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	limit = min(limit, len(t.frames))
	frames, t.frames = t.frames[:limit:limit], t.frames[limit:]
	for i := range frames {
		t.size -= frames[i].size()
	}
	if len(t.frames) > 0 {
		tick.Wake(t.ready)
		return frames, 0, false
	}
	dropped, t.frames, t.dropped = t.dropped, nil, 0
	return frames, dropped, t.ended
}

func (f *TracedFrame) size() int { return len(f.Body) + len(f.Head) }

// endTracesLocked marks all traces as ended and detaches them from the connection.
func (c *Conn) endTracesLocked() {
	traces := c.traces.Swap(nil)
	if traces == nil {
		return
	}
	for _, t := range *traces {
		t.mu.Lock()
		t.ended = true
		t.mu.Unlock()
		tick.Wake(t.ready)
	}
}

// traceReceived adds a received frame to each trace.
func traceReceived(traces []*Trace, f amqp.Frame) {
	now := time.Now()
	for _, t := range traces {
		t.add(TracedFrame{Time: now, Channel: f.Channel, Size: amqp.FrameHeaderSize + len(f.Body)}, f.Body, nil)
	}
}

// trace adds the frames of the pending write to each trace. The caller holds no lock.
func (w *writer) trace(traces []*Trace) {
	now := time.Now()
	pieces := w.pieces
	// A frame's bytes may be spread over w.buf and w.pieces (the large payloads). The loop collects each frame's first slice in
	// first, and the remaining slices in extra.
	var extra [][]byte
	for at := 0; at < len(w.buf); {
		f := TracedFrame{Time: now, Sent: true, Channel: binary.BigEndian.Uint16(w.buf[at+6:]),
			Size: int(binary.BigEndian.Uint32(w.buf[at:]))}
		var first []byte
		extra = extra[:0]
		for left := f.Size; left > 0; {
			part := w.buf[at:min(at+left, len(w.buf))]
			if len(pieces) > 0 && pieces[0].at < at+len(part) {
				part = part[:pieces[0].at-at]
			}
			switch at += len(part); {
			case len(part) > 0:
			case len(pieces) == 0:
				return // inconsistent frame sizes; a trace must not crash the process
			default:
				part, pieces = pieces[0].b, pieces[1:]
			}
			left -= len(part)
			if first == nil {
				first = part
			} else {
				extra = append(extra, part)
			}
		}
		for _, t := range traces {
			t.add(f, first[amqp.FrameHeaderSize:], extra)
		}
	}
}

// add copies a frame into the buffer, or counts the frame as dropped. The frame's bytes start in body and continue in extra.
// Neither is retained.
func (t *Trace) add(f TracedFrame, body []byte, extra [][]byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	payload := t.payloadLocked(body)
	body = body[:len(body)-len(payload)]
	f.Payload = f.Size - amqp.FrameHeaderSize - len(body)
	if len(t.frames) >= maxTraceFrames || t.size+len(body)+min(f.Payload, t.payload) > maxTraceBytes {
		t.dropped++
		return
	}
	f.Dropped = t.dropped
	t.dropped = 0
	f.Body = slices.Clone(body)
	if t.payload > 0 && f.Payload > 0 {
		f.Head = slices.Clone(payload[:min(len(payload), t.payload)])
		for _, part := range extra {
			f.Head = append(f.Head, part[:min(len(part), t.payload-len(f.Head))]...)
		}
	}
	t.size += f.size()
	t.frames = append(t.frames, f)
	tick.Wake(t.ready)
}

// payloadLocked returns the payload of a transfer, or nil for other frames.
func (t *Trace) payloadLocked(body []byte) []byte {
	if code, err := amqp.PerformativeCode(body); err != nil || code != amqp.CodeTransfer {
		return nil
	}
	payload, _ := t.transfer.Decode(body)
	t.transfer = amqp.Transfer{} // Clear the decoded transfer, because its delivery-tag points into body, which must not be retained.
	return payload
}
