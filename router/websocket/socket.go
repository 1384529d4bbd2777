package websocket

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"time"

	"github.com/coder/websocket"
)

const (
	// maxMessageSize is the size in bytes of the largest WebSocket message that a socket sends. It is below 64 KiB because Qpid
	// JMS rejects WebSocket frames of that size.
	maxMessageSize = 32 << 10
	readSize       = 16 << 10
	// closeTimeout is how long the peer has to respond to a close frame. Most peers have disconnected by then.
	closeTimeout = time.Second
)

// readBuffers holds the buffers of sockets that are reading a message. An idle socket has none.
var readBuffers = sync.Pool{New: func() any { return new([readSize]byte) }}

// errNotBinary ends a connection that sends text messages (section 2.4 of the binding).
var errNotBinary = errors.New("AMQP requires binary messages, not text")

// socket adapts a WebSocket to net.Conn. The library's own adapter is not usable, because it closes the connection when a read
// deadline passes, and package endpoint sets deadlines merely to wake its reading goroutine. So socket.receive copies the
// messages into a pipe, and read deadlines apply only to the pipe.
type socket struct {
	ws   *websocket.Conn
	raw  net.Conn // the underlying connection
	in   net.Conn // the read end of the pipe
	feed net.Conn // the write end of the pipe

	received chan struct{} // closed when receive has returned
	onClosed func()        // called after the socket has fully closed

	mu            sync.Mutex
	err           error // why reading has ended
	writing       bool
	writeDeadline time.Time
	closing       bool
}

// newSocket starts reading from ws. onClosed is called after Close, when the socket's last goroutine ends.
func newSocket(ws *websocket.Conn, raw net.Conn, onClosed func()) *socket {
	ws.SetReadLimit(-1) // Messages pass through a small buffer in pieces, so their size needs no limit.
	s := &socket{ws: ws, raw: raw, received: make(chan struct{}), onClosed: onClosed}
	s.in, s.feed = net.Pipe()
	go s.receive()
	return s
}

// receive copies incoming messages to the pipe until the connection ends.
func (s *socket) receive() {
	defer close(s.received)
	err := s.readMessages()
	s.mu.Lock()
	s.err = err
	s.mu.Unlock()
	if errors.Is(err, errNotBinary) {
		// Send this status before closing the pipe. Otherwise the reader would see the error and call Close first, and the peer
		// would get the normal status instead.
		s.closeWith(websocket.StatusUnsupportedData, err.Error())
	}
	s.feed.Close()
}

func (s *socket) readMessages() error {
	for {
		kind, r, err := s.ws.Reader(context.Background())
		switch {
		case websocket.CloseStatus(err) == websocket.StatusNormalClosure, websocket.CloseStatus(err) == websocket.StatusGoingAway:
			return io.EOF
		case err != nil:
			return err
		case kind != websocket.MessageBinary:
			return errNotBinary
		}
		if err := s.readMessage(r); err != nil {
			return err
		}
	}
}

func (s *socket) readMessage(r io.Reader) error {
	buf := readBuffers.Get().(*[readSize]byte)
	defer readBuffers.Put(buf)
	_, err := io.CopyBuffer(s.feed, r, buf[:])
	return err
}

// Read implements net.Conn.
func (s *socket) Read(b []byte) (int, error) {
	n, err := s.in.Read(b)
	if err == io.EOF {
		s.mu.Lock()
		err = s.err
		s.mu.Unlock()
	}
	return n, err
}

// Write implements net.Conn. It sends b as one message, or as several if b is large.
func (s *socket) Write(b []byte) (n int, err error) {
	s.setWriting(true)
	defer s.setWriting(false)
	for n < len(b) {
		m := b[n:min(len(b), n+maxMessageSize)]
		if err := s.ws.Write(context.Background(), websocket.MessageBinary, m); err != nil {
			return n, fmt.Errorf("write to WebSocket: %w", err)
		}
		n += len(m)
	}
	return n, nil
}

// setWriting marks the start or the end of a Write. The write deadline applies only during Write, so that an expired deadline
// cannot fail the pongs that the library sends.
func (s *socket) setWriting(writing bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.writing = writing
	if !s.closing {
		deadline := time.Time{}
		if writing {
			deadline = s.writeDeadline
		}
		_ = s.raw.SetWriteDeadline(deadline)
	}
}

// Close implements net.Conn. The close handshake continues in the background.
func (s *socket) Close() error {
	s.closeWith(websocket.StatusNormalClosure, "")
	return nil
}

func (s *socket) closeWith(code websocket.StatusCode, reason string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing {
		return
	}
	s.closing = true
	_ = s.raw.SetDeadline(time.Now().Add(closeTimeout))
	s.in.Close()
	go func() {
		defer s.onClosed()
		_ = s.ws.Close(code, reason)
		_ = s.raw.Close()
		<-s.received
	}()
}

// NetConn returns the underlying connection, like tls.Conn.NetConn. The caller must not read, write or close it.
func (s *socket) NetConn() net.Conn { return s.raw }

// LocalAddr implements net.Conn.
func (s *socket) LocalAddr() net.Addr { return s.raw.LocalAddr() }

// RemoteAddr implements net.Conn. It ignores headers such as X-Forwarded-For.
func (s *socket) RemoteAddr() net.Addr { return s.raw.RemoteAddr() }

// SetDeadline implements net.Conn.
func (s *socket) SetDeadline(t time.Time) error {
	return errors.Join(s.SetReadDeadline(t), s.SetWriteDeadline(t))
}

// SetReadDeadline implements net.Conn.
func (s *socket) SetReadDeadline(t time.Time) error { return s.in.SetReadDeadline(t) }

// SetWriteDeadline implements net.Conn.
func (s *socket) SetWriteDeadline(t time.Time) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.writeDeadline = t
	if !s.writing || s.closing {
		return nil
	}
	return s.raw.SetWriteDeadline(t)
}

// secureSocket is a socket over TLS.
type secureSocket struct {
	*socket
	state tls.ConnectionState
}

// ConnectionState returns the result of the TLS handshake.
func (s *secureSocket) ConnectionState() tls.ConnectionState { return s.state }
