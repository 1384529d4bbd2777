package endpoint

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// Config is what one connection needs to know. The zero value of each field is replaced by the default named beside it; only
// ContainerID is mandatory. A Config may be used for many connections; it is not changed after Accept or Client.
type Config struct {
	// ContainerID names this node to the peer (2.7.1).
	ContainerID string
	// Hostname is the virtual host that a dialling side asks for, in open and sasl-init. May be empty.
	Hostname string

	// MaxFrameSize is the largest frame that the peer may send: 512 or more. Default 65536.
	MaxFrameSize uint32
	// ChannelMax is the highest channel, one less than the number of sessions. Default 255.
	ChannelMax uint16
	// HandleMax is the highest handle in a session, one less than the number of its links. Default 1023.
	HandleMax uint32
	// MaxLinks bounds the links of all sessions of the connection together; one more is refused with
	// amqp:resource-limit-exceeded. Default 4096.
	MaxLinks int
	// MaxRefusedLinks is how many links that were refused for want of room may wait for the peer's detach; one more ends its session: a peer that attaches on and on without reading
	// would have us answer for ever. Their names may take 1 KiB each beyond MaxAttachBytes. Default 64.
	MaxRefusedLinks int
	// MaxAttachBytes bounds what the peer's open, and the begins and attaches of all live sessions and links, take, which are kept: the size of
	// the frame or of what is free in form in memory, whichever is larger. Of all connections together they may take a quarter of the Budget. One more
	// is refused likewise, a session by its end. Default 4 MiB.
	MaxAttachBytes int64
	// SessionWindow is the number of transfer frames that the peer may send in a session ahead of our flow. Default 2048.
	SessionWindow uint32
	// SendQueue and SendQueueBytes bound the deliveries of a Sender that are not written, in number and in bytes of payload: so many
	// beyond what the peer's session window lets out at the moment, of which no more than four times as many count. Send takes no more,
	// whatever the peer's credit; a single message may be larger. Default 1024 and 1 MiB.
	SendQueue      int
	SendQueueBytes int64
	// MaxMessageSize is the largest incoming message on links whose attach answer does not set a smaller limit of its own.
	// Default 100 MiB.
	MaxMessageSize uint64

	// StreamThreshold is the size from which on an incoming message that is not all in is handed on as a [Stream], in bytes; 0: never.
	// Receiver.StreamAbove is for a single link.
	StreamThreshold int64
	// MaxStreamLag is how many bytes of a Stream may have come in and not gone out at the slowest of its readers before its sender gets no
	// more session window. Default 1 MiB.
	MaxStreamLag int64
	// WindowBytes bounds the session window in bytes as well: it is so many bytes of frames as large as those that came lately. That much may
	// still come in of a Stream that is held back. 0: no such bound.
	WindowBytes int64

	// IdleTimeout is how long the peer may be silent; it is told half of it (2.4.5). Default 60 s, negative: for ever.
	IdleTimeout time.Duration
	// HandshakeTimeout bounds the time from the socket to the peer's open. Default 10 s.
	HandshakeTimeout time.Duration
	// CloseTimeout bounds the wait for the peer's close after ours, and the time for ours after the peer's. Default 5 s.
	CloseTimeout time.Duration
	// WriteTimeout is how long a peer may take nothing of what is written; then it is dropped. One that takes at least 1 KiB a second has more time, on
	// Linux, unless the Budget is exhausted; elsewhere a write of a few hundred KiB is to be done by then. It is what guarantees that memory queued for a peer is
	// always released. Default 30 s.
	WriteTimeout time.Duration

	// OfferedCapabilities and Desired are the capabilities in our open, Properties its properties.
	OfferedCapabilities []amqp.Symbol
	DesiredCapabilities []amqp.Symbol
	Properties          map[amqp.Symbol]any

	// TLS lets clients of an accepting side that begin with the TLS header go on inside TLS (5.2); nil: they are told what is
	// spoken. For TLS from the first byte give Accept or Client a *tls.Conn: its handshake is done within the HandshakeTimeout.
	TLS *tls.Config

	// SASL is what a dialling side authenticates with; nil: no SASL layer.
	SASL *Credentials
	// Authenticate decides at an accepting side who may come in. nil: everybody who comes with ANONYMOUS.
	Authenticate *Authentication

	// Budget is the memory that payloads of all connections share. nil: unbounded.
	Budget *Budget
	// Internal marks a connection between nodes: it counts in the Budget but never waits for it, and whatever comes on it is a sign of life, also if it is no whole frame.
	Internal bool
}

// Credentials are what a dialling side authenticates with.
type Credentials struct {
	// User empty: ANONYMOUS. Else the best that the peer offers of SCRAM-SHA-512, SCRAM-SHA-256 and PLAIN.
	User     string
	Password string
}

