package router

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/edge"
	"github.com/posthouse/posthouse/router/internal/edgeserver"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/peering"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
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

	limits      *clientLimits
	drainer     *drainer
	connections connectionList
	queueLinks  queueLinkSet
}

// New returns a router for cfg, or an error if cfg is invalid.
func New(cfg Config) (*Router, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	r := &Router{
		cfg: cfg, metrics: newClientMetrics(cfg.Registerer), limits: newClientLimits(&cfg), drainer: newDrainer(),
		inbox: inbox{wake: make(chan struct{}, 1)},
	}
	r.fwd = forward.New(forward.Config{
		Node: cfg.Node, LinkCredit: cfg.LinkCredit, Memory: cfg.Memory, SubscriberWindow: cfg.SubscriberWindow, NodeWindow: cfg.NodeWindow,
		ActiveTicks: cfg.activeTicks, Logger: cfg.Logger, Registerer: cfg.Registerer,
	})
	local := &wire.Local{
		Node: cfg.Node, Cluster: cfg.Cluster, Start: uint64(time.Now().UnixMicro()), MaxClientMessage: cfg.MaxMessageSize,
		StreamThreshold: cfg.StreamThreshold, IdleTimeout: cfg.PeerIdleTimeout, Budget: r.fwd.Budget, Logger: cfg.Logger,
	}
	r.peers = peering.New(peering.Config{
		Local: local, Forwarder: r.fwd, Peers: cfg.Peers, Connectors: cfg.Connectors, ClientAddresses: cfg.ClientAddresses, DrainTimeout: cfg.NodeWindow.Timeout,
		Dial: cfg.DialNode, Admit: r.admitRouter, ServeEdge: r.serveEdge, Deliver: r.inbox.deliver, OnChange: r.inbox.changed,
	})
	r.anycast = anycast.NewGroup(r.peers, cfg.nearTimeout)
	r.edges = edgeserver.New(edgeserver.Config{
		Local: local, Forwarder: r.fwd, Peers: r.peers,
		NewClientHandler: func(conn *edgeserver.Conn) endpoint.Handler {
			return &clientConn{router: r, links: map[endpoint.Link]struct{}{}, edge: conn}
		},
	})
	r.peers.Connect(r.anycast, r.edges)

	h := forward.Hooks{Peers: r.peers, Upstream: r.peers, Edges: r.edges, NewBalancer: r.anycast.NewBalancer}
	if cfg.Edge == nil {
		r.SetStore(cfg.Store, nil)
	} else {
		r.uplink = edge.New(edge.Config{
			Edge: *cfg.Edge, Local: local, Forwarder: r.fwd, Deliver: r.inbox.deliver, OnChange: r.inbox.changed,
			Dial: func(ctx context.Context, address string) (net.Conn, error) {
				return r.cfg.DialNode(ctx, Peer{Address: address})
			},
		})
		h.Upstream, h.Uplink = r.uplink, r.uplink
		r.SetStore(r.uplink, r.uplink.Drain)
	}
	r.fwd.Connect(h)
	return r, nil
}

// SetStore gives the router its memory, in place of Config.Store: for a store that needs the router's Network. drain is
// called when the last client is gone, while the other nodes can still be reached; it returns when the store has
// said all that it wants to say. To be called before Run.
func (r *Router) SetStore(s store.Store, drain func()) {
	r.store, r.drainStore = s, drain
	r.fwd.SetStore(s)
	r.edges.SetStore(s)
}

// SetEdgeState gives an edge its persistent state and loads the policies from it. Call it before Run.
func (r *Router) SetEdgeState(s EdgeState) error { return r.uplink.SetEdgeState(s) }

// Announce publishes an encoded message to an address that begins with EventsPrefix. The message goes to the current
// receivers at all routers, and to the store if the address has a durable subscription. Announce returns false and sends
// nothing while the store cannot tell whether it has one. It takes ownership of payload and does not block. Calls must not
// be concurrent.
func (r *Router) Announce(address string, payload []byte) (sent bool, err error) {
	return r.fwd.Announce(address, payload)
}

