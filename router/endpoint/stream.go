package endpoint

import "sync"

// Stream is a message that is handed on while it still comes in: Handler.Delivered shows it when it is larger than Config.StreamAbove, and
// Handler.Streamed tells when it is all there or will never be. Its bytes are kept in parts, from the first that a [Tap] still has to read to
// the last that has come. All methods may be called from any goroutine and don't block.
//
// Its lock is taken while a connection's is held, and no other but a Budget's is taken under it.
type Stream struct {
	receiver *Receiver // nil: it is a Feed's
	source   source    // the receiver's session, or the Feed
	held     *heldBack // the source's
	hold     int64     // how far it may be ahead of a tap whose bytes go out; see Config.StreamHold
	far      int64     // how much further before the connection is not read
	data     any
	told     bool // growth is among the events; guarded by the lock of the receiver's connection

	mu    sync.Mutex
	parts fifo[part]
	first int   // the number of the part in front
	size  int64 // of what has come in; changed with the connection's lock held, too
	state streamState
	shown bool // the handler has seen it: bytes that nobody reads are dropped from now on
	taps  []*Tap
	overs int // taps that it is too far ahead of
	fars  int // and much too far
}

// source is what a Stream's bytes come from.
type source interface {
	// reopen tells that none of its Streams is too far ahead of who reads it any more. Called without any lock.
	reopen()
}

// part is a run of bytes of a Stream.
type part struct {
	m    *Message
	b    []byte
	at   int64 // where in the message
	taps int   // that are in this part
}

type streamState uint8

const (
	streamComing streamState = iota
	streamWhole
	streamAborted
)

// partSize is the memory for small frames of a growing message, of which one part takes many.
const partSize = 64 << 10

// newStream makes a Stream of the beginning of a message, whose reference it takes over.
func newStream(r *Receiver, head *Message) *Stream {
	cfg := &r.session.conn.cfg
	st := &Stream{receiver: r, source: r.session, held: &r.session.heldBack, hold: cfg.MaxStreamLag, far: 2 * max(cfg.WindowBytes, 2*cfg.MaxStreamLag)}
	st.parts.push(part{m: head, b: head.data})
	st.size = int64(len(head.data))
	return st
}

// Receiver is the link that it comes in on.
func (st *Stream) Receiver() *Receiver { return st.receiver }

// Data is what SetData left here. The engine does not touch it, nor does it lock: set it in Handler.Delivered.
func (st *Stream) Data() any { return st.data }

// SetData leaves something for Data.
func (st *Stream) SetData(v any) { st.data = v }

// Size is the number of bytes that have come in so far.
func (st *Stream) Size() int64 {
	st.mu.Lock()
	defer st.mu.Unlock()
	return st.size
}

// Tap begins to read the message at an offset; nil if the bytes from there on are gone, or the message is aborted. In
// Handler.Delivered all are there, later as far as another Tap keeps them. See [Tap] on ahead.
func (st *Stream) Tap(from, ahead int64) *Tap {
	st.mu.Lock()
	defer st.mu.Unlock()
	if st.state == streamAborted || st.parts.len() == 0 || from < st.parts.front().at || from > st.size {
		return nil
	}
	t := &Tap{stream: st, from: from, pos: from, ahead: ahead, place: len(st.taps)}
	i := 0
	for i+1 < st.parts.len() && st.at(i+1).at <= from {
		i++
	}
	t.part = st.first + i
	st.at(i).taps++
	st.taps = append(st.taps, t)
	t.weighLocked()
	return t
}

// at is the part at index i.
func (st *Stream) at(i int) *part { return &st.parts.items[st.parts.head+i] }

// append takes in the payload of a frame, which lies in a chunk. Called with the lock of the receiver's connection.
func (st *Stream) append(payload []byte, ch *chunk, budget *Budget) {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.size += int64(len(payload))
	if st.shown && len(st.taps) == 0 {
		return
	}
	at := st.size - int64(len(payload))
	for len(payload) > 0 {
		n := 0
		if last := st.lastLocked(); last != nil {
			// Nobody reads what lies behind b yet.
			n = min(cap(last.m.own)-len(last.b), len(payload))
			if last.m.chunk == nil && n > 0 {
				last.b = append(last.b, payload[:n]...)
			} else {
				n = 0
			}
		}
		switch {
		case n > 0:
		case ch.suits(payload):
			n = len(payload)
			st.parts.push(part{m: sliceMessage(payload, ch, budget), b: payload, at: at})
		default:
			m := allocMessage(max(partSize, len(payload)), budget)
			st.parts.push(part{m: m, b: m.data, at: at})
			continue
		}
		at += int64(n)
		payload = payload[n:]
	}
	st.advanceLocked()
	for _, t := range st.taps {
		t.weighLocked()
	}
}

func (st *Stream) lastLocked() *part {
	if st.parts.len() == 0 {
		return nil
	}
	return st.at(st.parts.len() - 1)
}

// advanceLocked moves on those who have read all of the part that was the last.
func (st *Stream) advanceLocked() {
	for _, t := range st.taps {
		t.moveLocked()
	}
	st.dropReadLocked()
}

// dropReadLocked releases the parts that nobody reads any more.
func (st *Stream) dropReadLocked() {
	for st.parts.len() > 0 && st.parts.front().taps == 0 && (st.shown || st.state == streamAborted) {
		st.parts.front().m.Release()
		st.parts.pop()
		st.first++
	}
}

// shownToAll notes that the handler has had its chance to make Taps.
func (st *Stream) shownToAll() {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.shown = true
	st.dropReadLocked()
}

// complete notes that all is in.
func (st *Stream) complete() {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.state = streamWhole
}

// abort notes that the rest will never come. What is held stays until the taps are closed: one may be about to take it. It returns whether the
// session may go on that was held back.
func (st *Stream) abort() (relieved bool) {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.state = streamAborted
	st.dropReadLocked()
	for _, t := range st.taps {
		relieved = t.weighLocked() || relieved
	}
	return relieved
}

// heldBytes is what is kept of it.
func (st *Stream) heldBytes() int64 {
	st.mu.Lock()
	defer st.mu.Unlock()
	if st.parts.len() == 0 {
		return 0
	}
	return st.size - st.parts.front().at
}

// wake makes those go on who have read all that there was. Called without any lock; taps is memory to use.
func (st *Stream) wake(taps []*Tap, b *Batch) []*Tap {
	st.mu.Lock()
	for _, t := range st.taps {
		if (t.conn != nil || t.more != nil) && (t.hungry || st.state == streamAborted) {
			t.hungry = false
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
