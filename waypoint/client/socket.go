package client

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"time"
)

const (
	// maxUnwritten is the number of buffered bytes at which Write blocks.
	maxUnwritten = 256 << 10
	// flushTimeout is how long Close waits for buffered bytes to be written.
	flushTimeout = time.Second
)

// socket is the connection that go-amqp reads and writes. It takes over timeouts and buffering:
//
//   - It ignores go-amqp's deadlines. go-amqp turns the deadline of any caller's context into that of the shared connection,
//     so one impatient caller could break it for all. Instead, a read fails when the node has been silent for too long.
//   - When a read fails, it releases a blocked writer. go-amqp would wait for its writer before it closed the connection, and
//     the writer for a frozen node.
//   - It joins small writes. go-amqp makes one system call per frame, which costs more than the rest of a small message.
type socket struct {
	net.Conn
	idleTimeout time.Duration
	// abort closes the TCP connection at once, so that reads and writes fail. It records the cause.
	abort func(cause error)

	mu        sync.Mutex
	changed   sync.Cond // signals a change to any of the fields below
	unwritten []byte
	closing   bool
	writeErr  error
	flushed   chan struct{} // closed when writeLoop has returned
}

func newSocket(nc net.Conn, idleTimeout time.Duration, abort func(cause error)) *socket {
	s := &socket{Conn: nc, idleTimeout: idleTimeout, abort: abort, flushed: make(chan struct{})}
	s.changed.L = &s.mu
	go s.writeLoop()
	return s
}

func (s *socket) SetDeadline(time.Time) error      { return nil }
func (s *socket) SetReadDeadline(time.Time) error  { return nil }
func (s *socket) SetWriteDeadline(time.Time) error { return nil }

func (s *socket) Read(b []byte) (int, error) {
	_ = s.Conn.SetReadDeadline(time.Now().Add(s.idleTimeout)) // on a closed connection, Read fails too
	n, err := s.Conn.Read(b)
	switch {
	case err == nil:
		return n, nil
	case errors.Is(err, os.ErrDeadlineExceeded):
		err = fmt.Errorf("the node has been silent for %v", s.idleTimeout)
	case errors.Is(err, io.EOF):
		err = errNodeClosed
	}
	s.abort(err)
	return n, err
}

var errNodeClosed = errors.New("the node closed the connection")

// Write copies b into the buffer. An error is that of an earlier write.
func (s *socket) Write(b []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.unwritten) >= maxUnwritten && s.writeErr == nil {
		s.changed.Wait()
	}
	if s.writeErr != nil {
		return 0, s.writeErr
	}
	s.unwritten = append(s.unwritten, b...)
	s.changed.Broadcast()
	return len(b), nil
}

// insertIf adds a frame between those of go-amqp, which writes each in one call. It returns the result of isValid, and
// lets no other frame come between that check and this one.
func (s *socket) insertIf(isValid func() bool, frame []byte) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !isValid() {
		return false
	}
	s.unwritten = append(s.unwritten, frame...)
	s.changed.Broadcast()
	return true
}

// writeLoop writes the buffer until a write fails, or the socket is closing and the buffer is empty.
func (s *socket) writeLoop() {
	defer close(s.flushed)
	s.mu.Lock()
	defer s.mu.Unlock()
	var spare []byte
	for s.writeErr == nil {
		switch {
		case len(s.unwritten) > 0:
			batch := s.unwritten
			s.unwritten = spare[:0]
			s.changed.Broadcast()
			s.mu.Unlock()
			_, err := s.Conn.Write(batch)
			s.mu.Lock()
			s.writeErr = err
			spare = batch
		case s.closing:
			s.writeErr = net.ErrClosed
		default:
			s.changed.Wait()
		}
	}
	s.changed.Broadcast()
}

// Close writes the buffered bytes, unless that takes longer than flushTimeout, and closes the connection.
func (s *socket) Close() error {
	s.mu.Lock()
	s.closing = true
	s.changed.Broadcast()
	s.mu.Unlock()
	select {
	case <-s.flushed:
	case <-time.After(flushTimeout):
	}
	s.abort(net.ErrClosed)
	return nil
}
