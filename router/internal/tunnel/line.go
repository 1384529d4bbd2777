package tunnel

import (
	"fmt"
	"net"
	"os"
	"sync"
	"syscall"
	"time"
)

// A carrier is one line for all its streams, and yamux would take a MiB from these that waits for it: on a poor one a word that opens a stream, or a sign of life, came half a minute late. So each
// stream waits by itself, where it holds up nobody, until there is little in front, and what is short goes at once.

const (
	leastQueue = 64 << 10 // bytes that may wait for the socket in any case
	mostQueue  = 4 << 20
	inQueue    = 100 * time.Millisecond // for as long that may take beyond
	short      = 1 << 10                // waits for nobody
	window     = 256 << 10              // that a neighbour gives each stream to begin with
)

// line is what of a carrier's streams waits for its socket.
type line struct {
	mu     sync.Mutex
	turn   chan struct{} // closed, and replaced, when somebody who waits may have his turn
	queued int
	most   int       // of that
	gone   int       // bytes that the socket has taken
	since  time.Time // then
}

// nextLocked has those look who wait.
func (l *line) nextLocked() {
	close(l.turn)
	l.turn = make(chan struct{})
}

// wrote notes what has gone to the socket.
func (l *line) wrote(bytes int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	full := l.queued >= l.most
	l.gone += bytes
	if now := time.Now(); now.Sub(l.since) >= inQueue {
		l.most = min(max(int(float64(l.gone)*float64(inQueue)/float64(now.Sub(l.since))), leastQueue), mostQueue)
		l.gone, l.since = 0, now
	}
	if l.queued -= bytes; full && l.queued < l.most {
		l.nextLocked()
	}
}

// sending is what a stream knows of its writes. Guarded by line.mu.
type sending struct {
	window int64 // that the neighbour gives it
	open   bool  // nothing is waited for any more: yamux knows why
	until  time.Time
	passed uint64 // bytes that were written

	peerClosed bool // the neighbour has closed the stream, so the window will not grow
}

// errPeerClosed wraps EPIPE, so that callers treat it like a write to a socket that the peer has closed.
var errPeerClosed = fmt.Errorf("stream closed by the peer: %w", syscall.EPIPE)

// Write waits for its turn, piece by piece.
func (s *stream) Write(b []byte) (total int, err error) {
	for len(b) > 0 {
		n, err := s.enter(len(b))
		if err != nil {
			return total, err
		}
		took := n
		n, err = s.Stream.Write(b[:took])
		if n < took {
			s.on.line.wrote(took - n) // these never will be
		}
		total, b = total+n, b[n:]
		if err != nil {
			return total, err
		}
	}
	return total, nil
}

// enter returns how much may be written now, and counts that.
func (s *stream) enter(bytes int) (int, error) {
	l := &s.on.line
	for {
		l.mu.Lock()
		n := min(int64(bytes), int64(l.most/4))
		if s.send.open || s.send.window > 0 && (l.queued < l.most || bytes <= short) {
			if !s.send.open {
				n = min(n, s.send.window)
				s.send.window -= n
			}
			s.send.passed += uint64(n)
			l.queued += int(n)
			l.mu.Unlock()
			return int(n), nil
		}
		if s.send.peerClosed && s.send.window <= 0 {
			l.mu.Unlock()
			return 0, errPeerClosed
		}
		turn, until := l.turn, s.send.until
		l.mu.Unlock()
		var late <-chan time.Time
		if !until.IsZero() {
			left := time.Until(until)
			if left <= 0 {
				return 0, os.ErrDeadlineExceeded
			}
			timer := time.NewTimer(left)
			defer timer.Stop()
			late = timer.C
		}
		select {
		case <-turn:
		case <-late:
		case <-s.on.session.CloseChan():
			s.release()
		}
	}
}

// more adds to the window.
func (s *stream) more(bytes int64) {
	l := &s.on.line
	l.mu.Lock()
	defer l.mu.Unlock()
	if s.send.window += bytes; bytes > 0 {
		l.nextLocked()
	}
}

// closedByPeer fails writes that wait for the window, now or later. yamux treats a FIN as a half-close and would let
// them wait, but a router that sends a FIN has finished with the stream. Writes that fit the window still succeed, so
// that a transit router does not abandon the last data of an orderly close.
func (s *stream) closedByPeer() {
	l := &s.on.line
	l.mu.Lock()
	defer l.mu.Unlock()
	s.send.peerClosed = true
	l.nextLocked()
}

// release has writes go on that would wait for ever.
func (s *stream) release() {
	l := &s.on.line
	l.mu.Lock()
	defer l.mu.Unlock()
	if !s.send.open {
		s.send.open = true
		l.nextLocked()
	}
}

// SetWriteDeadline is that of a net.Conn.
func (s *stream) SetWriteDeadline(t time.Time) error {
	l := &s.on.line
	l.mu.Lock()
	s.send.until = t
	l.nextLocked()
	l.mu.Unlock()
	return s.Stream.SetWriteDeadline(t)
}

// SetDeadline is that of a net.Conn.
func (s *stream) SetDeadline(t time.Time) error {
	if err := s.SetWriteDeadline(t); err != nil {
		return err
	}
	return s.SetReadDeadline(t)
}

// BytesSent is how many bytes of the stream have had their turn.
func (s *stream) BytesSent() uint64 {
	s.on.line.mu.Lock()
	defer s.on.line.mu.Unlock()
	return s.send.passed
}

var _ net.Conn = (*stream)(nil)
