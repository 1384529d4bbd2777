package router

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/clients"
	"github.com/posthouse/posthouse/router/internal/edge"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/multicast"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	"github.com/posthouse/posthouse/router/internal/peering"
)

// Config configures a Router. Node and Clients are required. Run closes all listeners.
//
// A router is either an interior router, which takes part in routing and forwards messages for other routers, or an edge, which
// only connects to one interior router at a time.
type Config struct {
	Node    string // this node's name in the network, and its AMQP container-id
	Cluster string // the cluster's name; nodes of other clusters are refused
	Version string // sent to clients in the open frame

	Clients net.Listener // accepts clients
	Nodes   net.Listener // accepts other routers and edges; nil for a standalone node
	Peers   []Peer       // the other members of the cluster; see Router.SetPeers
	// Connectors are the addresses of interior routers to connect to in addition to Peers. More distant routers are reached
	// through these connections.
	Connectors []Connector
	// Edge, if set, makes this an edge router. An edge has no Peers, Connectors or Store.
	Edge *Edge
	// MoreClients and MoreNodes are additional listeners like Clients and Nodes. The listeners in Edges accept only edge routers.
	MoreClients, Edges []net.Listener
	MoreNodes          []Listener

	// SecureClients accepts clients that start TLS before AMQP. It must return *tls.Conn, and may be nil.
	SecureClients net.Listener
	// ClientAddresses maps a scheme, such as SchemeAMQP, to the host:port at which clients reach this node. The other nodes send
	// these addresses to their clients for failover. The map may be nil.
	ClientAddresses map[string]string
	// WebSocketClients accepts clients over WebSocket, and may be nil. A connection that uses TLS must have a ConnectionState
	// method like *tls.Conn.
	WebSocketClients net.Listener
	// ClientTLS, if set, lets a client that connects to Clients upgrade to TLS by sending AMQP's TLS protocol header.
	ClientTLS *tls.Config
	// DialNode connects to another router, within PeerIdleTimeout. Default: plain TCP.
	DialNode func(ctx context.Context, p Peer) (net.Conn, error)
	// DialBroker connects to the host:port of an external broker, or of a hub (another cluster with which this cluster exchanges
	// messages). The router adds any TLS on top. Default: plain TCP.
	DialBroker func(ctx context.Context, address string) (net.Conn, error)

	// SecureTunnel adds TLS to a connection that other routers relay. It gets the name of the router at the far end, and whether
	// this router opened the connection. It must not block. Default: no TLS.
	SecureTunnel func(nc net.Conn, name string, dialed bool) net.Conn

	// Admit decides whether to accept a connection that has completed its handshake. nc may be a wrapper, whose NetConn method
	// returns the listener's connection. Default: admits all.
	//
	// The listeners must limit the connections that are still in their handshake, because the router does not.
	Admit func(nc net.Conn, kind ConnKind) bool
	// LoginContext derives the context of a client's login. If that context ends while the login is waiting, the login fails.
	// Default: returns ctx.
	LoginContext func(ctx context.Context, nc net.Conn) context.Context

	Store store.Store // default store.NoStore

	// VirtualHost is the only virtual host that RabbitMQ's clients may ask for; default "/".
	VirtualHost string

	// Guard authenticates and authorizes clients and routers. The default gives anonymous clients every permission.
	Guard *auth.Guard
	// PlainWithoutTLS offers SASL PLAIN, which sends the password in the clear, on connections without TLS.
	PlainWithoutTLS bool
	// CertificateUser returns the user that a client certificate names, given the certificate's verified chains.
	// If it is nil, SASL EXTERNAL is not offered.
	CertificateUser func(chains [][]*x509.Certificate) (string, error)
	// RequireCertificate makes every client present a certificate that names the user it logs in as. It needs CertificateUser,
	// and a Guard that requires logins.
	RequireCertificate bool
	// RequirePassword refuses a login whose only credential is a certificate. A JWT counts as a password.
	RequirePassword bool

	MaxFrameSize   uint32 // for clients; default 64 KiB
	MaxMessageSize int64  // default 256 MiB
	// A larger message is read as a stream of segments instead of into one buffer. At least 1 MiB; default 2 MiB.
	StreamThreshold int64
	// A streamed message is forwarded once it is complete, or once this many bytes have arrived. Default 16 MiB; at most
	// Memory/4.
	StreamReadAhead int64
	IdleTimeout     time.Duration // for clients; default 60 s
	ChannelMax      uint16        // default 1023
	HandleMax       uint32        // default 8191
	MaxConnections  int           // client connections; default 10,000
	MaxLinks        int           // links of all clients together; default 50,000
	LinkCredit      int           // messages that a publisher may have awaiting an outcome; default 1,000
	Memory          int64         // bytes of payloads in all connections; default 512 MiB

	ConnectionMemory int64 // bytes of clients' connections, sessions, links and transactions; default 1 GiB
	BufferMemory     int64 // bytes of clients' frame buffers; default 256 MiB, at least 32 frames
	AddressMemory    int64 // bytes of the addresses and patterns of the network's non-durable receivers; default 16 MiB

	// SubscriberWindow limits the direct messages (those forwarded without being stored) that wait for a subscriber without
	// credit, or in a temporary queue. Default: 16 MiB with an overhead of 512 bytes for each message, and 10 s.
	SubscriberWindow Window

	// TransactionTimeout is how long a transaction may stay open after its first message or outcome. Default: 5 minutes.
	TransactionTimeout time.Duration

	// Drain is the period within which clients finish their work and are disconnected, at shutdown and after SetDrained. Default:
	// all clients are disconnected at once.
	Drain time.Duration

	PeerIdleTimeout time.Duration // a router that is silent for this long is down; default 3 s
	TimeScale       int           // for tests: divides the default PeerIdleTimeout; zero means 1

	// Testing overrides limits that have no setting. Only tests may set it.
	Testing TestingOverrides

	Logger     *slog.Logger          // default: discard
	Registerer prometheus.Registerer // default: no metrics
}

