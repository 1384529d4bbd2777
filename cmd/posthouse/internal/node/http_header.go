package node

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync/atomic"
	"time"
)

// Package http limits a request's header in bytes, but not in items. Each line, and each comma-separated name in a Trailer line,
// allocates about 100 bytes, however short it is. Without logging in, a client could use half a MiB per connection, and break the
// node's memory bound (G7). So this file also limits the number of lines and commas in a header.

const (
	maxHeaderItems = 200
	// headerTimeout is the time limit for the TLS handshake of an HTTP connection, and then for reading each request's header.
	headerTimeout = 5 * time.Second
)

var errLongHeader = fmt.Errorf("the request's header has more than %d lines and commas", maxHeaderItems)

// httpListener wraps each accepted connection in an httpConn. The server's ConnState hook must call trackHeader.
type httpListener struct{ net.Listener }

// Accept implements net.Listener.
func (l httpListener) Accept() (net.Conn, error) {
	nc, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	c := &httpConn{Conn: nc}
	if secure, ok := nc.(*tls.Conn); ok {
		return httpsConn{c, secure}, nil
	}
	return c, nil
}

// httpConn fails a read if the header is still unfinished after maxHeaderItems lines and commas. The server then responds with
// status 400.
type httpConn struct {
	net.Conn
	pastHeader atomic.Bool
	items      atomic.Int64 // lines and commas read since the header began
}

// trackHeader tells a connection of an httpListener whether the server is reading a header.
func trackHeader(nc net.Conn, state http.ConnState) {
	nc.(interface{ setState(http.ConnState) }).setState(state)
}

func (c *httpConn) setState(state http.ConnState) {
	c.items.Store(0)
	c.pastHeader.Store(state == http.StateActive || state == http.StateHijacked)
}

// Read implements net.Conn.
func (c *httpConn) Read(p []byte) (int, error) {
	if c.pastHeader.Load() {
		return c.Conn.Read(p)
	}
	// Check the limit before reading, not after. One read may return both the end of the header and the start of the body, and
	// the body's lines and commas must not fail the request. If the server reads again while still in the header, all items
	// counted so far were part of the header.
	if c.items.Load() > maxHeaderItems {
		return 0, errLongHeader
	}
	n, err := c.Conn.Read(p)
	c.items.Add(int64(bytes.Count(p[:n], []byte("\n")) + bytes.Count(p[:n], []byte(","))))
	return n, err
}

// CloseWrite half-closes the connection, which the server does so that a client that is still writing receives the error
// response. The type assertion is safe, because both TCP and TLS connections have this method.
func (c *httpConn) CloseWrite() error { return c.Conn.(interface{ CloseWrite() error }).CloseWrite() }

// NetConn returns the underlying connection.
func (c *httpConn) NetConn() net.Conn { return c.Conn }

// httpsConn is an httpConn over TLS.
type httpsConn struct {
	*httpConn
	secure *tls.Conn
}

// ConnectionState completes the TLS handshake, as the server would for a bare *tls.Conn. The server calls ConnectionState once,
// before the first read. If the handshake fails, that read fails too.
func (c httpsConn) ConnectionState() tls.ConnectionState {
	ctx, cancel := context.WithTimeout(context.Background(), headerTimeout)
	defer cancel()
	err := c.secure.HandshakeContext(ctx)
	if notTLS, ok := errors.AsType[tls.RecordHeaderError](err); ok && notTLS.Conn != nil {
		_, _ = io.WriteString(notTLS.Conn, "HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n")
	}
	return c.secure.ConnectionState()
}
