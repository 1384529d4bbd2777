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
		// The interval may have been much longer than queueDelay, so its bytes are scaled down.
		perDelay := int(float64(l.written) * float64(queueDelay) / float64(now.Sub(l.since)))
		l.limit = min(max(perDelay, minQueue), maxQueue)
		l.written = 0
		l.since = now
	}
	l.queued -= bytes
	// Writers wait for the queue only while it is full, so only the end of that state wakes them.
	if full && l.queued < l.limit {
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
		total += n
		b = b[n:]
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
		// One piece takes at most a quarter of the queue, so that other streams get their turns.
		n := min(int64(bytes), int64(l.limit/4))
		queueAllows := l.queued < l.limit || bytes <= smallWrite
		// A stream without a window reserves nothing. Its bytes would block in yamux and fill the queue for all others.
		mayWrite := s.send.window > 0 && queueAllows
		if s.send.released || mayWrite {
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
		// wake is read under the same lock as the conditions, so no change after the unlock is missed.
		wake := l.wake
		deadline := s.send.deadline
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
			s.release() // the next round passes the write to yamux, which returns the error
		}
	}
}

// addWindow applies a window update.
func (s *stream) addWindow(bytes int64) {
	l := &s.tunnel.queue
	l.mu.Lock()
	defer l.mu.Unlock()
	s.send.window += bytes
	if bytes > 0 {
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
	l.wakeLocked() // a writer that is waiting must see the new deadline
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
