package endpoint

import (
	"errors"
	"io"
	"sync"
)

// A Feed sends a large message without holding all of it in memory. Only the message's first bytes are in memory at the start.
// The tail (the remaining bytes) is read from a [FeedSource], such as the store, while the delivery is written. Fill reads the
// tail into a Stream, and the connection's writer takes the bytes out through a [Tap] (a read position in the Stream).
//
// A Feed supplies exactly one delivery. It reads nothing until the deliveries ahead of it on the link have been written.
type Feed struct {
	// Tap is the Feed's only Tap. Pass it as Outgoing.Tap.
	Tap *Tap

	stream   Stream
	pressure backpressure
	tail     FeedSource
	end      func(complete bool)

	mu   sync.Mutex // held while reading the FeedSource; acquired before any other lock in this package
	done bool
}

// A FeedSource supplies the tail of a [Feed].
type FeedSource interface {
	// Read must not block. If no data is available it returns 0, nil, and the source calls [Feed.Fill] once there is
	// more. Any error other than io.EOF aborts the delivery.
	io.Reader
	// Written reports that this package has released the memory of n of the bytes that Read returned. These bytes are not charged
	// to the Budget, so the source must account for them until Written is called. Written may run with a connection's lock held,
	// and so must not block or call into any connection.
	Written(n int)
}

// feedReadAhead is how many bytes a Feed reads ahead of the writer.
const feedReadAhead = 256 << 10

// NewFeed returns a Feed for a message that starts with b and continues with the bytes of tail. b must be a slice of m, which
// NewFeed retains.
//
// When reading stops, the Feed calls end once, with true if tail reached io.EOF. Closing the Feed after a failed Send skips that
// call. Both tail.Read and end may run on any goroutine, with no connection lock held.
func NewFeed(m *Message, b []byte, tail FeedSource, end func(complete bool)) *Feed {
	f := &Feed{tail: tail, end: end}
	st := &f.stream
	st.source = f
	st.pressure = &f.pressure
	st.maxLag = feedReadAhead
	st.overrunMargin = 1 << 62
	st.segments.Push(segment{m: m.Retain(), b: b})
	st.size = int64(len(b))
	// Fill reads only while the Tap's lag (the bytes that the writer has not taken yet) is within a limit. Start with a negative
	// limit, so that Fill reads nothing. Tap.take raises the limit when the writer reaches this delivery.
	f.Tap = st.Tap(0, -1)
	st.delivered = true
	return f
}

// Close releases a Feed that was not sent. It does not call the end function.
func (f *Feed) Close() {
	f.mu.Lock()
	f.done = true
	f.mu.Unlock()
	f.Tap.Close()
}

// Fill reads from the source until no more data is available or the read-ahead limit is reached.
func (f *Feed) Fill() {
	f.mu.Lock()
	if f.done {
		f.mu.Unlock()
		return
	}
	var err error
	for err == nil && !f.Tap.Done() && f.pressure.lagging.Load() == 0 {
		var n int
		if n, err = f.readLocked(); n == 0 {
			break
		}
	}
	f.done = err != nil || f.Tap.Done()
	done := f.done
	f.mu.Unlock()
	if done {
		f.end(errors.Is(err, io.EOF))
	}
}

func (f *Feed) readLocked() (n int, err error) {
	st := &f.stream
	m := allocMessage(segmentSize, nil)
	for n < segmentSize && err == nil {
		var k int
		if k, err = f.tail.Read(m.buf[n:segmentSize]); k == 0 {
			break
		}
		n += k
	}
	m.data = m.buf[:n]
	if n < segmentSize/2 { // Copy to a smaller buffer, because a slow source could otherwise pin many mostly empty buffers.
		big := m
		m = CopyMessage(big.data, nil)
		big.Release()
	}
	if n > 0 {
		m.owner = feedReleaser{f.tail, n}
		st.appendMessage(m)
	} else {
		m.Release()
	}
	switch {
	case errors.Is(err, io.EOF):
		st.complete()
	case err != nil:
		st.abort()
	}
	st.wake(nil, nil)
	return n, err
}

type feedReleaser struct {
	source FeedSource
	n      int
}

func (w feedReleaser) Release() { w.source.Written(w.n) }

// resume implements streamSource. It is also called when the delivery ends.
func (f *Feed) resume() { f.Fill() }

// appendMessage appends m as a new segment and takes over the caller's reference.
func (st *Stream) appendMessage(m *Message) {
	st.mu.Lock()
	defer st.mu.Unlock()
	if len(st.taps) == 0 {
		m.Release()
		return
	}
	st.segments.Push(segment{m: m, b: m.data, offset: st.size})
	st.size += int64(len(m.data))
	st.advanceLocked()
	for _, t := range st.taps {
		t.updateLagLocked()
	}
}
