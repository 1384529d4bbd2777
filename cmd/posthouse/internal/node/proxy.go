package node

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/pires/go-proxyproto"
)

// A connection from a trusted proxy must begin with a PROXY header, version 1 or 2, which gives the client's address. If the
// header were optional, a client could send a forged header through a proxy that sends none. The metrics listener is the
// exception, because some proxies send a header with their health checks (AWS's Network Load Balancer), and others do not
// (HAProxy). There the header is optional, and its address is ignored.
//
// The connection's own goroutine reads the header on first use, so a silent proxy does not block Accept. The client's address is
// used for logs and for fairness among client addresses, and grants no permissions. The header's destination address is ignored,
// because package httpapi's check against DNS rebinding depends on the real local address.
//
// We do not use proxyproto.Conn, because that wrapper would hide writev and the socket options from package endpoint, which does
// the AMQP I/O.

const proxyHeaderTimeout = 5 * time.Second

// proxyHeader is the result of reading the PROXY header of a socket.
type proxyHeader struct {
	isOptional bool

	once   sync.Once
	client net.Addr // nil if the header names no client, as in the proxy's own health checks
	rest   []byte   // bytes that were read beyond the header, and that socket.Read has not yet returned
	err    error
}

func isTrustedProxy(proxies []netip.Prefix, peer net.Addr) bool {
	ip := peer.(*net.TCPAddr).AddrPort().Addr().Unmap().WithZone("")
	return slices.ContainsFunc(proxies, func(p netip.Prefix) bool { return p.Contains(ip) })
}

// awaitProxyHeader reads the PROXY header on the first call, and returns c.proxy, which must not be nil. If the header is
// invalid, the socket is closed.
func (c *socket) awaitProxyHeader() *proxyHeader {
	h := c.proxy
	h.once.Do(func() {
		c.setBusy(false)
		// Use a timer, because a read deadline would overwrite any deadline that the caller has set on the socket.
		timeout := time.AfterFunc(proxyHeaderTimeout, func() { c.Close() })
		defer timeout.Stop()
		if h.err = h.read(c.TCPConn); h.err != nil {
			c.Close()
		}
		if errors.Is(h.err, errBadProxyHeader) {
			c.pools.log.Warn("closed a connection from a trusted proxy; make it send the PROXY protocol, or remove it from trusted-proxies",
				"remote", c.TCPConn.RemoteAddr().String(), "listener", c.LocalAddr().String(), "error", h.err)
		}
		if h.client != nil {
			c.setSource(h.client)
		}
	})
	return h
}

var errBadProxyHeader = errors.New("invalid PROXY header")

func (h *proxyHeader) read(from io.Reader) error {
	r := bufio.NewReaderSize(from, 256)
	if _, err := r.Peek(1); err != nil {
		return err // not a bad header: a TCP health check sends nothing
	}
	header, err := proxyproto.Read(r)
	switch {
	case h.isOptional && (err == nil || errors.Is(err, proxyproto.ErrNoProxyProtocol)):
	case err != nil:
		return fmt.Errorf("%w: %w", errBadProxyHeader, err)
	default:
		if client, _, ok := header.TCPAddrs(); ok && header.Command.IsProxy() {
			h.client = client
		}
	}
	h.rest, err = r.Peek(r.Buffered())
	return err
}

// readProxied reads what follows the PROXY header.
func (c *socket) readProxied(p []byte) (int, error) {
	h := c.awaitProxyHeader()
	if h.err != nil {
		return 0, h.err
	}
	if len(h.rest) == 0 {
		return c.TCPConn.Read(p)
	}
	n := copy(p, h.rest)
	h.rest = h.rest[n:]
	return n, nil
}

// RemoteAddr returns the client's address. On a connection from a trusted proxy, RemoteAddr blocks until the PROXY header is
// read.
func (c *socket) RemoteAddr() net.Addr {
	if c.proxy != nil && c.awaitProxyHeader().client != nil {
		return c.proxy.client
	}
	return c.TCPConn.RemoteAddr()
}
