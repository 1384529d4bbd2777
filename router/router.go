package router

import (
	"context"
	"net"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/bridge"
	"github.com/posthouse/posthouse/router/internal/clients"
	"github.com/posthouse/posthouse/router/internal/edge"
	"github.com/posthouse/posthouse/router/internal/edgeserver"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/peering"
	"github.com/posthouse/posthouse/router/internal/syncutil"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Router is an AMQP 1.0 message router. Create it with New, then call Run.
type Router struct {
	cfg        Config
	store      store.Store
	drainStore func() // waits at shutdown for the store's outstanding work; may be nil

	clients *clients.Server
	bridges *bridge.Manager
	fwd     *forward.Forwarder
	peers   *peering.Peers
	anycast *anycast.Group
	edges   *edgeserver.Server
	uplink  *edge.Uplink // nil at an interior router
	inbox   inbox
}

// New returns a router for cfg, or an error if cfg is invalid.
func New(cfg Config) (*Router, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	registerer := prometheus.WrapRegistererWithPrefix("posthouse_router_", cfg.Registerer)
	r := &Router{cfg: cfg, inbox: inbox{wake: syncutil.NewSignal()}}
	r.fwd = forward.New(forward.Config{
		Node: cfg.Node, LinkCredit: cfg.LinkCredit, Memory: cfg.Memory, SubscriberWindow: cfg.SubscriberWindow, NodeWindow: nodeWindow,
		AddressMemory: cfg.AddressMemory, ActiveTicks: cfg.Testing.ActiveTicks, FlushTimeout: cfg.Testing.FlushTimeout,
		Guard: cfg.Guard, Logger: cfg.Logger, Registerer: registerer,
	})
	local := &wire.Local{
		Node: cfg.Node, Cluster: cfg.Cluster, Start: uint64(time.Now().UnixMicro()), MaxClientMessage: cfg.MaxMessageSize,
		StreamThreshold: cfg.StreamThreshold, StreamReadAhead: cfg.StreamReadAhead,
		IdleTimeout: cfg.PeerIdleTimeout, Budget: r.fwd.Budget, Logger: cfg.Logger,
		Guard: cfg.Guard,
	}
	r.peers = peering.New(peering.Config{
		Local: local, Forwarder: r.fwd, Peers: cfg.Peers, Connectors: cfg.Connectors,
		ClientAddresses: cfg.ClientAddresses, DrainTimeout: nodeWindow.Timeout, Secure: cfg.SecureTunnel,
		Dial: cfg.DialNode, Admit: r.admitRouter, ServeEdge: r.serveEdge, Deliver: r.inbox.deliver, OnChange: r.inbox.changed,
	})
	r.anycast = anycast.NewGroup(r.peers, cfg.Testing.NearTimeout)
	r.edges = edgeserver.New(edgeserver.Config{Local: local, Forwarder: r.fwd, Peers: r.peers})
	r.peers.Connect(r.anycast, r.edges)

	newBalancer := func(a *table.Address) table.Balancer { return r.anycast.NewBalancer(a, r.store.Distribution(a.Name)) }
	h := forward.Hooks{Network: r.peers, Upstream: r.peers, Edges: r.edges, NewBalancer: newBalancer}
	if cfg.Edge != nil {
		r.uplink = edge.New(edge.Config{
			Options: *cfg.Edge, Local: local, Forwarder: r.fwd, Deliver: r.inbox.deliver, OnChange: r.inbox.changed,
			FinishTimeout: cfg.Drain,
			Dial: func(ctx context.Context, address string) (net.Conn, error) {
				return r.cfg.DialNode(ctx, Peer{Address: address})
			},
		})
		h.Upstream = r.uplink
		h.Uplink = r.uplink
	}

	r.clients = r.newClients(registerer)
	r.clients.RegisterBoundGauges(cfg.Registerer)
	r.bridges = bridge.NewManager(bridge.Config{
		Limits: r.clients.EndpointConfig(), Router: r.clients.BridgeHost(), Dial: cfg.DialBroker, Logger: cfg.Logger, Registerer: cfg.Registerer,
	})
	if r.uplink != nil {
		r.SetStore(r.uplink, r.uplink.Drain)
	} else {
		r.SetStore(cfg.Store, nil)
	}
	r.fwd.Connect(h)
	cfg.Guard.Watch(r.authChanged)
	return r, nil
}

// newClients creates the server for client connections. r.fwd, r.peers, r.edges and, at an edge, r.uplink must already be set.
func (r *Router) newClients(registerer prometheus.Registerer) *clients.Server {
	cfg := &r.cfg
	return clients.New(clients.Config{
		Node: cfg.Node, Version: cfg.Version, VirtualHost: cfg.VirtualHost,
		Forwarder: r.fwd, Peers: r.peers, Edges: r.edges, Uplink: r.uplink,

		Guard: cfg.Guard, ClientTLS: cfg.ClientTLS, PlainWithoutTLS: cfg.PlainWithoutTLS,
		CertificateUser: cfg.CertificateUser, LoginContext: cfg.LoginContext,
		RequireCertificate: cfg.RequireCertificate, RequirePassword: cfg.RequirePassword,
		Admit: func(nc net.Conn) bool { return cfg.Admit(nc, ConnClient) },

		MaxFrameSize: cfg.MaxFrameSize, MaxMessageSize: cfg.MaxMessageSize,
		StreamThreshold: cfg.StreamThreshold, StreamReadAhead: cfg.StreamReadAhead,
		ChannelMax: cfg.ChannelMax, HandleMax: cfg.HandleMax,
		MaxConnections: cfg.MaxConnections, MaxLinks: cfg.MaxLinks, LinkCredit: cfg.LinkCredit,
		ConnectionMemory: cfg.ConnectionMemory, BufferMemory: cfg.BufferMemory,

		IdleTimeout: cfg.IdleTimeout, PeerIdleTimeout: cfg.PeerIdleTimeout, TransactionTimeout: cfg.TransactionTimeout,
		OutageTimeout: cfg.Testing.OutageTimeout, Drain: cfg.Drain, TimeScale: cfg.TimeScale,

		Logger: cfg.Logger, Registerer: registerer,
	})
}

// serveEdge passes an edge's connection from package peering to package clients. The indirection is needed because r.peers is
// created before r.clients.
func (r *Router) serveEdge(ctx context.Context, nc net.Conn) { r.clients.ServeEdge(ctx, nc) }

// admitRouter passes the connection of another router to Config.Admit.
func (r *Router) admitRouter(nc net.Conn, member bool) bool {
	if member {
		return r.cfg.Admit(nc, ConnMember)
	}
	return r.cfg.Admit(nc, ConnRouter)
}

// authChanged applies new users, roles and grants to everything that is connected.
func (r *Router) authChanged() {
	r.peers.GrantsChanged()
	r.edges.AuthChanged()
	r.clients.AuthChanged()
	r.fwd.Publishers.UsersChanged()
}

// policyChanged applies a new policy to everything that is connected.
func (r *Router) policyChanged() {
	r.fwd.Publishers.PolicyChanged()
	r.edges.PolicyChanged()
	r.clients.PolicyChanged()
}

// SetStore replaces Config.Store, for a store that cannot be built without the router's Network. It must be called before Run.
//
// The optional callback should block until the store has finished its outstanding work. Run calls it at shutdown, after the last
// client has disconnected and while the other nodes are still reachable.
func (r *Router) SetStore(s store.Store, drain func()) {
	r.store = s
	r.drainStore = drain
	r.fwd.Publishers.SetStore(s)
	r.edges.SetStore(s)
	r.clients.SetStore(s)
}

// SetEdgeState sets an edge's persistent state, and loads the policies from that state. It must be called before Run.
func (r *Router) SetEdgeState(s EdgeState) error { return r.uplink.SetState(s) }

// KnownTopics returns the addresses and patterns that have a non-durable subscriber, or have had one in the last ten minutes. A
// durable message to such an address is not rejected for lack of a subscriber.
func (r *Router) KnownTopics() []string { return r.fwd.Table.KnownTopics() }

// TopicsChanged returns a channel, for one receiver, that signals when KnownTopics should be saved again.
func (r *Router) TopicsChanged() <-chan struct{} { return r.fwd.Table.TopicsChanged() }

// RestoreTopics makes the KnownTopics of an earlier process known for ten minutes. It must be called before Run.
func (r *Router) RestoreTopics(names []string) { r.fwd.Table.RestoreTopics(names) }

// Announce publishes an encoded message to an address that begins with "$events.". The message goes to the current receivers at
// all routers, and to the store if the address has a durable subscription.
//
// Announce never blocks: when the store would make a publisher wait, Announce sends nothing and returns false. A partitioned
// router may send the message without storing it, and then counts the message as a gap for durable subscriptions.
//
// Announce takes ownership of payload. Calls must not be concurrent.
func (r *Router) Announce(address string, payload []byte) (sent bool, err error) {
	return r.fwd.Publishers.Announce(address, payload)
}

// SetPeers replaces Config.Peers. It may be called at any time, and does not block.
func (r *Router) SetPeers(peers []Peer) { r.peers.SetPeers(peers) }

// SetQueueAdmin lets clients manage queues through /management. Without a QueueAdmin, such requests get an error. SetQueueAdmin
// must be called before Run. Do not call it for an edge, because CheckNewQueue does not work there.
func (r *Router) SetQueueAdmin(queues store.QueueAdmin) { r.clients.SetQueueAdmin(queues) }

// CheckNewQueue returns an error if the address is a topic with non-durable subscribers, because a queue at the address would
// make these subscribers compete for messages. An edge cannot check that, and returns nil.
func (r *Router) CheckNewQueue(address string) *amqp.Error {
	return r.fwd.Publishers.CheckNewQueue(address)
}

// SetBridges sets the function that returns the bridges that this router must run. A bridge is one direction of a broker rule or
// forwarding rule. The router calls the function a few times per second, from one goroutine. SetBridges must be called before
// Run.
func (r *Router) SetBridges(assigned func() []model.Bridge) { r.bridges.SetAssigned(assigned) }

// Dial returns an in-process client connection for a user who has already logged in by other means than AMQP. The caller speaks
// AMQP without TLS or SASL, and must close the connection. The router treats the connection like the user's network connections.
// Dial fails only if ctx ends before Run has started.
func (r *Router) Dial(ctx context.Context, login *auth.Login) (net.Conn, error) {
	return r.clients.Dial(ctx, login)
}