// Authentication is the accepting side's policy. Its functions are asked on the reader goroutine of the connection, and may block for
// as long as the handshake may take. They return the identity of the user; an error that wraps ErrTemporary is told as such.
type Authentication struct {
	// Anonymous offers the mechanism ANONYMOUS.
	Anonymous bool
	// AllowNoSASL lets clients in that skip SASL and begin with the AMQP header. They count as anonymous.
	AllowNoSASL bool
	// Check is asked once per connection of a client that comes with ANONYMOUS, PLAIN, or "" without SASL. nil: anonymous clients
	// get the identity "", and PLAIN is not offered.
	Check func(mechanism, user, password string) (identity string, err error)
	// PlainNeedsTLS offers PLAIN, which shows the password, only inside TLS.
	PlainNeedsTLS bool
	// SCRAM returns what is kept of a user's password; the user's name is his identity. mechanism is "SCRAM-SHA-256" or
	// "SCRAM-SHA-512" (RFC 7677). For a user that does not exist it should make something up, always the same: else
	// anybody can find out who exists. nil: neither is offered.
	SCRAM func(mechanism, user string) (SCRAMKeys, error)
	// External says who it is that has shown a certificate, which TLS has verified. nil, or no such certificate: EXTERNAL is not offered.
	External func(certificate *x509.Certificate) (identity string, err error)
}

// SCRAMKeys is what is kept of a password (RFC 5802, 3). [MakeSCRAMKeys] makes them.
type SCRAMKeys struct {
	Salt                 []byte
	Iterations           int
	StoredKey, ServerKey []byte
}

// ErrTemporary is wrapped by an error of Authentication.Check if the credentials could not be looked at.
var ErrTemporary = errors.New("temporary failure")

const (
	defaultMaxFrameSize     = 64 << 10
	defaultChannelMax       = 255
	defaultHandleMax        = 1023
	defaultMaxLinks         = 4096
	defaultMaxRefused       = 64
	defaultMaxAttachBytes   = 4 << 20
	defaultSessionWindow    = 2048
	defaultSendQueue        = 1024
	defaultSendQueueBytes   = 1 << 20
	defaultMaxMessageSize   = 100 << 20
	defaultStreamHold       = 1 << 20
	defaultIdleTimeout      = 60 * time.Second
	defaultHandshakeTimeout = 10 * time.Second
	defaultCloseTimeout     = 5 * time.Second
	defaultWriteTimeout     = 30 * time.Second
)

// Validate tells what is wrong with a Config.
func (c *Config) Validate() error {
	switch {
	case c.ContainerID == "":
		return errors.New("endpoint: Config.ContainerID is empty")
	case c.MaxFrameSize != 0 && c.MaxFrameSize < amqp.MinMaxFrameSize:
		return fmt.Errorf("endpoint: Config.MaxFrameSize is %d, must be at least %d", c.MaxFrameSize, amqp.MinMaxFrameSize)
	case c.SendQueue < 0 || c.SendQueueBytes < 0:
		return errors.New("endpoint: negative SendQueue in Config")
	case c.StreamThreshold < 0 || c.MaxStreamLag < 0 || c.WindowBytes < 0:
		return errors.New("endpoint: negative size in Config")
	case c.HandshakeTimeout < 0 || c.CloseTimeout < 0 || c.WriteTimeout < 0:
		return errors.New("endpoint: negative timeout in Config")
	case c.IdleTimeout > 0 && c.IdleTimeout < 2*time.Millisecond:
		return fmt.Errorf("endpoint: Config.IdleTimeout is %v, must be at least 2ms", c.IdleTimeout)
	}
	return nil
}

func (c Config) withDefaults() Config {
	setDefault(&c.MaxFrameSize, defaultMaxFrameSize)
	setDefault(&c.ChannelMax, defaultChannelMax)
	setDefault(&c.HandleMax, defaultHandleMax)
	setDefault(&c.MaxLinks, defaultMaxLinks)
	setDefault(&c.MaxRefusedLinks, defaultMaxRefused)
	setDefault(&c.MaxAttachBytes, defaultMaxAttachBytes)
	setDefault(&c.SessionWindow, defaultSessionWindow)
	setDefault(&c.SendQueue, defaultSendQueue)
	setDefault(&c.SendQueueBytes, defaultSendQueueBytes)
	setDefault(&c.MaxMessageSize, defaultMaxMessageSize)
	setDefault(&c.MaxStreamLag, defaultStreamHold)
	setDefault(&c.IdleTimeout, defaultIdleTimeout)
	setDefault(&c.HandshakeTimeout, defaultHandshakeTimeout)
	setDefault(&c.CloseTimeout, defaultCloseTimeout)
	setDefault(&c.WriteTimeout, defaultWriteTimeout)
	if c.Authenticate == nil {
		c.Authenticate = &Authentication{Anonymous: true, AllowNoSASL: true}
	}
	return c
}

func setDefault[T comparable](p *T, def T) {
	var zero T
	if *p == zero {
		*p = def
	}
}
