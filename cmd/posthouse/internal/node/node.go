package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/httpapi"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/inspect"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/logqueue"
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint"
)

// Node is an open node. Call Run, then Close.
type Node struct {
	cfg     *config.Config
	host    Host
	version string
	log     *slog.Logger
	started time.Time

	clientListener, tlsListener, webListener, routerListener, raftListener, adminListener net.Listener
	metricsListener                                                                       net.Listener // nil without metrics.listen
	extraClientListeners, edgeListeners                                                   []net.Listener
	interRouterListeners                                                                  []router.Listener

	bound []net.Listener // the raw TCP listeners that the listeners above wrap

	clientCerts, adminCerts, nodeCerts *certs.Set     // nil without TLS
	clientCRLs                         *certs.CRLFile // nil without amqp.tls.client-crl
	certGroup                          *certs.Group
	guard                              *auth.Guard
	auditFile                          *auditFile // nil without log.audit-file
	resolver                           *resolver
	descriptors                        descriptorBudget
	sockets                            *socketPools
	members                            *membership
	// followMembers keeps the member list current. It returns an error if the node must stop, for example after its removal.
	followMembers func(context.Context) error

	store                      *storage.Store // store and raft are nil unless the node is a member
	raft                       *raft.Node
	router                     *router.Router
	waypoint                   *waypoint.Waypoint
	adminServer, metricsServer *http.Server
	web                        webSockets
	inspect                    *inspect.Service
	events                     *eventPublisher
	metrics                    *prometheus.Registry

	stopping atomic.Bool
}

// Open opens the node's data directory and listeners. Open may wait for space on a full disk, or for host names to resolve; ctx
// limits both waits. The node calls fatal after an unrecoverable error; fatal must end the process, and must not return.
func Open(ctx context.Context, cfg *config.Config, version string, log *slog.Logger, fatal func(string, error)) (*Node, error) {
	return Host{}.Open(ctx, cfg, version, log, fatal)
}

// Open is like the package's function Open, but runs the node on the machine h.
func (h Host) Open(ctx context.Context, cfg *config.Config, version string, log *slog.Logger, fatal func(string, error)) (*Node, error) {
	n := &Node{cfg: cfg, host: h.withDefaults(), version: version, log: log, started: time.Now(), resolver: newResolver(log)}
	if err := n.open(ctx, fatal); err != nil {
		n.Close()
		return nil, err
	}
	return n, nil
}

func (n *Node) open(ctx context.Context, fatal func(string, error)) (err error) {
	if n.cfg.TimeScale > 1 {
		n.log.Warn("timeouts are shortened for testing; unset "+config.TimeScaleEnv+" in production", "scale", n.cfg.TimeScale)
	}
	if n.descriptors, err = planDescriptors(n.cfg, cmp.Or(n.cfg.OpenFiles, 1<<30)); err != nil {
		return err
	}
	if n.descriptors.clients < expectedConnections(n.cfg) {
		n.log.Warn("the open file limit lowers amqp.max-connections; raise the limit (ulimit -n) or lower the setting",
			"limit", n.cfg.OpenFiles, "configured", n.cfg.AMQP.MaxConnections, "effective", n.descriptors.clients)
	}
	n.sockets = newSocketPools(n.descriptors, n.log)
	n.members = newMembership(n.cfg, n.sockets, n.log)
	for _, c := range n.cfg.Connectors {
		n.resolver.prefetch(c.Address)
	}
	if err := checkInitialPolicy(n.cfg); err != nil {
		return err
	}
	for _, lowered := range new(n.cfg.InitialPolicy()).LoweredDefaults() {
		n.log.Warn("a cap lowers a default in the configured policy; lower the default, or raise the cap", "default", lowered)
	}
	adminPassword, err := n.cfg.Auth.AdminVerifier()
	if err != nil {
		return err
	}
	if err := n.listen(ctx); err != nil {
		return err
	}
	if err := n.setUpTLS(); err != nil {
		return err
	}
	registry := prometheus.NewRegistry()
	n.metrics = registry
	registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	registry.MustRegister(nodeMetrics{n}, certExpiry{n}, logqueue.Dropped)
	if err := n.openGuard(registry, adminPassword != nil && n.cfg.Waypoint); err != nil {
		return err
	}
	var incarnation uint64
	if !n.cfg.Waypoint {
		if incarnation, err = nextIncarnation(n.cfg.Data, n.started); err != nil {
			return dataError(n.cfg, err)
		}
		learned, err := loadMembers(n.cfg.Data, n.guard, n.log)
		if err != nil {
			return dataError(n.cfg, err)
		}
		n.followMembers = learned.run
	}
	n.openWebSockets()
	if err := n.openRouter(registry, incarnation); err != nil {
		return err
	}
	if n.cfg.Waypoint {
		if err := n.openRaft(ctx, registry, fatal); err != nil {
			return err
		}
		if err := context.Cause(n.raft.Excluded()); err != nil {
			return err
		}
		n.followMembers = n.members.follow(n.raft, n.guard, n.router)
	}
	n.events = newEventPublisher(n, registry)
	shards := uint32(n.cfg.Cluster.Shards)
	n.waypoint, err = waypoint.Open(waypoint.Config{
		Store: n.store, Raft: n.raft, Incarnation: incarnation, Edge: n.cfg.Edge(), Network: n.router.Network(),
		Dir: n.cfg.Data, Guard: n.guard, FirstAdmin: n.cfg.Auth.AdminUser, FirstAdminPassword: adminPassword,
		TimeScale: n.cfg.TimeScale, Shards: shards, Policy: n.cfg.InitialPolicy(), ServiceAccountDir: n.cfg.Auth.ServiceAccountDir,
		MaxSubscriptions: n.cfg.Subscriptions.MaxSubscriptions, UndeleteWindow: n.cfg.Subscriptions.Undelete,
		MaxBacklogSeries: n.cfg.Metrics.MaxBacklogs,
		Events:           n.events.enqueue, Memory: budgetsOf(n.cfg), Logger: n.log, Registerer: registry, Fatal: fatal, Clock: n.host.Uptime,
	})
	if err != nil {
		return WithRemedy(err)
	}
	if st := n.waypoint.Store(); st != nil {
		n.router.SetStore(st, n.drain)
	} else if err := n.router.SetEdgeState(n.waypoint.EdgeState()); err != nil {
		return fmt.Errorf("load the policies in %s: %w", n.cfg.Data, err)
	}
	if n.cfg.Waypoint {
		n.router.SetBridges(waypoint.NewBridgeAssigner(n.waypoint).Assigned)
	}
	n.events.start()
	n.openAdmin()
	return nil
}