// Run serves until ctx is done. Then it stops from the outside in: clients that come are told so, the connections of those that are
// there are closed in an orderly way (amqp:connection:forced) within Config.Drain, the store is drained, and the other nodes are
// left. To be called once.
func (r *Router) Run(ctx context.Context) error {
	clients, stopClients := context.WithCancel(context.WithoutCancel(ctx))
	defer stopClients()
	rest, stopRest := context.WithCancel(context.WithoutCancel(ctx))
	defer stopRest()
	r.store.OnAdmissionChange(r.fwd.AdmissionChanged)
	r.store.OnPressure(r.fwd.PressureChanged)
	r.store.OnPolicy(func() {
		r.fwd.PolicyChanged()
		r.edges.PolicyChanged()
		r.detachStaleLinks()
	})
	r.store.OnQueue(r.queueCreated)
	failed := make(chan error, 4+len(r.cfg.MoreClients)+len(r.cfg.MoreNodes)+len(r.cfg.Edges))
	serve := func(ctx context.Context, l net.Listener, conn func(context.Context, net.Conn)) {
		if err := accept(ctx, l, conn); err != nil {
			failed <- fmt.Errorf("accept at %s: %w", l.Addr(), err)
			stopClients()
		}
	}
	var outer, inner sync.WaitGroup
	inner.Go(func() { r.tick(rest) })
	inner.Go(func() { r.fwd.Run(rest) })
	inner.Go(func() { r.inbox.run(rest, r.cfg.Node) })
	inner.Go(func() { r.peers.Run(rest) })
	if r.uplink != nil {
		inner.Go(func() { r.uplink.Run(rest) })
	}
	for _, l := range append([]Listener{{Listener: r.cfg.Nodes}}, r.cfg.MoreNodes...) {
		if l.Listener != nil {
			inner.Go(func() {
				serve(rest, l, func(ctx context.Context, nc net.Conn) { r.peers.Accept(ctx, nc, l.Cost) })
			})
		}
	}
	for _, l := range r.cfg.Edges {
		inner.Go(func() { serve(rest, l, r.peers.AcceptEdge) })
	}
	for _, l := range append([]net.Listener{r.cfg.Clients}, r.cfg.MoreClients...) {
		outer.Go(func() {
			serve(clients, l, func(ctx context.Context, nc net.Conn) { r.serveClient(ctx, nc, SchemeAMQP) })
		})
	}
	if r.cfg.SecureClients != nil {
		outer.Go(func() {
			serve(clients, r.cfg.SecureClients, func(ctx context.Context, nc net.Conn) { r.serveClient(ctx, nc, SchemeAMQPS) })
		})
	}
	if r.cfg.WebSocketClients != nil {
		outer.Go(func() {
			serve(clients, r.cfg.WebSocketClients, func(ctx context.Context, nc net.Conn) { r.serveClient(ctx, nc, webSocketScheme(nc)) })
		})
	}
	select {
	case <-ctx.Done():
		r.drainClients(clients)
	case <-clients.Done():
	}
	stopClients()
	outer.Wait()
	r.drainer.closeAll() // edges: what they publish must not meet a store that is closed
	if r.drainStore != nil {
		r.drainStore()
	}
	stopRest()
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

// drainClients has the clients leave, a few at a time.
func (r *Router) drainClients(ctx context.Context) {
	all := r.drainer.stop()
	r.peers.WithdrawClientAddresses()
	if len(all) > 0 {
		r.cfg.Logger.Info("clients are asked to leave", "connections", len(all), "within", r.cfg.Drain)
	}
	r.drainer.drain(ctx, all, r.cfg.Drain)
}

// SkipDrain has Run close the connections of clients at once when it stops, whatever Config.Drain says. It may be called at any time, and often.
func (r *Router) SkipDrain() { r.drainer.skip() }

// accept serves the connections that come to a listener, and returns when ctx is done and all are closed.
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
		case err != nil: // out of files, say: it may pass
			pause = min(max(2*pause, 5*time.Millisecond), time.Second)
			select {
			case <-ctx.Done():
			case <-time.After(pause):
			}
			continue
		}
		pause = 0
		wg.Go(func() { serve(ctx, nc) })
	}
}

// serveClient serves a client's connection, which has come in the way that scheme names.
func (r *Router) serveClient(ctx context.Context, nc net.Conn, scheme string) {
	silences := r.peers.ContactEpoch()
	cfg := endpoint.Config{
		ContainerID: r.cfg.Node, MaxFrameSize: r.cfg.MaxFrameSize, ChannelMax: r.cfg.ChannelMax, HandleMax: r.cfg.HandleMax,
		MaxMessageSize: uint64(r.cfg.MaxMessageSize), StreamThreshold: r.cfg.StreamThreshold, WindowBytes: clientWindow, IdleTimeout: r.cfg.IdleTimeout, Authenticate: r.cfg.Authenticate,
		MaxLinks: int(r.cfg.HandleMax) + 1, Budget: r.fwd.Budget, TLS: r.cfg.ClientTLS,
		OfferedCapabilities: []amqp.Symbol{capabilityRelay},
		Properties:          r.openProperties(scheme),
	}
	if scheme == SchemeWebSocket {
		cfg.TLS = nil // WSB 5: TLS is beneath HTTP, or nowhere
	}
	guest, left, ok := r.drainer.add(ctx)
	if !ok {
		r.refuseConnection(ctx, nc, cfg, refusedStopping, amqp.Errorf(amqp.ErrCondConnectionForced, "node %s is stopping: connect to another", r.cfg.Node))
		return
	}
	defer left()
	if r.limits.connections.full() {
		r.refuseConnection(guest, nc, cfg, refusedConnections, r.errTooManyConnections())
		return
	}
	h := &clientConn{router: r, links: map[endpoint.Link]struct{}{}, contactEpoch: silences}
	err := endpoint.Accept(nc, cfg, h).Run(guest)
	if err != nil {
		r.cfg.Logger.Debug("connection of a client ended", "remote", nc.RemoteAddr().String(), "error", err)
	}
}

// clientWindow bounds the bytes that a client may still send after its session is throttled.
const clientWindow = 1 << 20

// serveEdge serves the connection of an edge router, which is drained like a client's.
func (r *Router) serveEdge(ctx context.Context, nc net.Conn) {
	drain, done, ok := r.drainer.add(ctx)
	if !ok {
		nc.Close() // the router is stopping; the edge tries its other uplinks
		return
	}
	defer done()
	r.edges.Serve(ctx, drain, nc)
}

// tick drives the timeouts of all components until ctx is done.
func (r *Router) tick(ctx context.Context) {
	t := time.NewTicker(forward.TickInterval)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case now := <-t.C:
			r.fwd.Tick(now)
			r.anycast.Dispatch()
			r.edges.Tick(now)
			if r.uplink != nil {
				r.uplink.Tick(now)
			}
		}
	}
}
