package router

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/edge"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/peering"
	"github.com/posthouse/posthouse/router/store"
)

// Config is what New needs. Zero fields other than Node and Clients take the defaults named.
type Config struct {
	Node    string // this node's name: its container-id, and how other nodes know it
	Cluster string // nodes of other clusters are refused
	Version string // told to clients in the open's properties

	Clients net.Listener // where clients connect; closed by Run
	Nodes   net.Listener // where other nodes connect; nil for a node that is alone
	Peers   []Peer       // other nodes that this one reaches by itself
	// Connectors are where other nodes are reached whose names are not known, and through these all that those reach.
	Connectors []Connector
	// Edge makes it an edge, which has neither Peers nor Connectors nor a Store. nil: it is none.
	Edge *Edge
	// MoreClients and MoreNodes are listeners like Clients and Nodes, Edges is one for edges alone. Closed by Run.
	MoreClients, Edges []net.Listener
	MoreNodes          []Listener

	// SecureClients is where clients connect whose TLS begins before AMQP: its connections are *tls.Conn. nil: nowhere. Closed by Run.
	SecureClients net.Listener
	// ClientAddresses is where clients reach this node, host:port by scheme (SchemeAMQP, ...): the other nodes name it to theirs, who may
	// fail over to it. nil: they name it to nobody.
	ClientAddresses map[string]string
	// WebSocketClients is where clients come by WebSocket; those of its connections that have come by TLS have *tls.Conn's method
	// ConnectionState. nil: nowhere. Closed by Run.
	WebSocketClients net.Listener
	// ClientTLS lets clients of Clients begin TLS with AMQP's header for it; nil: they can't.
	ClientTLS *tls.Config
	// DialNode connects to another node, within Config.PeerIdleTimeout. Default: TCP.
	DialNode func(ctx context.Context, p Peer) (net.Conn, error)

	// Admit is called when a connection has completed its handshake; if it returns false, the router refuses the
	// connection. The router itself does not bound the connections that are still in their handshake: the listeners
	// must. nc may wrap the listener's connection, which its NetConn method then returns. Default: admits all.
	Admit func(nc net.Conn, kind ConnKind) bool

	Store store.Store // default: NoStore

	Authenticate *endpoint.Authentication // default: everybody, as anonymous

	MaxFrameSize    uint32        // of clients; default 64 KiB
	MaxMessageSize  int64         // default 256 MiB
	StreamThreshold int64         // of clients: larger messages are handed on while they come in; more than MaxCaptured, default 2 MiB
	IdleTimeout     time.Duration // of clients; default 60 s
	ChannelMax      uint16        // default 1023
	HandleMax       uint32        // default 8191
	MaxConnections  int           // of clients; one more is closed with amqp:resource-limit-exceeded; default 10,000
	MaxLinks        int           // of all clients; one more is refused likewise; default 200,000
	LinkCredit      int           // messages that a publisher's link may have unanswered; default 1000
	Memory          int64         // payloads of all connections; default 512 MiB

	SubscriberWindow Window // what may wait for a client without credit; default 1000 messages, 16 MiB, 10 s
	NodeWindow       Window // likewise for another node; default 16384 messages, 64 MiB, 10 s

	// Drain is how long clients may be asked to leave, one after another, when the node stops. Default: all at once.
	Drain time.Duration

	PeerIdleTimeout time.Duration // a node silent for so long is not there; default 3 s
	TimeScale       int           // divides the default of PeerIdleTimeout, for tests; zero means 1
	activeTicks     int64         // see there; other only in tests
	nearTimeout     time.Duration // see there; other only in tests
	commitTimeout   time.Duration // see durable.watchCommitLocked; default 30 s

	Logger     *slog.Logger          // default: discards
	Registerer prometheus.Registerer // default: no metrics
}

// ConnKind is the kind of peer at the other end of a connection.
type ConnKind int

// Kinds of peers.
const (
	ConnClient ConnKind = iota
	ConnMember          // one of Config.Peers
	ConnRouter          // any other router, or an edge
)

// Listener is where connectors of other nodes come.
type Listener struct {
	net.Listener
	Cost uint32 // what a way that comes here costs at least; 0: what its connector says
}

