package endpoint

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// negotiate exchanges protocol headers, and does SASL (2.2, 5.3). It runs before there is a writer, within the deadline of the handshake.
func (c *Conn) negotiate() error {
	if t, ok := c.nc.(*tls.Conn); ok {
		if err := t.Handshake(); err != nil {
			return fmt.Errorf("%w: TLS: %w", ErrHandshake, err)
		}
	}
	if c.dialled {
		return c.negotiateClient()
	}
	h, err := c.rd.header()
	if err == nil && h == amqp.HeaderTLS && c.cfg.TLS != nil && c.tlsState() == nil {
		if err := c.startTLS(); err != nil {
			return err
		}
		h, err = c.rd.header()
	}
	if err == nil && h == amqp.HeaderSASL {
		if err := c.saslServer(); err != nil {
			return err
		}
		h, err = c.rd.header()
	} else if err == nil && h == amqp.HeaderAMQP {
		if !c.cfg.Authenticate.AllowNoSASL {
			return c.wrongHeader(h)
		}
		if err := c.checkUser("", "", ""); err != nil {
			_ = c.say(amqp.HeaderSASL.Append(nil))
			return err
		}
	}
	if err != nil && !errors.Is(err, errNoHeader) {
		return err
	}
	if err != nil || h != amqp.HeaderAMQP {
		return c.wrongHeader(h)
	}
	return c.say(amqp.HeaderAMQP.Append(nil))
}

// startTLS goes on inside TLS, behind the TLS header of the peer (5.2.1).
func (c *Conn) startTLS() error {
	if err := c.say(amqp.HeaderTLS.Append(nil)); err != nil {
		return err
	}
	rd := &c.rd
	early := append([]byte(nil), rd.chunk.b[rd.r:rd.w]...) // the peer needs no answer to go on
	rd.r, rd.w = 0, 0
	t := tls.Server(&replay{Conn: c.socket, early: early}, c.cfg.TLS)
	if err := t.Handshake(); err != nil {
		return fmt.Errorf("%w: TLS: %w", ErrHandshake, err)
	}
	c.nc = t
	return nil
}

// replay is a socket of which something was read too early.
type replay struct {
	net.Conn
	early []byte
}

func (r *replay) Read(b []byte) (int, error) {
	if len(r.early) == 0 {
		return r.Conn.Read(b)
	}
	n := copy(b, r.early)
	r.early = r.early[n:]
	return n, nil
}

// NetConn returns the underlying connection.
func (r *replay) NetConn() net.Conn { return r.Conn }

// tlsState is that of the connection; nil without TLS.
func (c *Conn) tlsState() *tls.ConnectionState {
	t, ok := c.nc.(interface{ ConnectionState() tls.ConnectionState })
	if !ok {
		return nil
	}
	state := t.ConnectionState()
	return &state
}

// wrongHeader answers a header that we can't go on with by one that we could (2.2).
func (c *Conn) wrongHeader(h amqp.ProtocolHeader) error {
	want := amqp.HeaderSASL
	if c.cfg.Authenticate.AllowNoSASL {
		want = amqp.HeaderAMQP
	}
	_ = c.say(want.Append(nil))
	return fmt.Errorf("%w: protocol header is %v", ErrHandshake, h)
}

func (c *Conn) negotiateClient() error {
	if c.cfg.SASL != nil {
		if err := c.exchange(amqp.HeaderSASL); err != nil {
			return err
		}
		if err := c.saslClient(); err != nil {
			return err
		}
	}
	return c.exchange(amqp.HeaderAMQP)
}

// exchange sends a protocol header and wants the same one back.
func (c *Conn) exchange(want amqp.ProtocolHeader) error {
	if err := c.say(want.Append(nil)); err != nil {
		return err
	}
	h, err := c.rd.header()
	if err != nil {
		return err
	}
	if h != want {
		return fmt.Errorf("%w: protocol header is %v, want %v", ErrHandshake, h, want)
	}
	return nil
}

// say writes during the handshake.
func (c *Conn) say(b []byte) error {
	if _, err := c.nc.Write(b); err != nil && !closedByPeer(err) {
		return fmt.Errorf("%w: %w", ErrHandshake, err)
	}
	return nil
}

var errNoHeader = errors.New("not AMQP")

// header reads a protocol header. The error wraps errNoHeader if there are bytes but they are none.
func (rd *reader) header() (amqp.ProtocolHeader, error) {
	for rd.w-rd.r < amqp.ProtocolHeaderSize {
		if err := rd.more(); err != nil {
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

// more reads during the handshake.
func (rd *reader) more() error {
	rd.makeRoom()
	n, err := rd.c.nc.Read(rd.chunk.b[rd.w:])
	rd.w += n
	rd.reads++
	rd.bytes += uint64(n)
	if n == 0 && err != nil {
		return fmt.Errorf("%w: %w", ErrHandshake, err)
	}
	return nil
}

// lingerFor is how long a peer that was turned away has to read why.
const lingerFor = time.Second

// linger keeps the socket until the peer has read what we said last: closing it with unread input would take that away from it (5.1).
func (c *Conn) linger() {
	if w, ok := c.nc.(interface{ CloseWrite() error }); ok {
		_ = w.CloseWrite()
	} else {
		_ = c.nc.Close()
		return
	}
	_ = c.nc.SetReadDeadline(time.Now().Add(lingerFor))
	_, _ = io.Copy(io.Discard, c.nc)
}

var _ interface{ CloseWrite() error } = (*net.TCPConn)(nil)
