package endpoint

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// Config configures a connection. Only ContainerID is required; any other field that is zero takes the documented default.
// [Accept] and [Client] copy the Config, so the same value can serve many connections, but the maps, slices and structs that the
// Config points to must not be modified afterwards.
type Config struct {
	// ContainerID identifies this container to the peer (2.7.1).
	ContainerID string
	// Hostname is the optional virtual host that a client requests in the open and sasl-init frames.
	Hostname string

	// MaxFrameSize is the largest frame that the peer may send, in bytes. The minimum is 512 and the default is 65536.
	MaxFrameSize uint32
	// ChannelMax is the highest channel number, one less than the maximum number of sessions. The default is 255.
	ChannelMax uint16
	// HandleMax is the highest link handle, one less than the maximum number of links per session. The default is 1023.
	HandleMax uint32
	// MaxLinks limits the links across all sessions. Further links are refused with amqp:resource-limit-exceeded. The
	// default is 4096.
	MaxLinks int
	// MaxRefusedLinks limits the links that were refused because of a resource limit and that the peer has not yet detached. A
	// further refusal ends the session, which stops a peer that keeps attaching without reading. The default is 64. After
	// Conn.LimitBuffers the count is not limited, because the user's account then pays for the memory of refused links. In both
	// cases, the names of refused links count toward MaxAttachBytes, which they may exceed by MaxRefusedLinks KiB.
	MaxRefusedLinks int
	// MaxAttachBytes limits the memory retained for the peer's open and for the begin and attach frames of live sessions and
	// links. Each frame counts as the larger of its encoded and decoded size. If a frame exceeds this limit or the limit of the
	// user's account (Conn.SetAccount), the link is refused or the session is ended with amqp:resource-limit-exceeded. The
	// default is 4 MiB.
	MaxAttachBytes int64
	// SessionWindow is the incoming window of each session, in transfer frames (2.5.6). The default is 2048.
	SessionWindow uint32
	// SendQueue and SendQueueBytes limit a Sender's unwritten deliveries, by count and by payload bytes. The defaults are 1024
	// and 1 MiB. Room in the peer's session window raises each limit, to at most five times the configured value. A single
	// message may exceed SendQueueBytes.
	//
	// When the queue is full, Send fails even if there is link credit. While the Budget is exhausted, the queue takes only a few
	// deliveries, unless Internal or Trunk is set.
	SendQueue      int
	SendQueueBytes int64
	// MaxMessageSize is the largest incoming message, in bytes, on links whose local attach sets no max-message-size.
	// The default is 100 MiB.
	MaxMessageSize uint64

	// StreamThreshold is the size in bytes above which the Handler gets a message while it is still arriving, as a [Stream]. Zero
	// disables streaming. [Receiver.SetStreamThreshold] overrides the threshold for a single link.
	StreamThreshold int64
	// StreamReadAhead delays passing a [Stream] to the Handler until the message is complete or exceeds this size in bytes. The
	// delay helps because the links that forward a complete Stream never wait for a slow sender. There is no delay if
	// StreamReadAhead is zero, or if memory is getting scarce ([Budget.UnderPressure]).
	StreamReadAhead int64
	// TransactionReadAhead is used instead of StreamReadAhead, if higher, for a message that belongs to a transaction.
	TransactionReadAhead int64
	// MaxStreamLag is how many received bytes of a Stream the slowest Tap (a read position in the Stream) may leave unread.
	// Beyond that, the engine applies backpressure by not renewing the sender's session window. The default is 1 MiB.
	MaxStreamLag int64
	// WindowBytes additionally limits the session window to about this many bytes, estimated from recent frame sizes. This bounds
	// how much more of a Stream can arrive after backpressure has begun. Zero means no limit.
	WindowBytes int64
	// WidenWindow lets a busy session add up to an eighth of the Budget's limit to WindowBytes, while that memory is free
	// (session_loan.go). Budget must be set.
	WidenWindow bool

	// IdleTimeout is how long the peer may send nothing before the connection is closed. The open frame advertises half of this
	// value (2.4.5). The default is 60 seconds; a negative value disables the timeout.
	IdleTimeout time.Duration
	// BusyTimeout extends IdleTimeout and WriteTimeout to this duration while the peer's host still responds at the TCP level.
	// WriteTimeout is not extended while the Budget is exhausted. The extension works only on Linux. Zero means no extension.
	BusyTimeout time.Duration
	// HandshakeTimeout limits the time from the start of Run to the peer's open, including TLS and SASL. A server restarts the
	// timeout after checking the credentials. The default is 10 seconds.
	HandshakeTimeout time.Duration
	// CloseTimeout limits the close handshake, whichever side starts it. The default is 5 seconds.
	CloseTimeout time.Duration
	// WriteTimeout limits a single write, which is at most a few hundred KiB, and so guarantees that memory queued for a peer is
	// eventually released. When the timeout expires, the connection is dropped. On Linux the timeout is extended while the peer
	// acknowledges at least 1 KiB per second, unless the Budget is exhausted.
	//
	// WriteTimeout also limits how long the reader pauses for a Stream that is not being read; the session is then ended. The
	// default is 30 seconds.
	WriteTimeout time.Duration

	// OfferedCapabilities and Properties are sent in the open frame.
	OfferedCapabilities []amqp.Symbol
	Properties          map[amqp.Symbol]any

	// TLS lets a server upgrade connections that start with the AMQP TLS header (5.2). If TLS is nil, such a client receives a
	// supported header and is disconnected. For TLS from the first byte, pass a *tls.Conn to Accept or Client instead; Run
	// performs the TLS handshake within HandshakeTimeout.
	TLS *tls.Config

	// SASL holds a client's credentials. If SASL is nil, the client skips the SASL layer.
	SASL *Credentials
	// Authenticate is a server's authentication policy. If Authenticate is nil, the server admits any client that uses ANONYMOUS
	// or skips SASL.
	Authenticate *Authentication

	// Budget is the memory limit shared with other connections. Nil means no limit.
	Budget *Budget
	// RequestCost is the number of tokens that a begin, an attach or a call to Conn.CountRequest takes from
	// account.Account.Overhead, the user's rate limit for work that moves no message. For comparison, a frame without effect,
	// such as a heartbeat, takes one token. When the tokens run out, the reader sleeps.
	RequestCost uint64
	// Internal marks a trusted connection between nodes. Such a connection is charged to the Budget but never pauses for memory,
	// is exempt from flood control (the rate limit on frames that move no message), and counts any received byte as activity for
	// IdleTimeout.
	Internal bool
	// Trunk marks a connection that carries the messages of many clients, which are throttled by the routers that they connect
	// to. The reader of a trunk pauses only when the Budget is exhausted. A trunk has no flood control, and no timeout for partly
	// received messages. Like an internal connection, a trunk counts any received byte as activity for IdleTimeout.
	Trunk bool
}