// URL schemes of the client transports, for Config.ClientAddresses.
const (
	SchemeAMQP            = clients.SchemeAMQP
	SchemeAMQPS           = clients.SchemeAMQPS
	SchemeWebSocket       = clients.SchemeWebSocket
	SchemeSecureWebSocket = clients.SchemeSecureWebSocket
)

// nodeWindow bounds the copies of direct messages that are buffered for another router.
var nodeWindow = Window{Copies: 16384, Bytes: 64 << 20, Timeout: 10 * time.Second}

// ConnKind is the kind of peer at the other end of a connection.
type ConnKind int

// Kinds of peers.
const (
	ConnClient ConnKind = iota
	ConnMember          // one of Config.Peers
	ConnRouter          // any other router, or an edge
)

// Listener accepts the connections of other routers.
type Listener struct {
	net.Listener
	Cost uint32 // The minimum routing cost of these connections. With 0, the Connector.Cost of the connecting router applies.
}

// Validate returns an error if c is invalid.
func (c Config) Validate() error {
	switch {
	case c.Node == "" || strings.ContainsAny(c.Node, " \t\n/"):
		return fmt.Errorf("router: invalid Config.Node %q: must be non-empty and contain no whitespace or slashes", c.Node)
	case c.Clients == nil:
		return errors.New("router: Config.Clients is nil")
	case len(c.Peers) > 0 && (c.Cluster == "" || c.Nodes == nil):
		return errors.New("router: Config.Peers requires Cluster and Nodes")
	case len(c.Connectors) > 0 && c.Cluster == "":
		return errors.New("router: Config.Connectors requires Cluster")
	case c.Edge != nil && !c.fitsAnEdge():
		return errors.New("router: an edge requires Cluster, Edge.Uplinks and Edge.DecodePolicies, " +
			"and cannot have Peers, Connectors or Store")
	case slices.ContainsFunc(c.Connectors, func(x Connector) bool { return x.Address == "" || x.Cost == 0 }):
		return errors.New("router: a connector requires Address and Cost")
	case c.MaxConnections < 0 || c.MaxLinks < 0 || min(c.ConnectionMemory, c.BufferMemory, c.AddressMemory) < 0:
		return errors.New("router: Config.MaxConnections, MaxLinks, ConnectionMemory, BufferMemory and AddressMemory must not be negative")
	case c.Drain < 0 || c.TransactionTimeout < 0:
		return errors.New("router: Config.Drain and TransactionTimeout must not be negative")
	case c.StreamThreshold != 0 && c.StreamThreshold < delivery.MaxInline:
		return errors.New("router: Config.StreamThreshold must be at least 1 MiB")
	case c.LinkCredit < 0 || c.Memory < 0 || c.MaxMessageSize < 0:
		return errors.New("router: Config.LinkCredit, Memory and MaxMessageSize must not be negative")
	}
	return nil
}