func (n *Node) openAdmin() {
	cfg := inspect.Config{
		Node: n.cfg, Version: n.version, Started: n.started, AMQP: n.clientListener.Addr().String(),
		Admin:  n.adminListener.Addr().String(),
		Router: n.router, Waypoint: n.waypoint, Store: n.waypoint.Store(), Stopping: &n.stopping, Logger: n.log,
		Mismatch: n.members.mismatch, Disk: n.store, Certificates: n.certConditions,
	}
	if n.raft != nil {
		cfg.Formed = n.raft.Formed()
	}
	n.inspect = inspect.New(cfg)
	if n.cfg.Waypoint {
		n.metrics.MustRegister(n.inspect.ConditionMetric())
	}
	if !n.cfg.Edge() {
		n.router.SetQueueAdmin(waypoint.NewQueueAdmin(n.waypoint, n.inspect))
	}
	scrapes := httpapi.NewScrapes(n.metrics)
	n.adminServer = n.newHTTPServer(httpapi.New(httpapi.Config{
		Node: n.cfg, Guard: n.guard, Admin: waypoint.NewAdmin(n.waypoint, n.inspect), Inspect: n.inspect, Metrics: scrapes,
		WebSocket: n.web.listener, Members: n.members.addresses,
		Protect: n.sockets.protectRequest, ProtectedRequests: n.descriptors.adminRequests(),
	}))
	withoutLogin := scrapes
	if !n.cfg.Metrics.Names {
		withoutLogin = httpapi.NewScrapes(totals{n.metrics})
	}
	n.metricsServer = n.newHTTPServer(httpapi.NewMetrics(withoutLogin, n.inspect))
}

// maxHeaderValues limits the lines of a request's header. Each takes about 100 bytes of memory, however short it is, and anyone
// can send them (G7).
const maxHeaderValues = 200

func (n *Node) newHTTPServer(h http.Handler) *http.Server {
	return &http.Server{
		Handler:             h,
		ReadHeaderTimeout:   5 * time.Second, // also limits the TLS handshake
		ReadTimeout:         time.Minute,
		WriteTimeout:        time.Minute, // streaming responses extend the deadline with each write
		IdleTimeout:         time.Minute,
		MaxHeaderBytes:      auth.MaxJWTBytes + 8<<10,
		MaxHeaderValueCount: maxHeaderValues,
		ConnState:           n.sockets.trackHTTP,
		ConnContext:         socketContext,
		ErrorLog:            slog.NewLogLogger(n.log.Handler(), slog.LevelDebug),
	}
}

