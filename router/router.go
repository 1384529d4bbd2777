package router

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/bridge"
	"github.com/posthouse/posthouse/router/internal/edge"
	"github.com/posthouse/posthouse/router/internal/edgeserver"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/management"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/peering"
	"github.com/posthouse/posthouse/router/internal/syncutil"
	"github.com/posthouse/posthouse/router/internal/txn"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/storage/tick"
)

// Router is an AMQP 1.0 message router. Create it with New, then call Run.
type Router struct {
	cfg        Config
	store      store.Store
	drainStore func() // see SetStore; may be nil
	metrics    *clientMetrics

	fwd     *forward.Forwarder
	peers   *peering.Peers
	anycast *anycast.Group
	edges   *edgeserver.Server
	uplink  *edge.Uplink // nil at an interior router
	inbox   inbox

	transactions *txn.Manager
	bridges      *bridge.Manager
	management   *management.Service

	ledger      *account.Ledger
	parsing     account.Slots // for selectors that are not charged yet
	ratesMu     sync.Mutex    // keeps setRates from applying an older policy after a newer one
	drainMu     sync.Mutex    // keeps SetDrained from undoing the setLeaving of a shutdown
	drainer     *drainer
	policyGate  *policyGate
	connections connectionList
	local       chan localConn             // from Dial to Run
	queueLinks  syncutil.Set[*durableLink] // the receivers of queues
	quorum      quorumWatch
	absence     absenceWatch
}

// New returns a router for cfg, or an error if cfg is invalid.
func New(cfg Config) (*Router, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	registerer := prometheus.WrapRegistererWithPrefix("posthouse_router_", cfg.Registerer)
	r := &Router{
		cfg: cfg, metrics: newClientMetrics(registerer), drainer: newDrainer(cfg.Node), policyGate: newPolicyGate(),
		inbox: inbox{wake: syncutil.NewSignal()}, local: make(chan localConn),
	}
	r.fwd = forward.New(forward.Config{
		Node: cfg.Node, LinkCredit: cfg.LinkCredit, Memory: cfg.Memory, SubscriberWindow: cfg.SubscriberWindow, NodeWindow: nodeWindow,
		AddressMemory: cfg.AddressMemory, ActiveTicks: cfg.activeTicks, FlushTimeout: cfg.flushTimeout,
		Guard: cfg.Guard, Logger: cfg.Logger, Registerer: registerer,
	})
	r.SetQueueAdmin(nil)
	r.quorum = quorumWatch{node: cfg.Node, partitionedFor: r.partitionedFor}
	r.absence = absenceWatch{peerTimeout: cfg.PeerIdleTimeout, partitionedFor: r.partitionedFor}
	r.ledger = r.newLedger()
	r.parsing.Count = 1
	registerer.MustRegister(newUsageMetrics(r.Usage))
	r.registerBoundGauges()
	r.transactions = txn.NewManager(r.fwd.Publishers, cfg.TransactionTimeout, registerer)
	r.bridges = r.newBridges()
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
	r.anycast = anycast.NewGroup(r.peers, cfg.nearTimeout)
	r.edges = edgeserver.New(edgeserver.Config{Local: local, Forwarder: r.fwd, Peers: r.peers})
	r.peers.Connect(r.anycast, r.edges)

	newBalancer := func(a *table.Address) table.Balancer { return r.anycast.NewBalancer(a, r.store.Distribution(a.Name)) }
	h := forward.Hooks{Network: r.peers, Upstream: r.peers, Edges: r.edges, NewBalancer: newBalancer}
	if cfg.Edge == nil {
		r.SetStore(cfg.Store, nil)
	} else {
		r.uplink = edge.New(edge.Config{
			Options: *cfg.Edge, Local: local, Forwarder: r.fwd, Deliver: r.inbox.deliver, OnChange: r.inbox.changed,
			FinishTimeout: cfg.Drain,
			Dial: func(ctx context.Context, address string) (net.Conn, error) {
				return r.cfg.DialNode(ctx, Peer{Address: address})
			},
		})
		h.Upstream = r.uplink
		h.Uplink = r.uplink
		r.SetStore(r.uplink, r.uplink.Drain)
	}
	r.fwd.Connect(h)
	cfg.Guard.Watch(r.authChanged)
	return r, nil
}

