package tunnel

import (
	"encoding/binary"
	"net"
	"sync"
	"sync/atomic"

	"github.com/libp2p/go-yamux/v5"
)

// What has come on a stream and nobody has read is held here: up to 256 KiB, the least window that yamux knows, for each of thousands of streams. A router in between has it
// from one neighbour for another, and can't choose whose it is. So it is counted, and when there is too much of it the stream that holds the most is ended: its ends notice, and connect anew.

// held is what all streams of a router hold.
type held struct {
	most  int64
	count func(bytes int64) // tells whose memory it is; nil: nobody
	bytes atomic.Int64
	ended func(s *stream, bytes int64)

	mu  sync.Mutex
	all map[*stream]struct{}
}

func (h *held) add(bytes int64) (total int64) {
	if h.count != nil {
		h.count(bytes)
	}
	return h.bytes.Add(bytes)
}

// relieve ends the stream that holds the most.
func (h *held) relieve() {
	h.mu.Lock()
	var worst *stream
	most := int64(0)
	for s := range h.all {
		if n := s.holds(); n > most {
			worst, most = s, n
		}
	}
	h.mu.Unlock()
	if worst != nil && worst.forget() {
		h.ended(worst, most)
		go func() { // it may have to wait for the neighbour, whose carrier is read by who has called
			_ = worst.Stream.Reset()
			worst.release()
		}()
	}
}

// stream is one of yamux's that is counted. Its error for a deadline is that of all other connections, too: an engine that is woken by a deadline would take yamux's for the end.
type stream struct {
	*yamux.Stream
	on *carrier

	// The router's total changes together with held, so that a stream is out of it when any call to Close returns.
	mu   sync.Mutex
	held int64
	over bool

	send sending
}

// own begins to count what a stream holds.
func (k *carrier) own(s *yamux.Stream) *stream {
	x := &stream{Stream: s, on: k, send: sending{window: window}}
	h := k.held
	h.mu.Lock()
	h.all[x] = struct{}{}
	h.mu.Unlock()
	k.streams.Store(s.StreamID(), x)
	return x
}

// came counts what has come for the stream.
func (s *stream) came(bytes int64) {
	var total int64
	s.mu.Lock()
	if !s.over {
		s.held += bytes
		total = s.on.held.add(bytes)
	}
	s.mu.Unlock()
	if total > s.on.held.most {
		s.on.held.relieve()
	}
}

// took counts what was read.
func (s *stream) took(bytes int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	bytes = min(bytes, s.held) // what had come before it was counted is not known
	if bytes > 0 {
		s.held -= bytes
		s.on.held.add(-bytes)
	}
}

func (s *stream) holds() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.held
}

// forget ends the counting. False: it was over.
func (s *stream) forget() bool {
	s.mu.Lock()
	was := s.over
	s.on.held.add(-s.held)
	s.held, s.over = 0, true
	s.mu.Unlock()
	if was {
		return false
	}
	s.on.streams.Delete(s.StreamID())
	h := s.on.held
	h.mu.Lock()
	delete(h.all, s)
	h.mu.Unlock()
	return true
}

// counted is a connection that counts what goes over it, and looks at the frames. One goroutine of the session's writes all, one frame at a time, and another one reads.
type counted struct {
	net.Conn
	on      *carrier
	written atomic.Uint64
	heard   atomic.Uint64 // how much was read

	// Of what is read.
	head [12]byte // of a frame
	have int      // of that
	rest int      // of the frame's payload
}

// Frames of yamux are a version, a type, two bytes of flags, a stream, and how long the data is, or how much is added to the stream's window.
const (
	frameData   = 0
	frameWindow = 1
	flagFIN     = 4
	flagReset   = 8
)

func (c *counted) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	c.written.Add(uint64(n))
	if b[1] == frameData {
		c.on.line.wrote(len(b) - len(c.head))
	}
	return n, err
}

func (c *counted) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.heard.Add(uint64(n))
	for b := b[:n]; len(b) > 0; {
		if c.rest > 0 {
			skip := min(c.rest, len(b))
			b, c.rest = b[skip:], c.rest-skip
			continue
		}
		k := copy(c.head[c.have:], b)
		b, c.have = b[k:], c.have+k
		if c.have < len(c.head) {
			break
		}
		c.have = 0
		c.frame()
	}
	return n, err
}

// frame looks at the head of one that has come.
func (c *counted) frame() {
	kind, flags, length := c.head[1], binary.BigEndian.Uint16(c.head[2:]), binary.BigEndian.Uint32(c.head[8:])
	if kind == frameData {
		c.rest = int(length)
	}
	x, ok := c.on.streams.Load(binary.BigEndian.Uint32(c.head[4:]))
	if !ok || kind > frameWindow {
		return
	}
	switch s := x.(*stream); {
	case flags&flagReset != 0:
		s.release()
	case kind == frameData:
		s.came(int64(length))
	case flags&flagFIN != 0:
		s.closedByPeer()
	default:
		s.more(int64(length))
	}
}