func (n *Node) openRaft(ctx context.Context, registry prometheus.Registerer, fatal func(string, error)) (err error) {
	cfg := n.cfg
	sc := storageConfig(cfg, n.log, fatal)
	sc.Registerer = registry
	sc.OpenFiles = n.descriptors.store
	sc.ScrubInterval = cfg.Disk.Scrub
	sc.ScrubRate = cfg.Disk.ScrubRate
	n.host.Storage(&sc)
	if n.store, err = storage.Open(ctx, sc); err != nil {
		return dataError(cfg, err)
	}
	// Refuse a configured policy in which one dead-letter queue leads to another. Only a node without data checks this, because
	// the configured policy applies only to a new cluster, and a node with data must still start: earlier versions allowed such
	// chains. The function Check cannot tell whether the node has data, so it omits this test.
	if isNew := len(n.store.Groups()) == 0; isNew {
		if err := new(cfg.InitialPolicy()).CheckDeadLetterChains(); err != nil {
			return fmt.Errorf("policies: %w", err)
		}
	}
	n.raft, err = raft.Open(raft.Config{Store: n.store, Peers: Peers(cfg), Listener: n.raftListener, Dial: n.dialRaft, Clock: n.host.Now,
		Admit: n.sockets.admitRaft, TimeScale: cfg.TimeScale, Logger: n.log.With("part", "raft"), Registerer: registry, Fatal: fatal,
		Authenticated: n.nodeCerts != nil,
		VerifyName:    n.verifyRaftPeer, Replicas: cfg.Cluster.Replicas, Shards: uint32(cfg.Cluster.Shards), Zone: cfg.Zone,
		HeartbeatTimeout: cfg.ElectionTimeout, CompareInterval: cfg.Disk.Scrub, CrashingUntil: n.recordStart()})
	if err != nil {
		return fmt.Errorf("start Raft: %w", WithRemedy(err))
	}
	return nil
}

func (n *Node) openRouter(registry prometheus.Registerer, incarnation uint64) (err error) {
	cfg := n.cfg
	budgets := budgetsOf(cfg)
	rc := router.Config{
		Node: cfg.Node, Cluster: cfg.Cluster.ID, Version: n.version, Clients: n.clientListener,
		SecureClients:    n.tlsListener,
		WebSocketClients: n.web.listener, ClientTLS: n.clientTLS(),
		ClientAddresses: n.advertisedAddresses(),
		Nodes:           n.routerListener, MoreClients: n.extraClientListeners,
		MoreNodes: n.interRouterListeners,
		Edges:     n.edgeListeners, DialNode: n.dialNode, DialBroker: n.host.Dial,
		MaxFrameSize: uint32(cfg.AMQP.MaxFrameSize), MaxMessageSize: cfg.AMQP.MaxMessageSize, IdleTimeout: cfg.AMQP.IdleTimeout,
		ChannelMax: uint16(cfg.AMQP.MaxSessions - 1), HandleMax: uint32(cfg.AMQP.MaxLinks - 1), LinkCredit: cfg.AMQP.LinkCredit,
		MaxConnections: min(cfg.AMQP.MaxConnections, n.descriptors.clients), Admit: n.sockets.admitAMQP, LoginContext: socketContext,
		MaxLinks: cfg.AMQP.MaxNodeLinks, Drain: cfg.AMQP.Drain, TransactionTimeout: cfg.AMQP.TxnTimeout,
		Memory: budgets.Messages, ConnectionMemory: budgets.Connections, BufferMemory: budgets.Buffers, AddressMemory: budgets.Addresses,
		SubscriberWindow: n.host.SubscriberWindow, TimeScale: cfg.TimeScale, Logger: n.log.With("part", "router"), Registerer: registry,
	}
	rc.Guard = n.guard
	rc.PlainWithoutTLS = cfg.AMQP.PlainWithoutTLS
	rc.VirtualHost = cfg.AMQP.VirtualHost
	rc.SecureTunnel = n.secureTunnel
	if cfg.AMQP.TLS.CA != "" {
		rc.CertificateUser = n.certificateUser
		rc.RequireCertificate = cfg.AMQP.TLS.RequiresCertificate()
		rc.RequirePassword = cfg.AMQP.TLS.RequiresPassword()
	}
	if cfg.Edge() {
		rc.Edge = &router.Edge{Incarnation: incarnation, DecodePolicies: decodeEdgePolicy}
	}
	for _, c := range cfg.Connectors {
		if rc.Edge != nil {
			rc.Edge.Uplinks = append(rc.Edge.Uplinks, c.Address)
		} else {
			rc.Connectors = append(rc.Connectors, router.Connector{Address: c.Address, Cost: uint32(c.Cost)})
		}
	}
	n.router, err = router.New(rc)
	return err
}

// AMQPAddress returns the host and port to which amqp.listen is bound.
func (n *Node) AMQPAddress() string { return n.clientListener.Addr().String() }

// AdminAddress returns the host and port to which admin.listen is bound.
func (n *Node) AdminAddress() string { return n.adminListener.Addr().String() }

