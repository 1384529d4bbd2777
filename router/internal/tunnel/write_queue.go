package tunnel

import (
	"fmt"
	"net"
	"os"
	"sync"
	"syscall"
	"time"
)

// All streams of a tunnel share one socket, and yamux would queue 1 MiB for it. On a slow link, pings and new streams
// would then wait for half a minute. So each writer waits until the queue is short, and small writes skip the wait.

const (
	minQueue   = 64 << 10 // bounds of the queue limit, in bytes
	maxQueue   = 4 << 20
	queueDelay = 100 * time.Millisecond // the limit is what the socket sends in this time
	smallWrite = 1 << 10                // a write up to this size does not wait for the queue
	window     = 256 << 10              // the initial send window of each stream
)

// writeQueue counts the bytes that a tunnel's streams have passed to yamux and that have not reached the socket.
type writeQueue struct {
	mu      sync.Mutex
	wake    chan struct{} // closed and replaced when a waiting writer may proceed
	queued  int
	limit   int       // for queued
	written int       // bytes written to the socket in this interval
	since   time.Time // start of the interval
}

// wakeLocked wakes all waiting writers.
func (l *writeQueue) wakeLocked() {
	close(l.wake)
	l.wake = make(chan struct{})
}

// wrote removes bytes from the queue, and adapts the limit to the socket's rate.
func (l *writeQueue) wrote(bytes int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	full := l.queued >= l.limit
	l.written += bytes
	if now := time.Now(); now.Sub(l.since) >= queueDelay {
		l.limit = min(max(int(float64(l.written)*float64(queueDelay)/float64(now.Sub(l.since))), minQueue), maxQueue)
		l.written, l.since = 0, now
	}
	if l.queued -= bytes; full && l.queued < l.limit {
		l.wakeLocked()
	}
}

// sendState is a stream's write state. It is guarded by writeQueue.mu.
type sendState struct {
	window   int64 // remaining send window
	released bool  // the stream has ended; writes go straight to yamux, which returns the error
	deadline time.Time
	sent     uint64 // bytes written

	peerClosed bool // the neighbor has closed the stream, so the window will not grow
}

// errPeerClosed wraps EPIPE, so that callers treat it like a write to a socket that the peer has closed.
var errPeerClosed = fmt.Errorf("stream closed by the peer: %w", syscall.EPIPE)

// Write writes b in pieces, and waits for the window and the queue before each.
func (s *stream) Write(b []byte) (total int, err error) {
	for len(b) > 0 {
		n, err := s.reserve(len(b))
		if err != nil {
			return total, err
		}
		reserved := n
		n, err = s.Stream.Write(b[:reserved])
		if n < reserved {
			s.tunnel.queue.wrote(reserved - n) // these bytes will never reach the socket
		}
		total, b = total+n, b[n:]
		if err != nil {
			return total, err
		}
	}
	return total, nil
}

// reserve waits until some of the bytes may be written, and returns how many it has added to the queue.
func (s *stream) reserve(bytes int) (int, error) {
	l := &s.tunnel.queue
	for {
		l.mu.Lock()
		n := min(int64(bytes), int64(l.limit/4))
		if s.send.released || (s.send.window > 0 && (l.queued < l.limit || bytes <= smallWrite)) {
			if !s.send.released {
				n = min(n, s.send.window)
				s.send.window -= n
			}
			s.send.sent += uint64(n)
			l.queued += int(n)
			l.mu.Unlock()
			return int(n), nil
		}
		if s.send.peerClosed && s.send.window <= 0 {
			l.mu.Unlock()
			return 0, errPeerClosed
		}
		wake, deadline := l.wake, s.send.deadline
		l.mu.Unlock()
		var expired <-chan time.Time
		if !deadline.IsZero() {
			left := time.Until(deadline)
			if left <= 0 {
				return 0, os.ErrDeadlineExceeded
			}
			expired = time.After(left)
		}
		select {
		case <-wake:
		case <-expired:
		case <-s.tunnel.session.CloseChan():
			s.release()
		}
	}
}

// addWindow applies a window update.
func (s *stream) addWindow(bytes int64) {
	l := &s.tunnel.queue
	l.mu.Lock()
	defer l.mu.Unlock()
	if s.send.window += bytes; bytes > 0 {
		l.wakeLocked()
	}
}

// closedByPeer fails writes that wait for the window, now or later. yamux treats a FIN as a half-close and would let
// them wait, but a router that sends a FIN has finished with the stream. Writes that fit the window still succeed, so
// that a transit router does not abandon the last data of an orderly close.
func (s *stream) closedByPeer() {
	l := &s.tunnel.queue
	l.mu.Lock()
	defer l.mu.Unlock()
	s.send.peerClosed = true
	l.wakeLocked()
}

// release unblocks the writers of a stream that has ended.
func (s *stream) release() {
	l := &s.tunnel.queue
	l.mu.Lock()
	defer l.mu.Unlock()
	if !s.send.released {
		s.send.released = true
		l.wakeLocked()
	}
}

func (s *stream) SetWriteDeadline(t time.Time) error {
	l := &s.tunnel.queue
	l.mu.Lock()
	s.send.deadline = t
	l.wakeLocked()
	l.mu.Unlock()
	return s.Stream.SetWriteDeadline(t)
}

func (s *stream) SetDeadline(t time.Time) error {
	if err := s.SetWriteDeadline(t); err != nil {
		return err
	}
	return s.SetReadDeadline(t)
}

// BytesSent returns the number of bytes that the stream has passed to yamux.
func (s *stream) BytesSent() uint64 {
	s.tunnel.queue.mu.Lock()
	defer s.tunnel.queue.mu.Unlock()
	return s.send.sent
}

var _ net.Conn = (*stream)(nil)