// isBetweenNodes reports whether the peer is another node, and not a client.
func (c *Config) isBetweenNodes() bool { return c.Internal || c.Trunk }

// Credentials are the SASL credentials of a client.
type Credentials struct {
	// User is the user name. If User is empty, the client uses ANONYMOUS. Otherwise the client uses the first of SCRAM-SHA-512,
	// SCRAM-SHA-256 and PLAIN that the server offers.
	User     string
	Password string
	// IsToken means that Password is a bearer token. The server must see the token itself, so the client uses PLAIN, even without
	// a User.
	IsToken bool
	// NoPlain rules out PLAIN, which reveals the password to the server and, without TLS, to the network.
	NoPlain bool
	// External makes a client with a TLS certificate use EXTERNAL instead of ANONYMOUS, if the server offers EXTERNAL.
	External bool
}

// Authentication is a server's authentication policy (5.3). The functions run on the connection's reader goroutine and may block.
// An error that wraps [ErrTemporary] closes the connection without a SASL outcome, so that the client reconnects. Any other error
// is reported with the SASL code "auth".
type Authentication struct {
	// Anonymous enables the ANONYMOUS mechanism for clients without an identity. A client with a certificate may be offered
	// ANONYMOUS even if Anonymous is false; see External.
	Anonymous bool
	// AllowNoSASL admits clients that skip the SASL layer. Such clients are treated as anonymous.
	AllowNoSASL bool
	// Check authenticates a client and returns its identity. mechanism is "ANONYMOUS", "PLAIN", or "" for a client that
	// skipped SASL. If Check is nil, PLAIN is not offered and anonymous clients get the empty identity.
	Check func(mechanism, user, password string) (identity string, err error)
	// PlainNeedsTLS restricts PLAIN, which sends the password in the clear, to TLS connections.
	PlainNeedsTLS bool
	// CheckCleartext, if set, may refuse a PLAIN password that has arrived without TLS. Check is then not called.
	CheckCleartext func(password string) error
	// SCRAM returns the stored keys of a user, whose name becomes the identity. mechanism is "SCRAM-SHA-256" or "SCRAM-SHA-512"
	// (RFC 7677). The result has an entry for each of the user's passwords, and all entries must have the same Salt and
	// Iterations. For an unknown user, SCRAM should return deterministic fake keys, so that clients cannot enumerate users. If
	// SCRAM is nil, neither mechanism is offered.
	SCRAM func(mechanism, user string) ([]SCRAMKeys, error)
	// External maps a TLS client certificate to an identity. Each of the verified chains begins with that certificate.
	// EXTERNAL is offered only if External is set and the client presented a certificate. ANONYMOUS is then offered too,
	// and gives the same identity.
	External func(chains [][]*x509.Certificate) (identity string, err error)
	// IsKnown, if set, reports whether Authentication.External has an identity for a certificate. If IsKnown returns false and
	// Anonymous is set, a client that presents the certificate and chooses ANONYMOUS is logged in anonymously, rather than by the
	// certificate.
	IsKnown func(chains [][]*x509.Certificate) bool
	// OnCertificate, if set, receives the verified chains of the client's TLS certificate, whatever the mechanism. OnCertificate
	// is called before Finish, and only if there is a certificate.
	OnCertificate func(chains [][]*x509.Certificate)
	// Finish, if set, receives the result of the client's SASL attempt and returns the final result, which may differ. Finish is
	// not called if the connection fails first.
	Finish func(err error) error
}