// SetStore replaces Config.Store, for a store that needs the router's Network to be built. It must be called before
// Run. drain may be nil. Run calls it at shutdown, after the last client has gone and while the other nodes are still
// reachable, and it should return when the store has flushed its outstanding work.
func (r *Router) SetStore(s store.Store, drain func()) {
	r.store = s
	r.drainStore = drain
	r.fwd.Publishers.SetStore(s)
	r.edges.SetStore(s)
	r.transactions.SetStore(s)
}

// SetEdgeState gives an edge its persistent state and loads the policies from it. Call it before Run.
func (r *Router) SetEdgeState(s EdgeState) error { return r.uplink.SetState(s) }

// Announce publishes an encoded message to an address that begins with "$events.". The message goes to the current
// receivers at all routers, and to the store if the address has a durable subscription. Announce returns false and sends
// nothing while the store makes publishes wait. A partitioned router may send the message without storing it, and count
// it as a gap. Announce takes ownership of payload and does not block. Calls must not be concurrent.
func (r *Router) Announce(address string, payload []byte) (sent bool, err error) {
	return r.fwd.Publishers.Announce(address, payload)
}

// Run serves until ctx is done or a listener fails, and must be called only once. It then shuts down from the outside
// in: it refuses new clients, lets the existing ones finish their work within Config.Drain, closes them with
// amqp:connection:forced, drains the store, and disconnects from the other nodes.
func (r *Router) Run(ctx context.Context) error {
	clients, stopClients := context.WithCancel(context.WithoutCancel(ctx))
	defer stopClients()
	internal, stopInternal := context.WithCancel(context.WithoutCancel(ctx))
	defer stopInternal()
	r.store.OnAdmissionChange(r.fwd.Publishers.AdmissionChanged)
	r.store.OnPressure(r.fwd.Publishers.PressureChanged)
	r.store.OnPolicy(func() {
		r.fwd.Publishers.PolicyChanged()
		r.edges.PolicyChanged()
		r.detachStaleLinks(r.policyGate.update(r.store.PolicyOrigin()))
		for _, a := range r.ledger.Accounts() {
			r.setRates(a)
		}
	})
	r.store.OnQueue(r.queueCreated)
	origin := r.store.PolicyOrigin()
	r.policyGate.update(origin)
	failed := make(chan error, 4+len(r.cfg.MoreClients)+len(r.cfg.MoreNodes)+len(r.cfg.Edges))
	serve := func(ctx context.Context, l net.Listener, conn func(context.Context, net.Conn)) {
		if err := accept(ctx, l, conn); err != nil {
			failed <- fmt.Errorf("accept on %s: %w", l.Addr(), err)
			stopClients()
		}
	}
	var outer, inner sync.WaitGroup
	inner.Go(func() { r.policyGate.run(internal, origin, r.cfg.TimeScale) })
	inner.Go(func() { r.tick(internal) })
	inner.Go(func() { r.absence.run(internal) })
	inner.Go(func() { r.fwd.Publishers.Run(internal) })
	inner.Go(func() { r.inbox.run(internal, r.cfg.Node) })
	inner.Go(func() { r.peers.Run(internal) })
	inner.Go(func() { r.edges.Run(internal) })
	if r.uplink != nil {
		inner.Go(func() { r.uplink.Run(internal) })
	}
	for _, l := range append([]Listener{{Listener: r.cfg.Nodes}}, r.cfg.MoreNodes...) {
		if l.Listener != nil {
			inner.Go(func() {
				serve(internal, l, func(ctx context.Context, nc net.Conn) { r.peers.Accept(ctx, nc, l.Cost) })
			})
		}
	}
	for _, l := range r.cfg.Edges {
		inner.Go(func() { serve(internal, l, r.peers.AcceptEdge) })
	}
	serveClients := func(l net.Listener, scheme func(net.Conn) string) {
		if l != nil {
			outer.Go(func() {
				serve(clients, l, func(ctx context.Context, nc net.Conn) { r.serveClient(ctx, nc, scheme(nc)) })
			})
		}
	}
	for _, l := range append([]net.Listener{r.cfg.Clients}, r.cfg.MoreClients...) {
		serveClients(l, func(net.Conn) string { return SchemeAMQP })
	}
	serveClients(r.cfg.SecureClients, func(net.Conn) string { return SchemeAMQPS })
	serveClients(r.cfg.WebSocketClients, webSocketScheme)
	outer.Go(func() { r.acceptLocal(clients) })
	outer.Go(func() { r.bridges.Run(clients) })

	select {
	case <-ctx.Done():
		r.drainClients(clients)
	case <-clients.Done():
	}
	stopClients()
	outer.Wait()
	r.drainer.closeAll() // including edges, whose publishes must not reach a closed store
	if r.drainStore != nil {
		r.drainStore()
	}
	stopInternal()
	inner.Wait()
	r.fwd.Close()
	if r.uplink != nil {
		r.uplink.Close()
	}

	select {
	case err := <-failed:
		return err
	default:
		return nil
	}
}