func (c Config) withDefaults() Config {
	c.VirtualHost = cmp.Or(c.VirtualHost, "/")
	c.MaxFrameSize = cmp.Or(c.MaxFrameSize, 64<<10)
	c.MaxMessageSize = cmp.Or(c.MaxMessageSize, 256<<20)
	c.StreamThreshold = cmp.Or(c.StreamThreshold, 2<<20)
	c.IdleTimeout = cmp.Or(c.IdleTimeout, time.Minute)
	c.ChannelMax = cmp.Or(c.ChannelMax, 1023)
	c.HandleMax = cmp.Or(c.HandleMax, 8191)
	c.MaxConnections = cmp.Or(c.MaxConnections, 10_000)
	c.MaxLinks = cmp.Or(c.MaxLinks, 50_000)
	c.ConnectionMemory = cmp.Or(c.ConnectionMemory, 1<<30)
	c.BufferMemory = cmp.Or(c.BufferMemory, 256<<20)
	c.AddressMemory = cmp.Or(c.AddressMemory, 16<<20)
	c.LinkCredit = cmp.Or(c.LinkCredit, 1000)
	c.Memory = cmp.Or(c.Memory, 512<<20)
	c.StreamReadAhead = min(cmp.Or(c.StreamReadAhead, 16<<20), c.Memory/4)
	c.SubscriberWindow = cmp.Or(c.SubscriberWindow, Window{Bytes: 16 << 20, Overhead: 512, Timeout: 10 * time.Second})
	c.PeerIdleTimeout = cmp.Or(c.PeerIdleTimeout, 3*time.Second/time.Duration(max(c.TimeScale, 1)))
	c.Testing.ActiveTicks = cmp.Or(c.Testing.ActiveTicks, subscriber.ActiveTicks)
	c.Testing.FlushTimeout = cmp.Or(c.Testing.FlushTimeout, multicast.FlushTimeout)
	c.Testing.NearTimeout = cmp.Or(c.Testing.NearTimeout, anycast.NearTimeout)
	c.TransactionTimeout = cmp.Or(c.TransactionTimeout, 5*time.Minute)
	c.Testing.OutageTimeout = cmp.Or(c.Testing.OutageTimeout, 30*time.Second)
	if c.Store == nil {
		c.Store = store.NoStore{}
	}
	if c.Guard == nil {
		c.Guard = auth.NewGuard(auth.Config{Node: c.Node})
	}
	if c.SecureTunnel == nil {
		c.SecureTunnel = func(nc net.Conn, _ string, _ bool) net.Conn { return nc }
	}
	if c.LoginContext == nil {
		c.LoginContext = func(ctx context.Context, _ net.Conn) context.Context { return ctx }
	}
	if c.Admit == nil {
		c.Admit = func(net.Conn, ConnKind) bool { return true }
	}
	if c.DialBroker == nil {
		c.DialBroker = func(ctx context.Context, address string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp", address)
		}
	}
	if c.DialNode == nil {
		c.DialNode = func(ctx context.Context, p Peer) (net.Conn, error) {
			var d net.Dialer
			return d.DialContext(ctx, "tcp", p.Address)
		}
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return c
}

// Types that are defined by the router's components.
type (
	// Peer is another member of the cluster.
	Peer = peering.Peer
	// Connector is the address of another interior router. A Peer also gives the router's name, but a Connector does not.
	Connector = peering.Connector
	// Window bounds the copies of direct messages that may wait for one receiver.
	Window = buffer.Window
	// Edge makes a router an edge router.
	Edge = edge.Options
	// Policies are the address policies that an edge applies itself.
	Policies = edge.Policies
	// EdgeState persists what an edge needs while it is disconnected, such as the policies.
	EdgeState = edge.State
	// NodeInfo describes an interior router.
	NodeInfo = peering.NodeInfo
)

// fitsAnEdge reports whether c has all the fields that an edge needs, and none that only an interior router may have. c.Edge must
// be set.
func (c *Config) fitsAnEdge() bool {
	isComplete := c.Cluster != "" && len(c.Edge.Uplinks) > 0 && c.Edge.DecodePolicies != nil
	hasInteriorParts := len(c.Peers)+len(c.Connectors) > 0 || c.Store != nil
	return isComplete && !hasInteriorParts
}
