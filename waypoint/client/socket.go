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

// socket is the connection that go-amqp reads and writes. It replaces go-amqp's handling of timeouts, and adds buffering:
//
//   - go-amqp applies the deadline of any caller's context to the shared connection, so one short deadline could break the
//     connection for all callers. socket ignores these deadlines. Instead, a read fails when the node has been silent for
//     idleTimeout.
//   - go-amqp waits for its writer before closing the connection, and the writer can be blocked by a frozen node. So when a read
//     fails, socket aborts the connection, which unblocks the writer.
//   - go-amqp makes one system call per frame, which costs more than all other work for a small message. socket coalesces small
//     writes.
type socket struct {
	net.Conn
	idleTimeout time.Duration
	// abort records the cause and closes the TCP connection at once, so that reads and writes fail.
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
	_ = s.Conn.SetReadDeadline(time.Now().Add(s.idleTimeout)) // this fails only on a closed connection, where Read fails too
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

// Write copies b into the buffer, and blocks while the buffer is full. writeLoop sends the bytes later, so an error from Write
// means that earlier bytes could not be sent.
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

// insertIf writes a frame that does not come from go-amqp, provided that isValid returns true, and reports whether it did. The
// check and the write are atomic. The frame never lands inside another frame, because go-amqp writes each frame with one call of
// Write.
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
