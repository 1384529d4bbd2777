package tunnel

import (
	"encoding/binary"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/libp2p/go-yamux/v5"

	"github.com/posthouse/posthouse/router/internal/syncutil"
)

// bufferAccount counts the bytes that a router has received on all its streams and has not yet read.
//
// Flow control alone does not bound this memory well enough: a neighbor may send 256 KiB (yamux's smallest window) on each of
// thousands of streams, and this router cannot refuse those bytes. So when the total exceeds the limit, the stream with the most
// unread bytes is reset, and the routers at the ends of that stream reconnect. For example, 256 stalled streams fill the default
// limit of 64 MiB.
type bufferAccount struct {
	limit int64
	count func(bytes int64) // called with each change of the total; may be nil
	bytes atomic.Int64
	all   syncutil.Set[*stream]
}

func (h *bufferAccount) add(bytes int64) (total int64) {
	if h.count != nil {
		h.count(bytes)
	}
	return h.bytes.Add(bytes)
}

// resetLargest resets the stream with the most unread bytes.
func (h *bufferAccount) resetLargest() {
	var worst *stream
	largest := int64(0)
	for _, s := range h.all.List() {
		if n := s.bufferedBytes(); n > largest {
			worst = s
			largest = n
		}
	}
	// Each tunnel has a reading goroutine, and several of them may pick the same stream at once. untrack returns true to only one
	// of them, so the stream is reset only once.
	if worst != nil && worst.untrack() {
		worst.tunnel.cfg.Logger.Warn("reset a stream because unread data exceeds the tunnel memory limit; its receiver is too slow",
			"neighbor", worst.tunnel.neighbor, "bytes", largest, "limit", h.limit)
		go func() { // Reset can block until the neighbor reads, which must not stall the tunnel's reading goroutine.
			_ = worst.Stream.Reset()
			worst.release()
		}()
	}
}

// stream is a yamux stream that counts its unread bytes and shares the tunnel's socket fairly with other streams. A stream
// reports a timeout as os.ErrDeadlineExceeded instead of yamux's own error, because package endpoint sets deadlines to wake its
// reading goroutine, and treats any other error as fatal.
type stream struct {
	*yamux.Stream
	tunnel *tunnel
	cost   uint64 // of the tunnels from this router to the destination; set only at the end that has opened the stream

	// mu guards buffered and untracked. It is held while the bufferAccount is updated, so that a second, concurrent Close cannot
	// return while the stream's bytes are still counted.
	mu        sync.Mutex
	buffered  int64
	untracked bool

	send sendState
}

// track wraps a yamux stream and starts counting its unread bytes.
func (k *tunnel) track(s *yamux.Stream) *stream {
	x := &stream{Stream: s, tunnel: k, send: sendState{window: window}}
	k.buffers.all.Add(x)
	k.streams.Store(s.StreamID(), x)
	return x
}

// onReceived counts bytes that have arrived, and resets a stream if the router's total exceeds the limit.
func (s *stream) onReceived(bytes int64) {
	var total int64
	s.mu.Lock()
	if !s.untracked {
		s.buffered += bytes
		total = s.tunnel.buffers.add(bytes)
	}
	s.mu.Unlock()
	// resetLargest locks every stream, including s, so s.mu must be released first.
	if total > s.tunnel.buffers.limit {
		s.tunnel.buffers.resetLargest()
	}
}

func (s *stream) onRead(bytes int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	bytes = min(bytes, s.buffered) // Bytes that arrived before tunnel.track was called were never counted, so do not subtract them.
	if bytes > 0 {
		s.buffered -= bytes
		s.tunnel.buffers.add(-bytes)
	}
}

func (s *stream) bufferedBytes() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.buffered
}

// untrack removes the stream from the tunnel and from the bufferAccount. It returns false if the stream was already untracked.
func (s *stream) untrack() bool {
	s.mu.Lock()
	was := s.untracked
	s.tunnel.buffers.add(-s.buffered)
	s.buffered = 0
	s.untracked = true
	s.mu.Unlock()
	if was {
		return false
	}
	s.tunnel.streams.Delete(s.StreamID())
	s.tunnel.buffers.all.Remove(s)
	return true
}

// meteredConn observes the traffic on a tunnel's connection, and parses the yamux frame headers to track each stream's unread bytes
// and send window. The yamux session has one reading goroutine and one writing goroutine, which writes one frame per call.
type meteredConn struct {
	net.Conn
	tunnel  *tunnel
	written atomic.Uint64

	opened   time.Time
	lastRead atomic.Int64 // the time.Duration from opened to the latest read that returned data

	// State of the incoming frame.
	head      [12]byte
	have      int // bytes of head that have arrived
	remaining int // payload bytes still to come
}

// A yamux frame header has a version, a type, 16 bits of flags, a stream ID, and the data length or window increment.
const (
	frameData   = 0
	frameWindow = 1
	flagFIN     = 4
	flagReset   = 8
)

func (c *meteredConn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	c.written.Add(uint64(n))
	if b[1] == frameData {
		// Only the payloads of data frames count in the write queue.
		c.tunnel.queue.wrote(len(b) - len(c.head))
	}
	return n, err
}

func (c *meteredConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if n > 0 {
		c.lastRead.Store(int64(time.Since(c.opened)))
	}
	// A read may end anywhere in a frame, so the position in the frame carries over to the next read.
	for b := b[:n]; len(b) > 0; {
		if c.remaining > 0 {
			skip := min(c.remaining, len(b))
			b = b[skip:]
			c.remaining -= skip
			continue
		}
		k := copy(c.head[c.have:], b)
		b = b[k:]
		c.have += k
		if c.have < len(c.head) {
			break
		}
		c.have = 0
		c.frame()
	}
	return n, err
}

// frame handles the incoming frame header in c.head, once all 12 bytes have arrived.
func (c *meteredConn) frame() {
	kind := c.head[1]
	flags := binary.BigEndian.Uint16(c.head[2:])
	length := binary.BigEndian.Uint32(c.head[8:])
	if kind == frameData {
		c.remaining = int(length)
	}
	x, ok := c.tunnel.streams.Load(binary.BigEndian.Uint32(c.head[4:]))
	if !ok || kind > frameWindow {
		return // The stream is not tracked, or the frame is a ping or go-away, which belongs to the session.
	}
	switch s := x.(*stream); {
	case flags&flagReset != 0:
		s.release()
	case kind == frameData:
		s.onReceived(int64(length))
	case flags&flagFIN != 0:
		s.closedByPeer()
	default:
		s.addWindow(int64(length))
	}
}