// SkipDrain makes Run disconnect all clients at once during shutdown, instead of gradually over the period amqp.drain. SkipDrain
// may be called at any time, and more than once.
func (n *Node) SkipDrain() { n.router.SkipDrain() }

// Run serves until ctx is done, a listener fails, or the node must leave its cluster. It then disconnects the clients and waits
// for pending outcomes to commit. If the node has been removed, Misconfigured is true for the error. After ErrReopen, the caller
// must close the node and open it again.
func (n *Node) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(ctx, func() { n.stopping.Store(true) })()
	var wg sync.WaitGroup
	var adminErr, metricsErr, webErr, excluded error
	serve := func(what string, server *http.Server, l net.Listener) error {
		if err := server.Serve(l); !errors.Is(err, http.ErrServerClosed) {
			cancel()
			return fmt.Errorf("serve %s: %w", what, err)
		}
		return nil
	}
	n.guard.Start(n.cfg.TimeScale)
	wg.Go(func() { adminErr = serve("the admin API", n.adminServer, n.adminListener) })
	if n.metricsListener != nil {
		wg.Go(func() { metricsErr = serve("metrics", n.metricsServer, n.metricsListener) })
	}
	if n.webListener != nil {
		wg.Go(func() { webErr = serve("WebSockets", n.web.http, n.webListener) })
	}
	// Follow the member list and the topics until the router has stopped, so that both stay current during a slow shutdown.
	following, stopFollowing := context.WithCancel(context.WithoutCancel(ctx))
	wg.Go(func() {
		switch excluded = n.followMembers(following); {
		case excluded == nil:
			return
		case errors.Is(excluded, ErrReopen):
			n.log.Error("restarting to return to the cluster; messages that were accepted meanwhile may be only on the removed member",
				"error", excluded, "removed", n.guard.Members().Removed)
		default:
			n.log.Error("this node is no longer a member of the cluster, and stops", "error", excluded)
		}
		n.SkipDrain() // Disconnect all clients at once, because this node can no longer serve them durable messages.
		cancel()
	})
	topics := filepath.Join(n.cfg.Data, topicsFile)
	n.router.RestoreTopics(loadTopics(topics, n.log))
	wg.Go(func() { saveTopics(following, topics, n.router.KnownTopics, n.router.TopicsChanged(), n.log) })
	wg.Go(func() { n.certGroup.Watch(ctx, certPollInterval) })
	attrs := []any{"node", n.cfg.Node, "cluster", n.cfg.Cluster.ID,
		"amqp", n.AMQPAddress(), "admin", n.AdminAddress(), "console", n.consoleURL(), "data", n.cfg.Data}
	if n.tlsListener != nil {
		attrs = append(attrs, "amqps", n.tlsListener.Addr().String())
	}
	if n.metricsListener != nil {
		attrs = append(attrs, "metrics", n.metricsListener.Addr().String())
	}
	n.log.Info("node is up", append(attrs, "login-required", n.cfg.Auth.Required)...)
	err := n.router.Run(ctx)
	stopFollowing()
	n.adminServer.Close()
	n.metricsServer.Close()
	n.closeWebSockets()
	wg.Wait()
	return errors.Join(excluded, err, adminErr, metricsErr, webErr)
}

// drain closes the waypoint (the durable store), which waits for the consumers' pending outcomes to commit. The router calls it
// during shutdown.
func (n *Node) drain() {
	ctx, cancel := context.WithTimeout(context.Background(), n.cfg.ShutdownTimeout/2)
	defer cancel()
	if err := n.waypoint.Close(ctx); err != nil {
		n.log.Warn("stopped before all outcomes were committed", "error", err)
	}
}

// Close releases everything that Open acquired, and closes each component before the component's dependencies. Run must have
// returned.
func (n *Node) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), n.cfg.ShutdownTimeout)
	defer cancel()
	var errs []error
	if n.inspect != nil {
		n.inspect.Close()
	}
	if n.events != nil {
		n.events.Close()
	}
	if n.waypoint != nil {
		errs = append(errs, n.waypoint.Close(ctx))
	}
	if n.raft != nil {
		errs = append(errs, n.raft.Close(ctx))
	}
	if n.store != nil {
		n.recordStop()
		errs = append(errs, n.store.Close())
	}
	if n.auditFile != nil {
		errs = append(errs, n.auditFile.Close())
	}
	n.resolver.close()
	for _, l := range n.bound {
		l.Close()
	}
	return errors.Join(errs...)
}

// decodeEdgePolicy decodes the policy that an edge receives from its interior router.
func decodeEdgePolicy(document []byte) (router.Policies, error) {
	p, err := model.DecodePolicy(document)
	return store.PolicyView{Policy: p}, err
}
