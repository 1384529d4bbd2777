package tunnel

import (
	"encoding/binary"
	"net"
	"sync"
	"sync/atomic"

	"github.com/libp2p/go-yamux/v5"

	"github.com/posthouse/posthouse/router/internal/syncutil"
)

// bufferAccount counts the unread bytes of all streams of a router.
//
// Each of thousands of streams may buffer 256 KiB, which is yamux's smallest window, and a transit router cannot refuse
// those bytes. So when the total exceeds the limit, the stream with the most is reset, and its ends reconnect.
type bufferAccount struct {
	limit int64
	count func(bytes int64) // Config.Count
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
	// The readers of several tunnels may pick the same stream. untrack returns true to only one of them.
	if worst != nil && worst.untrack() {
		worst.tunnel.cfg.Logger.Warn("reset a stream because unread data exceeds the tunnel memory limit; its receiver is too slow",
			"neighbor", worst.tunnel.neighbor, "bytes", largest, "limit", h.limit)
		go func() { // Reset can block on the neighbor, and the caller is the tunnel's reader
			_ = worst.Stream.Reset()
			worst.release()
		}()
	}
}

// stream is a yamux stream with memory accounting and fair writes. It returns os.ErrDeadlineExceeded for timeouts,
// because the AMQP engine uses deadlines to wake its reader and treats other errors as fatal.
type stream struct {
	*yamux.Stream
	tunnel *tunnel

	// The router's total changes together with buffered, so that a stream is out of it when any call to Close returns.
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

// onReceived counts bytes that have arrived.
func (s *stream) onReceived(bytes int64) {
	var total int64
	s.mu.Lock()
	if !s.untracked {
		s.buffered += bytes
		total = s.tunnel.buffers.add(bytes)
	}
	s.mu.Unlock()
	// resetLargest locks every stream, including this one, so it runs after the unlock.
	if total > s.tunnel.buffers.limit {
		s.tunnel.buffers.resetLargest()
	}
}

// onRead uncounts bytes that were read.
func (s *stream) onRead(bytes int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	bytes = min(bytes, s.buffered) // bytes that arrived before track were never counted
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

// untrack stops counting. It returns false if counting had already stopped.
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

// meteredConn counts the bytes on a tunnel's connection and inspects its yamux frame headers. The session has one
// writing goroutine, which writes one frame per call, and one reading goroutine.
type meteredConn struct {
	net.Conn
	tunnel  *tunnel
	written atomic.Uint64
	read    atomic.Uint64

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
		// The queue counts only the payload of data frames.
		c.tunnel.queue.wrote(len(b) - len(c.head))
	}
	return n, err
}

func (c *meteredConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.read.Add(uint64(n))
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

// frame handles a complete incoming frame header.
func (c *meteredConn) frame() {
	kind := c.head[1]
	flags := binary.BigEndian.Uint16(c.head[2:])
	length := binary.BigEndian.Uint32(c.head[8:])
	if kind == frameData {
		c.remaining = int(length)
	}
	x, ok := c.tunnel.streams.Load(binary.BigEndian.Uint32(c.head[4:]))
	if !ok || kind > frameWindow {
		return // the stream is not tracked, or the frame is a ping or go-away, which belongs to the session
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
