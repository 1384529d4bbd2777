package endpoint

import (
	"encoding/binary"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// Trace is somebody's look at the frames of a running connection, from Conn.Trace to Close. What he does not take in time is dropped and
// counted: the connection never waits for him. SASL is over when a trace can begin, so none of it is ever in one.
type Trace struct {
	conn    *Conn
	payload int
	ready   chan struct{} // capacity 1

	mu       sync.Mutex
	frames   []TracedFrame
	size     int // of frames
	missed   uint64
	ended    bool
	transfer amqp.Transfer // scratch
}

// TracedFrame is a frame that went by.
type TracedFrame struct {
	Time    time.Time
	Sent    bool // by us
	Channel uint16
	Size    int    // of the whole frame
	Body    []byte // the performative as it was on the wire; empty: a heartbeat
	Payload int    // bytes behind it
	Head    []byte // the first of them
	Missed  uint64 // frames before it that were dropped
}

// What waits for who traces.
const (
	traceFramesMost = 8192
	traceBytesMost  = 1 << 20
)

// MaxTraces is how many traces a connection may have at once.
const MaxTraces = 4

// Trace begins a trace, with the first bytes of payloads if payload is above 0. The error is ErrGone or ErrLimit.
func (c *Conn) Trace(payload int) (*Trace, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	var all []*Trace
	if old := c.traces.Load(); old != nil {
		all = slices.Clone(*old)
	}
	switch {
	case c.dead:
		return nil, ErrClosed
	case len(all) >= MaxTraces:
		return nil, ErrLimit
	}
	t := &Trace{conn: c, payload: payload, ready: make(chan struct{}, 1)}
	all = append(all, t)
	c.traces.Store(&all)
	return t, nil
}

// Close ends the trace.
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

// Ready has something in it when there is perhaps something for Take.
func (t *Trace) Ready() <-chan struct{} { return t.ready }

// Next takes what has gone by, at most so many frames. missed are frames behind the last of them that were dropped; ended: the connection is
// over, and these are the last.
func (t *Trace) Next(most int) (frames []TracedFrame, missed uint64, ended bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	most = min(most, len(t.frames))
	frames, t.frames = t.frames[:most:most], t.frames[most:]
	for i := range frames {
		t.size -= frames[i].size()
	}
	if len(t.frames) > 0 {
		t.wake()
		return frames, 0, false
	}
	missed, t.frames, t.missed = t.missed, nil, 0
	return frames, missed, t.ended
}

func (f *TracedFrame) size() int { return len(f.Body) + len(f.Head) }

// endTracesLocked: nothing more goes by.
func (c *Conn) endTracesLocked() {
	traces := c.traces.Swap(nil)
	if traces == nil {
		return
	}
	for _, t := range *traces {
		t.mu.Lock()
		t.ended = true
		t.mu.Unlock()
		t.wake()
	}
}

func (t *Trace) wake() {
	select {
	case t.ready <- struct{}{}:
	default:
	}
}

// traceReceived shows a frame that was taken in.
func traceReceived(traces []*Trace, f amqp.Frame) {
	now := time.Now()
	for _, t := range traces {
		t.add(TracedFrame{Time: now, Channel: f.Channel, Size: amqp.FrameHeaderSize + len(f.Body)}, f.Body, nil)
	}
}

// trace shows what is about to be written. Called without the lock.
func (w *writer) trace(traces []*Trace) {
	now := time.Now()
	pieces := w.pieces
	var outside [][]byte // of a frame: what follows its first bytes, in buf or elsewhere
	for at := 0; at < len(w.buf); {
		f := TracedFrame{Time: now, Sent: true, Channel: binary.BigEndian.Uint16(w.buf[at+6:]), Size: int(binary.BigEndian.Uint32(w.buf[at:]))}
		var first []byte
		outside = outside[:0]
		for left := f.Size; left > 0; {
			part := w.buf[at:min(at+left, len(w.buf))]
			if len(pieces) > 0 && pieces[0].at < at+len(part) {
				part = part[:pieces[0].at-at]
			}
			switch at += len(part); {
			case len(part) > 0:
			case len(pieces) == 0:
				return // less than the frames' sizes say: not worth a node
			default:
				part, pieces = pieces[0].b, pieces[1:]
			}
			left -= len(part)
			if first == nil {
				first = part
			} else {
				outside = append(outside, part)
			}
		}
		for _, t := range traces {
			t.add(f, first[amqp.FrameHeaderSize:], outside)
		}
	}
}

// add keeps a frame, or counts it. Nothing of it refers to body or outside afterwards.
func (t *Trace) add(f TracedFrame, body []byte, outside [][]byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	payload := t.payloadLocked(body)
	body = body[:len(body)-len(payload)]
	f.Payload = f.Size - amqp.FrameHeaderSize - len(body)
	if len(t.frames) >= traceFramesMost || t.size+len(body)+min(f.Payload, t.payload) > traceBytesMost {
		t.missed++
		return
	}
	f.Missed, t.missed = t.missed, 0
	f.Body = slices.Clone(body)
	if t.payload > 0 && f.Payload > 0 {
		f.Head = slices.Clone(payload[:min(len(payload), t.payload)])
		for _, part := range outside {
			f.Head = append(f.Head, part[:min(len(part), t.payload-len(f.Head))]...)
		}
	}
	t.size += f.size()
	t.frames = append(t.frames, f)
	t.wake()
}

// payloadLocked is what follows the performative: of a transfer only.
func (t *Trace) payloadLocked(body []byte) []byte {
	if code, err := amqp.PerformativeCode(body); err != nil || code != amqp.CodeTransfer {
		return nil
	}
	payload, _ := t.transfer.Decode(body)
	t.transfer = amqp.Transfer{} // its tag is a slice of body
	return payload
}
