package endpoint

import (
	"errors"
	"io"
	"sync"
)

// Feed is a message that is sent while it is read from somewhere else than a link: its beginning is there, and the rest is read as the one delivery that it
// is for goes out. While others are in front on the link nothing is.
type Feed struct {
	// Tap is for Outgoing.Tap. Nobody else may have another.
	Tap *Tap

	stream Stream
	held   heldBack
	rest   FeedSource
	end    func(whole bool)

	mu   sync.Mutex // held while rest is read; taken before all others of the engine
	over bool
}

// FeedSource is what a Feed reads.
type FeedSource interface {
	// Read never waits: 0 without an error says that there is nothing yet, and Feed.More is to be called when there is. Any error but io.EOF aborts the delivery.
	io.Reader
	// Written says that so many bytes that were read are out of the engine's memory, which does not count them: until then they are the Source's. It is
	// called as a Releaser is.
	Written(n int)
}

// feedHold is how far a Feed reads ahead of what goes out.
const feedHold = 256 << 10

// NewFeed makes a Feed of a message that begins with b, which lies in m, and goes on with what rest reads, on any goroutine, without a connection's lock.
//
// end is called once, likewise, when rest is read no more: to its end, or not since the delivery is over. Not after a Send that has failed.
func NewFeed(m *Message, b []byte, rest FeedSource, end func(whole bool)) *Feed {
	f := &Feed{rest: rest, end: end}
	st := &f.stream
	st.source, st.held, st.hold, st.far = f, &f.held, feedHold, 1<<62
	st.parts.push(part{m: m.Retain(), b: b})
	st.size = int64(len(b))
	f.Tap = st.Tap(0, -1) // it is held back until the writer comes to it
	st.shown = true
	return f
}

// Close ends a Feed that was not sent, without a word.
func (f *Feed) Close() {
	f.mu.Lock()
	f.over = true
	f.mu.Unlock()
	f.Tap.Close()
}

// Fill reads on, as far as there is room.
func (f *Feed) Fill() {
	f.mu.Lock()
	if f.over {
		f.mu.Unlock()
		return
	}
	var err error
	for err == nil && !f.Tap.Done() && f.held.over.Load() == 0 {
		var n int
		if n, err = f.readLocked(); n == 0 {
			break
		}
	}
	f.over = err != nil || f.Tap.Done()
	over := f.over
	f.mu.Unlock()
	if over {
		f.end(errors.Is(err, io.EOF))
	}
}

// readLocked reads a part and hands it on.
func (f *Feed) readLocked() (n int, err error) {
	st := &f.stream
	m := allocMessage(partSize, nil)
	for n < partSize && err == nil {
		var k int
		if k, err = f.rest.Read(m.own[n:partSize]); k == 0 {
			break
		}
		n += k
	}
	m.data = m.own[:n]
	if n < partSize/2 { // the source is slow, and there may be many of these
		big := m
		m = copyMessage(big.data, nil)
		big.Release()
	}
	if n > 0 {
		m.owner = written{f.rest, n}
		st.grow(m)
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

// written tells a Source when a part is out of memory.
type written struct {
	to FeedSource
	n  int
}

func (w written) Release() { w.to.Written(w.n) }

// reopen tells that there is room, or that the delivery is over.
func (f *Feed) reopen() { f.Fill() }

// grow takes over a part that follows.
func (st *Stream) grow(m *Message) {
	st.mu.Lock()
	defer st.mu.Unlock()
	if len(st.taps) == 0 {
		m.Release()
		return
	}
	st.parts.push(part{m: m, b: m.data, at: st.size})
	st.size += int64(len(m.data))
	st.advanceLocked()
	for _, t := range st.taps {
		t.weighLocked()
	}
}