// drainClients lets the clients finish their work, and closes their connections gradually.
func (r *Router) drainClients(ctx context.Context) {
	r.drainMu.Lock()
	r.setLeaving(true)
	if _, open := r.drainer.state(); open > 0 {
		r.cfg.Logger.Info("draining client connections", "connections", open, "within", r.cfg.Drain)
	}
	finished := r.drainer.stop(context.WithoutCancel(ctx), r.cfg.Drain)
	r.drainMu.Unlock()
	select {
	case <-finished:
	case <-ctx.Done():
	}
}

// setLeaving tells the other routers whether to send new clients and requests elsewhere.
func (r *Router) setLeaving(leaving bool) {
	r.fwd.Table.SetLeaving(leaving)
	r.peers.SetDraining(leaving)
}

// SetPeers replaces Config.Peers. It may be called at any time, and does not block.
func (r *Router) SetPeers(peers []Peer) { r.peers.SetPeers(peers) }

// SetDrained makes the router move its clients and edges to other nodes as at shutdown and refuse new ones, or accept them
// again. A drained router keeps its connections to the interior routers. SetDrained may be called at any time, and
// does not block.
func (r *Router) SetDrained(drained bool) {
	r.drainMu.Lock()
	defer r.drainMu.Unlock()
	if !r.drainer.setDrained(drained, r.cfg.Drain) {
		return
	}
	r.setLeaving(drained)
	if drained {
		r.cfg.Logger.Info("node is drained: moving its clients and edges to other nodes", "within", r.cfg.Drain)
	} else {
		r.cfg.Logger.Info("node accepts clients and edges again")
	}
}

// Drained returns the last value given to SetDrained, and the number of open connections of clients and edges.
func (r *Router) Drained() (drained bool, connections int) { return r.drainer.state() }

// SkipDrain makes Run close all client connections at once at shutdown, regardless of Config.Drain. It may be called at
// any time, and repeatedly.
func (r *Router) SkipDrain() { r.drainer.skip() }

// accept serves each connection of a listener on its own goroutine. It returns when ctx is done and all have ended.
func accept(ctx context.Context, l net.Listener, serve func(context.Context, net.Conn)) error {
	stop := context.AfterFunc(ctx, func() { l.Close() })
	defer stop()
	var wg sync.WaitGroup
	defer wg.Wait()
	for pause := time.Duration(0); ; {
		nc, err := l.Accept()
		switch {
		case ctx.Err() != nil:
			if err == nil {
				nc.Close()
			}
			return nil
		case errors.Is(err, net.ErrClosed):
			return err
		case err != nil: // probably temporary, such as running out of file descriptors
			pause = min(max(2*pause, 5*time.Millisecond), time.Second)
			tick.Sleep(ctx, pause)
			continue
		}
		pause = 0
		wg.Go(func() { serve(ctx, nc) })
	}
}

