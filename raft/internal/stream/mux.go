package stream

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"sync"
	"time"

	"github.com/posthouse/posthouse/storage/protocol"
)

// Mux shares one listener among all Raft groups and stream types. Each connection's TLS handshake and Preamble (the dialer's
// first message, which says what the connection is for) are read on a separate goroutine, so a silent client delays no other
// client.
type Mux struct {
	ln      net.Listener
	timeout time.Duration
	logger  *slog.Logger
	// see NewMux
	route func(c net.Conn, p Preamble) (handler func(net.Conn), a Response)

	ctx    context.Context // canceled by Close
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// NewMux starts to accept connections, and takes ownership of ln. timeout bounds each handshake. route is called concurrently,
// and returns a handler and the response to send. The handler then owns the connection; a nil handler refuses the connection.
func NewMux(ln net.Listener, timeout time.Duration, logger *slog.Logger,
	route func(net.Conn, Preamble) (func(net.Conn), Response)) *Mux {
	m := &Mux{ln: ln, timeout: timeout, logger: logger, route: route}
	m.ctx, m.cancel = context.WithCancel(context.Background())
	m.wg.Go(m.accept)
	return m
}

func (m *Mux) accept() {
	backoff := 5 * time.Millisecond
	for {
		c, err := m.ln.Accept()
		if err != nil {
			if m.ctx.Err() != nil || errors.Is(err, net.ErrClosed) {
				return
			}
			// The process is most likely out of file descriptors, which is temporary.
			m.logger.Warn("accept failed", "error", err)
			time.Sleep(backoff)
			backoff = min(2*backoff, time.Second)
			continue
		}
		backoff = 5 * time.Millisecond
		m.wg.Go(func() { m.serve(c) })
	}
}

func (m *Mux) serve(c net.Conn) {
	stop := context.AfterFunc(m.ctx, func() { _ = c.Close() })
	handler, err := m.handshake(c)
	if !stop() && err == nil {
		// The mux was closed during the handshake, and is closing the connection.
		err = net.ErrClosed
	}
	if err != nil {
		m.logger.Debug("connection refused", "remote", c.RemoteAddr().String(), "error", err)
		_ = c.Close()
		return
	}
	handler(c)
}

func (m *Mux) handshake(c net.Conn) (func(net.Conn), error) {
	if err := c.SetDeadline(time.Now().Add(m.timeout)); err != nil {
		return nil, err
	}
	p, err := readPreamble(c)
	if errors.Is(err, errPreamble) {
		// The bytes may be the start of a TLS handshake. Respond anyway, so that such a dialer can tell that this node is running
		// without TLS.
		_, _ = c.Write(Refuse(StatusRefused, err.Error()).append(nil))
	}
	if err != nil {
		return nil, err
	}
	handler, a := m.respond(c, p)
	if _, err := c.Write(a.append(nil)); err != nil {
		return nil, err
	}
	if handler == nil {
		return nil, &Refusal{a}
	}
	return handler, c.SetDeadline(time.Time{})
}

// respond routes a connection, unless the dialer shares no protocol version with this node.
func (m *Mux) respond(c net.Conn, p Preamble) (func(net.Conn), Response) {
	if _, err := protocol.Supported().Negotiate(p.Versions); err != nil {
		return nil, Refuse(StatusRefused, err.Error())
	}
	return m.route(c, p)
}

// Close stops accepting, closes connections that are still in the handshake, and waits for all goroutines. The handlers
// of routed connections must have been stopped first.
func (m *Mux) Close() {
	m.cancel()
	_ = m.ln.Close()
	m.wg.Wait()
}