// SCRAMKeys are the values that a server stores instead of a password (RFC 5802, section 3). See [DeriveSCRAMKeys].
type SCRAMKeys struct {
	Salt                 []byte
	Iterations           int
	StoredKey, ServerKey []byte
	// OnVerified, if set, is called when a client has proved that it knows this password, before [Authentication.Finish].
	OnVerified func()
}

// ErrTemporary is wrapped by an [Authentication] error to say that the credentials could not be checked and the client
// may retry.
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
	defaultMaxStreamLag     = 1 << 20
	defaultIdleTimeout      = 60 * time.Second
	defaultHandshakeTimeout = 10 * time.Second
	defaultCloseTimeout     = 5 * time.Second
	defaultWriteTimeout     = 30 * time.Second
)

func (c Config) withDefaults() Config {
	c.MaxFrameSize = cmp.Or(c.MaxFrameSize, defaultMaxFrameSize)
	c.ChannelMax = cmp.Or(c.ChannelMax, defaultChannelMax)
	c.HandleMax = cmp.Or(c.HandleMax, defaultHandleMax)
	c.MaxLinks = cmp.Or(c.MaxLinks, defaultMaxLinks)
	c.MaxRefusedLinks = cmp.Or(c.MaxRefusedLinks, defaultMaxRefused)
	c.MaxAttachBytes = cmp.Or(c.MaxAttachBytes, defaultMaxAttachBytes)
	c.SessionWindow = cmp.Or(c.SessionWindow, defaultSessionWindow)
	c.SendQueue = cmp.Or(c.SendQueue, defaultSendQueue)
	c.SendQueueBytes = cmp.Or(c.SendQueueBytes, defaultSendQueueBytes)
	c.MaxMessageSize = cmp.Or(c.MaxMessageSize, defaultMaxMessageSize)
	c.MaxStreamLag = cmp.Or(c.MaxStreamLag, defaultMaxStreamLag)
	c.IdleTimeout = cmp.Or(c.IdleTimeout, defaultIdleTimeout)
	c.HandshakeTimeout = cmp.Or(c.HandshakeTimeout, defaultHandshakeTimeout)
	c.CloseTimeout = cmp.Or(c.CloseTimeout, defaultCloseTimeout)
	c.WriteTimeout = cmp.Or(c.WriteTimeout, defaultWriteTimeout)
	if c.Authenticate == nil {
		c.Authenticate = &Authentication{Anonymous: true, AllowNoSASL: true}
	}
	return c
}