// Validate says what is wrong with c.
func (c Config) Validate() error {
	switch {
	case c.Node == "" || strings.ContainsAny(c.Node, " \t\n/"):
		return fmt.Errorf("router: Config.Node is %q: it must be a name without blanks and slashes", c.Node)
	case c.Clients == nil:
		return errors.New("router: Config.Clients is nil")
	case len(c.Peers) > 0 && (c.Cluster == "" || c.Nodes == nil):
		return errors.New("router: a node with Peers needs a Cluster and a listener for Nodes")
	case len(c.Connectors) > 0 && c.Cluster == "":
		return errors.New("router: a node with Connectors needs a Cluster")
	case c.Edge != nil && (c.Cluster == "" || len(c.Edge.Uplinks) == 0 || c.Edge.DecodePolicies == nil || len(c.Peers)+len(c.Connectors) > 0 || c.Store != nil):
		return errors.New("router: an edge needs a Cluster, Edge.Uplinks and Edge.Read, and has no Peers, Connectors or Store")
	case slices.ContainsFunc(c.Connectors, func(x Connector) bool { return x.Address == "" || x.Cost == 0 }):
		return errors.New("router: a connector needs an Address and a Cost")
	case c.MaxConnections < 0 || c.MaxLinks < 0:
		return errors.New("router: negative cap in Config")
	case c.Drain < 0:
		return errors.New("router: negative Drain in Config")
	case c.StreamThreshold != 0 && c.StreamThreshold < forward.MaxInline:
		return errors.New("router: Config.StreamAbove is below MaxCaptured: what the store gets in one piece has to come in so")
	case c.LinkCredit < 0 || c.Memory < 0 || c.MaxMessageSize < 0:
		return errors.New("router: negative size in Config")
	}
	return nil
}

func (c Config) withDefaults() Config {
	setDefault(&c.MaxFrameSize, 64<<10)
	setDefault(&c.MaxMessageSize, 256<<20)
	setDefault(&c.StreamThreshold, 2<<20)
	setDefault(&c.IdleTimeout, time.Minute)
	setDefault(&c.ChannelMax, 1023)
	setDefault(&c.HandleMax, 8191)
	setDefault(&c.MaxConnections, 10_000)
	setDefault(&c.MaxLinks, 200_000)
	setDefault(&c.LinkCredit, 1000)
	setDefault(&c.Memory, 512<<20)
	setDefault(&c.SubscriberWindow, Window{Copies: 1000, Bytes: 16 << 20, Timeout: 10 * time.Second})
	setDefault(&c.NodeWindow, Window{Copies: 16384, Bytes: 64 << 20, Timeout: 10 * time.Second})
	setDefault(&c.PeerIdleTimeout, 3*time.Second/time.Duration(max(c.TimeScale, 1)))
	setDefault(&c.activeTicks, forward.ActiveTicks)
	setDefault(&c.nearTimeout, anycast.NearTimeout)
	setDefault(&c.commitTimeout, 30*time.Second)
	if c.Store == nil {
		c.Store = store.NoStore{}
	}
	if c.Admit == nil {
		c.Admit = func(net.Conn, ConnKind) bool { return true }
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

func setDefault[T comparable](p *T, def T) {
	var zero T
	if *p == zero {
		*p = def
	}
}

// Types that are defined by the router's components.
type (
	// Peer is another interior router whose name and address are configured.
	Peer = peering.Peer
	// Connector is the address of another interior router whose name is not configured.
	Connector = peering.Connector
	// Window bounds the copies of direct messages that may wait for one receiver.
	Window = forward.Window
	// Edge makes a router an edge router.
	Edge = edge.Edge
	// Policies are the address policies that an edge applies itself.
	Policies = edge.Policies
	// EdgeState persists what an edge needs while it is disconnected.
	EdgeState = edge.EdgeState
	// NodeInfo describes an interior router.
	NodeInfo = peering.NodeInfo
)

const (
	// Anonymous is the user name of clients that have not authenticated.
	Anonymous = forward.Anonymous
	// EventsPrefix begins the addresses that only nodes publish to. See Router.Announce.
	EventsPrefix = forward.EventsPrefix
)