// serveClient serves a client's connection until it ends.
func (r *Router) serveClient(ctx context.Context, nc net.Conn, scheme string) {
	h := r.newClientConn()
	connCtx, done, refusal := r.drainer.add(ctx, &h.work)
	if refusal == nil {
		defer done()
		r.policyGate.wait(connCtx) // first, because the SASL mechanisms depend on whether there are users
	}
	login := r.cfg.Guard.LoginContext(r.cfg.LoginContext(ctx, nc), auth.ViaAMQP, nc.RemoteAddr().String())
	cfg := r.clientConfig()
	cfg.WidenWindow = true
	cfg.SessionWindow = maxClientWindowFrames
	cfg.BusyTimeout = cfg.IdleTimeout * 5 / 2 // by default 150 s (G16)
	cfg.Authenticate, cfg.TLS, cfg.Properties = r.authentication(login), r.cfg.ClientTLS, r.openProperties(scheme)
	cfg.OfferedCapabilities = []amqp.Symbol{capabilityRelay, capabilitySharedSubs, capabilityDelay}
	if r.uplink == nil {
		cfg.OfferedCapabilities = append(cfg.OfferedCapabilities, wire.CapabilityForward)
	}
	if local, ok := nc.(localConn); ok {
		login, cfg.Authenticate, cfg.TLS = local.login, local.authentication(), nil
	}
	if scheme == SchemeWebSocket {
		cfg.TLS = nil // AMQP WebSocket Binding, section 5: TLS is only allowed below HTTP
	}
	if refusal != nil {
		r.refuseConnection(ctx, nc, cfg, refusedStopping, refusal)
		return
	}
	if r.ledger.Total(account.Connections) >= uint64(r.cfg.MaxConnections) {
		r.refuseConnection(connCtx, nc, cfg, refusedConnections, r.errTooManyConnections())
		return
	}
	h.login = login
	conn := endpoint.Accept(nc, cfg, h)
	switch err := conn.Run(connCtx); {
	case endpoint.IsUnresponsive(err):
		r.cfg.Logger.Warn("closed the connection of a client that was silent or did not read; its unacknowledged messages return. "+
			"If a long job blocked it, run jobs outside the connection's thread, or raise amqp.idle-timeout",
			"user", naming.UserOf(conn), "container", conn.Remote().ContainerID, "remote", nc.RemoteAddr().String(), "error", err)
	case err != nil:
		r.cfg.Logger.Debug("client connection ended", "remote", nc.RemoteAddr().String(), "error", err)
	}
}

// clientConfig returns the limits of a connection to a client or a broker.
func (r *Router) clientConfig() endpoint.Config {
	return endpoint.Config{
		ContainerID: r.cfg.Node, MaxFrameSize: r.cfg.MaxFrameSize, ChannelMax: r.cfg.ChannelMax, HandleMax: r.cfg.HandleMax,
		MaxMessageSize: uint64(r.cfg.MaxMessageSize), WindowBytes: clientWindow,
		StreamThreshold: r.cfg.StreamThreshold, StreamReadAhead: r.cfg.StreamReadAhead, TransactionReadAhead: r.fwd.Publishers.MaxPostingBytes(),
		IdleTimeout: r.cfg.IdleTimeout, MaxLinks: int(r.cfg.HandleMax) + 1, Budget: r.fwd.Budget, RequestCost: r.requestCost(),
	}
}

// clientWindow bounds the bytes that a client may still send after its session is throttled, apart from a loan.
const clientWindow = 1 << 20

// maxClientWindowFrames is just enough for a message of 256 MiB in frames of 64 KiB, which are the default maximums.
const maxClientWindowFrames = 4200

// serveEdge serves the connection of an edge router, which is drained like a client's.
func (r *Router) serveEdge(ctx context.Context, nc net.Conn) {
	h := r.newClientConn()
	h.work.isEdge = true
	drain, done, refusal := r.drainer.add(ctx, &h.work)
	if refusal != nil {
		r.edges.Refuse(ctx, nc, refusingHandler{err: refusal}) // the edge tries its other uplinks
		return
	}
	defer done()
	r.policyGate.wait(drain) // the edge tries its other uplinks meanwhile
	r.edges.Serve(ctx, drain, nc, func(conn *edgeserver.Conn) endpoint.Handler {
		h.edge = conn
		return h
	})
}

// tick drives the timeouts of all components until ctx is done.
func (r *Router) tick(ctx context.Context) {
	outage := outageWatch{router: r}
	tick.Every(ctx, forward.TickInterval, func() {
		now := time.Now()
		r.fwd.Tick(now)
		r.anycast.Tick()
		r.edges.Tick(now)
		r.quorum.tick()
		outage.tick(now)
		if r.uplink != nil {
			r.uplink.Tick(now)
		}
	})
}
