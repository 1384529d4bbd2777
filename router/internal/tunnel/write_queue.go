package tunnel

import (
	"fmt"
	"net"
	"os"
	"sync"
	"syscall"
	"time"
)

// A tunnel is one socket between two neighboring routers, over which the yamux library multiplexes many streams. Left alone,
// yamux would queue 1 MiB for the socket. On a slow link (256 kbit/s), pings and new streams would wait behind that data for half
// a minute. The write queue keeps the wait short:
//
//  1. A writer waits until the queued bytes are below writeQueue.limit. Small writes skip this wait.
//  2. The writer passes a piece of at most a quarter of the limit to yamux, and repeats step 1 for the rest.
//  3. The limit follows the socket's rate: it is the number of bytes that the socket sends in queueDelay.
//
// For example, the limit is 1 MB at 10 MB/s. At 256 kbit/s it is minQueue, which takes about 2 s to send.

const (
	minQueue   = 64 << 10 // bounds of writeQueue.limit, in bytes
	maxQueue   = 4 << 20
	queueDelay = 100 * time.Millisecond // the time in which a full queue should drain
	smallWrite = 1 << 10                // writes up to this size do not wait for the queue
	window     = 256 << 10              // each stream's initial send window, in bytes
)

// writeQueue counts the bytes that a tunnel's streams have passed to yamux, and that yamux has not yet written to the socket.
type writeQueue struct {
	mu      sync.Mutex
	wake    chan struct{} // closed and replaced when a waiting writer may proceed
	queued  int
	limit   int       // writers wait while queued is at least limit
	written int       // bytes written to the socket in the current interval
	since   time.Time // start of the current interval
}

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
		// The interval may have been much longer than queueDelay, so scale the byte count to queueDelay.
		perDelay := int(float64(l.written) * float64(queueDelay) / float64(now.Sub(l.since)))
		l.limit = min(max(perDelay, minQueue), maxQueue)
		l.written = 0
		l.since = now
	}
	l.queued -= bytes
	// Writers wait only for a full queue, so a wake-up is needed only when the queue stops being full.
	if full && l.queued < l.limit {
		l.wakeLocked()
	}
}

// sendState is a stream's write state. It is guarded by writeQueue.mu.
type sendState struct {
	window   int64 // remaining send window, in bytes
	released bool  // the stream has ended, so writes skip all waits and fail in yamux
	deadline time.Time
	sent     uint64 // bytes written

	peerClosed bool // the neighbor has closed the stream, so the window will not grow
}

// errPeerClosed wraps EPIPE, so that callers treat it like a write to a socket that the peer has closed.
var errPeerClosed = fmt.Errorf("stream closed by the peer: %w", syscall.EPIPE)

// Write writes b in pieces. Each piece waits for the stream's send window and for room in the tunnel's queue.
func (s *stream) Write(b []byte) (total int, err error) {
	for len(b) > 0 {
		n, err := s.reserve(len(b))
		if err != nil {
			return total, err
		}
		reserved := n
		n, err = s.Stream.Write(b[:reserved])
		if n < reserved {
			s.tunnel.queue.wrote(reserved - n) // Remove the unwritten bytes from the queue, because they will never reach the socket.
		}
		total += n
		b = b[n:]
		if err != nil {
			return total, err
		}
	}
	return total, nil
}

// reserve waits until the stream may write at least part of the given number of bytes. It adds that part to the queue, and
// returns the part's size.
func (s *stream) reserve(bytes int) (int, error) {
	l := &s.tunnel.queue
	for {
		l.mu.Lock()
		// A piece takes at most a quarter of the queue, so that other streams can write in between.
		n := min(int64(bytes), int64(l.limit/4))
		queueAllows := l.queued < l.limit || bytes <= smallWrite
		// A stream must also wait for its send window (the bytes that the neighbor's flow control still allows). Otherwise the
		// stream's bytes would block inside yamux while they count as queued, and leave no room for other streams.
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
		// l.wake is read under the same lock as the conditions above, so that a change after the unlock is not missed.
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
			s.release() // the next iteration passes the write to yamux, which returns the error
		}
	}
}

// addWindow enlarges the stream's send window after the neighbor has sent a window update.
func (s *stream) addWindow(bytes int64) {
	l := &s.tunnel.queue
	l.mu.Lock()
	defer l.mu.Unlock()
	s.send.window += bytes
	if bytes > 0 {
		l.wakeLocked()
	}
}

// closedByPeer handles the neighbor's FIN. A router that sends a FIN reads no more, so the send window will never grow. yamux
// would let a write wait for the window anyway, so such a write must fail here.
//
// Writes that fit the window still succeed. A router that relays the stream would react to a failed write by closing both
// directions, and would discard the last data that the neighbor sent before the FIN.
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
