package endpoint

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// startHandshakeTimeout sets the socket's deadline to Config.HandshakeTimeout from now. If ctx is done, it aborts the handshake
// instead.
func (c *Conn) startHandshakeTimeout(ctx context.Context) {
	c.rd.handshakeDeadline = time.Now().Add(c.cfg.HandshakeTimeout)
	_ = c.socket.SetDeadline(c.rd.handshakeDeadline)
	if ctx.Err() != nil {
		c.abortHandshake()
	}
}

func (c *Conn) abortHandshake() { _ = c.socket.SetDeadline(time.Unix(1, 0)) }

// negotiate exchanges protocol headers and runs the TLS and SASL layers (2.2, 5.2, 5.3). It runs under the handshake
// deadline, before the writer starts.
func (c *Conn) negotiate(ctx context.Context) error {
	if t, ok := c.nc.(*tls.Conn); ok {
		if err := t.Handshake(); err != nil {
			return fmt.Errorf("%w: TLS: %w", ErrHandshake, err)
		}
	}
	if c.isClient {
		return c.negotiateClient()
	}
	h, err := c.rd.readHeader()
	if err == nil && h == amqp.HeaderTLS && c.cfg.TLS != nil && c.tlsState() == nil {
		if err := c.startTLS(); err != nil {
			return err
		}
		h, err = c.rd.readHeader()
	}
	if err == nil && h == amqp.HeaderSASL {
		if err := c.saslServer(ctx); err != nil {
			return err
		}
		h, err = c.rd.readHeader()
	} else if err == nil && h == amqp.HeaderAMQP {
		if !c.cfg.Authenticate.AllowNoSASL {
			return c.rejectHeader(h)
		}
		if err := c.checkUser("", "", ""); err != nil {
			_ = c.writeHandshake(amqp.HeaderSASL.Append(nil))
			return err
		}
	}
	if err != nil && !errors.Is(err, errNoHeader) {
		return err
	}
	if err != nil || h != amqp.HeaderAMQP {
		return c.rejectHeader(h)
	}
	return c.writeHandshake(amqp.HeaderAMQP.Append(nil))
}

// startTLS upgrades the connection after the peer has sent the TLS header (5.2.1).
func (c *Conn) startTLS() error {
	if err := c.writeHandshake(amqp.HeaderTLS.Append(nil)); err != nil {
		return err
	}
	rd := &c.rd
	buffered := append([]byte(nil), rd.chunk.b[rd.r:rd.w]...) // the peer may have pipelined its ClientHello
	rd.r = 0
	rd.w = 0
	t := tls.Server(WithPrefix(c.socket, buffered), c.cfg.TLS)
	if err := t.Handshake(); err != nil {
		if _, isCertificateError := errors.AsType[*tls.CertificateVerificationError](err); isCertificateError {
			// The error refers to the decoded certificate chain, which can be 75 times as large as what the peer sent. Keep only
			// the text, so that the chain is not held in memory while Conn.linger keeps the failed connection open.
			err = errors.New(err.Error())
		}
		return fmt.Errorf("%w: TLS: %w", ErrHandshake, err)
	}
	c.nc = t
	return nil
}

// WithPrefix returns a connection that first returns prefix, which was already read from nc, and then reads from nc.
func WithPrefix(nc net.Conn, prefix []byte) net.Conn { return &prefixedConn{nc, prefix} }

type prefixedConn struct {
	net.Conn
	prefix []byte
}

func (r *prefixedConn) Read(b []byte) (int, error) {
	if len(r.prefix) == 0 {
		return r.Conn.Read(b)
	}
	n := copy(b, r.prefix)
	r.prefix = r.prefix[n:]
	return n, nil
}

// NetConn returns the underlying connection.
func (r *prefixedConn) NetConn() net.Conn { return r.Conn }

// tlsState returns the TLS state of the connection, or nil if it does not use TLS.
func (c *Conn) tlsState() *tls.ConnectionState {
	t, ok := c.nc.(interface{ ConnectionState() tls.ConnectionState })
	if !ok {
		return nil
	}
	state := t.ConnectionState()
	return &state
}

// rejectHeader responds to an unsupported protocol header with a supported one (2.2), and returns the handshake error.
func (c *Conn) rejectHeader(h amqp.ProtocolHeader) error {
	want := amqp.HeaderSASL
	if c.cfg.Authenticate.AllowNoSASL {
		want = amqp.HeaderAMQP
	}
	_ = c.writeHandshake(want.Append(nil))
	return fmt.Errorf("%w: protocol header is %v", ErrHandshake, h)
}

func (c *Conn) negotiateClient() error {
	if c.cfg.SASL != nil {
		if err := c.exchangeHeader(amqp.HeaderSASL); err != nil {
			return err
		}
		if err := c.saslClient(); err != nil {
			return err
		}
	}
	return c.exchangeHeader(amqp.HeaderAMQP)
}

// exchangeHeader sends a protocol header and expects the same header in return.
func (c *Conn) exchangeHeader(want amqp.ProtocolHeader) error {
	if err := c.writeHandshake(want.Append(nil)); err != nil {
		return err
	}
	h, err := c.rd.readHeader()
	if err != nil {
		return err
	}
	if h != want {
		return fmt.Errorf("%w: protocol header is %v, want %v", ErrHandshake, h, want)
	}
	return nil
}

// writeHandshake writes b before the writer has started. It ignores the error if the peer has closed the socket, so that frames
// already received are still processed.
func (c *Conn) writeHandshake(b []byte) error {
	if _, err := c.nc.Write(b); err != nil && !closedByPeer(err) {
		return fmt.Errorf("%w: %w", ErrHandshake, err)
	}
	return nil
}

var errNoHeader = errors.New("not AMQP")

// readHeader reads a protocol header. The error wraps errNoHeader if the bytes are not a protocol header.
func (rd *reader) readHeader() (amqp.ProtocolHeader, error) {
	for rd.w-rd.r < amqp.ProtocolHeaderSize {
		if err := rd.fillHandshake(); err != nil {
			return amqp.ProtocolHeader{}, err
		}
	}
	h, err := amqp.ParseProtocolHeader(rd.chunk.b[rd.r:rd.w])
	if err != nil {
		return h, fmt.Errorf("%w: %w: %w", ErrHandshake, errNoHeader, err)
	}
	rd.r += amqp.ProtocolHeaderSize
	return h, nil
}

// fillHandshake reads more bytes from the socket during the handshake.
func (rd *reader) fillHandshake() error {
	rd.prepareBuffer()
	n, err := rd.c.nc.Read(rd.chunk.b[rd.w:])
	rd.w += n
	rd.bytes += uint64(n)
	if n == 0 && err != nil {
		return fmt.Errorf("%w: %w", ErrHandshake, err)
	}
	return nil
}

// lingerTimeout is how long a closing socket stays open, so that frames that were already sent can still be read.
const lingerTimeout = time.Second

// linger ends a failed handshake: it half-closes the socket and discards input for up to lingerTimeout. Closing with unread input
// would reset the connection, and the peer could miss the reason for the failure (5.1).
func (c *Conn) linger() {
	if w, ok := c.nc.(interface{ CloseWrite() error }); ok {
		_ = w.CloseWrite()
	} else {
		_ = c.nc.Close()
		return
	}
	_ = c.nc.SetReadDeadline(time.Now().Add(lingerTimeout))
	_, _ = io.Copy(io.Discard, c.nc)
}
