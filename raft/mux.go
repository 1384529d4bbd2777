package raft

import (
	"errors"
	"log/slog"
	"net"
	"sync"
	"time"
)

// mux shares one listener among all groups and stream types. Each connection's TLS handshake and preamble are read on
// its own goroutine, so a silent client delays no other.
type mux struct {
	ln      net.Listener
	timeout time.Duration
	logger  *slog.Logger
	// route returns the handler for a preamble, and the response to send. The handler runs on the connection's
	// goroutine and owns the connection. A nil handler refuses it.
	route func(p preamble) (handler func(net.Conn), a handshakeResponse)

	mu      sync.Mutex
	pending map[net.Conn]struct{}
	closed  bool
	wg      sync.WaitGroup
}

func newMux(ln net.Listener, timeout time.Duration, logger *slog.Logger, route func(preamble) (func(net.Conn), handshakeResponse)) *mux {
	m := &mux{ln: ln, timeout: timeout, logger: logger, route: route, pending: map[net.Conn]struct{}{}}
	m.wg.Add(1)
	go m.accept()
	return m
}

func (m *mux) accept() {
	defer m.wg.Done()
	backoff := 5 * time.Millisecond
	for {
		c, err := m.ln.Accept()
		if err != nil {
			if m.isClosed() || errors.Is(err, net.ErrClosed) {
				return
			}
			// Most likely out of file descriptors, which is temporary.
			m.logger.Warn("accept failed", "error", err)
			time.Sleep(backoff)
			backoff = min(2*backoff, time.Second)
			continue
		}
		backoff = 5 * time.Millisecond
		if !m.admit(c) {
			_ = c.Close()
		}
	}
}

func (m *mux) admit(c net.Conn) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return false
	}
	m.pending[c] = struct{}{}
	m.wg.Add(1)
	go m.serve(c)
	return true
}

func (m *mux) serve(c net.Conn) {
	defer m.wg.Done()
	handler, err := m.handshake(c)
	m.mu.Lock()
	delete(m.pending, c)
	if m.closed && handler != nil {
		handler, err = nil, net.ErrClosed
	}
	m.mu.Unlock()
	if handler == nil {
		if err != nil {
			m.logger.Debug("connection refused", "remote", c.RemoteAddr().String(), "error", err)
		}
		_ = c.Close()
		return
	}
	handler(c)
}

func (m *mux) handshake(c net.Conn) (func(net.Conn), error) {
	if err := c.SetDeadline(time.Now().Add(m.timeout)); err != nil {
		return nil, err
	}
	p, err := readPreamble(c)
	if err != nil {
		return nil, err
	}
	handler, a := m.route(p)
	if _, err := c.Write(a.append(nil)); err != nil {
		return nil, err
	}
	if handler == nil {
		return nil, &refusal{a}
	}
	return handler, c.SetDeadline(time.Time{})
}

func (m *mux) isClosed() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.closed
}

// close stops accepting, closes connections that are still in the handshake, and waits for all goroutines. The handlers
// of routed connections must have been stopped first.
func (m *mux) close() {
	m.mu.Lock()
	m.closed = true
	for c := range m.pending {
		_ = c.Close()
	}
	m.mu.Unlock()
	_ = m.ln.Close()
	m.wg.Wait()
}
