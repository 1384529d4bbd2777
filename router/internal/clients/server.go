package clients

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"net"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/edge"
	"github.com/posthouse/posthouse/router/internal/edgeserver"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/management"
	"github.com/posthouse/posthouse/router/internal/peering"
	"github.com/posthouse/posthouse/router/internal/syncutil"
	"github.com/posthouse/posthouse/router/internal/txn"
)

// Config configures a Server. A field without a comment is described in router.Config, which also supplies the defaults.
type Config struct {
	Node        string
	Version     string
	VirtualHost string

	Forwarder *forward.Forwarder // routes the messages of the links
	Peers     *peering.Peers     // the other interior routers
	Edges     *edgeserver.Server // the edges that are attached to this router
	Uplink    *edge.Uplink       // nil at an interior router

	Guard           *auth.Guard
	ClientTLS       *tls.Config
	PlainWithoutTLS bool
	CertificateUser func(chains [][]*x509.Certificate) (string, error)
	LoginContext    func(ctx context.Context, nc net.Conn) context.Context
	// Admit is called when a client has completed its handshake. If Admit returns false, the client is refused.
	Admit func(nc net.Conn) bool

	RequireCertificate bool
	RequirePassword    bool

	MaxFrameSize     uint32
	MaxMessageSize   int64
	StreamThreshold  int64
	StreamReadAhead  int64
	ChannelMax       uint16
	HandleMax        uint32
	MaxConnections   int
	MaxLinks         int
	LinkCredit       int
	ConnectionMemory int64
	BufferMemory     int64

	IdleTimeout        time.Duration
	PeerIdleTimeout    time.Duration
	TransactionTimeout time.Duration
	OutageTimeout      time.Duration // how long requests wait for a quorum before their link or connection is closed
	Drain              time.Duration
	TimeScale          int

	Logger     *slog.Logger
	Registerer prometheus.Registerer // adds the router's prefix to metric names
}

// Server holds the state that the client connections of one router share. Call SetStore and then Start before serving any
// connection. After that, the methods are safe for concurrent use unless documented otherwise.
type Server struct {
	cfg     Config
	store   store.Store
	fwd     *forward.Forwarder
	peers   *peering.Peers
	edges   *edgeserver.Server
	uplink  *edge.Uplink // nil at an interior router
	metrics *clientMetrics

	transactions *txn.Manager
	management   *management.Service

	ledger  *account.Ledger
	parsing account.Slots // lets one selector be parsed at a time, to bound memory; see selectorMemory
	ratesMu sync.Mutex    // keeps setRates from applying an older policy after a newer one

	// drainMu keeps SetDrained(false) from telling other routers that this router stays, after Drain has told them that it is
	// leaving.
	drainMu sync.Mutex
	drainer *drainer

	policyGate  *policyGate
	local       chan localConn // passes connections from Dial to ServeLocal
	connections connectionList
	queueLinks  syncutil.Set[*durableLink] // the receivers of queues

	quorum        quorumWatch
	staleDetector staleDetector
	outage        outageWatch
}

// New returns a server without connections.
func New(cfg Config) *Server {
	srv := &Server{
		cfg: cfg, fwd: cfg.Forwarder, peers: cfg.Peers, edges: cfg.Edges, uplink: cfg.Uplink,
		metrics:      newClientMetrics(cfg.Registerer),
		transactions: txn.NewManager(cfg.Forwarder.Publishers, cfg.TransactionTimeout, cfg.Registerer),
		drainer:      newDrainer(cfg.Node),
		policyGate:   newPolicyGate(),
		local:        make(chan localConn),
	}
	srv.SetQueueAdmin(nil)
	srv.quorum = quorumWatch{node: cfg.Node, partitionedFor: srv.partitionedFor}
	srv.staleDetector = staleDetector{peerTimeout: cfg.PeerIdleTimeout, partitionedFor: srv.partitionedFor}
	srv.outage = outageWatch{server: srv}
	srv.ledger = srv.newLedger()
	srv.parsing.Count = 1
	cfg.Registerer.MustRegister(newUsageMetrics(srv.Usage))
	return srv
}

// SetStore sets the store of durable subscriptions, queues and transactions. It must be called before Start.
func (srv *Server) SetStore(s store.Store) {
	srv.store = s
	srv.transactions.SetStore(s)
}

// Start runs the server's background goroutines in wg until ctx is done. The store must already be set up to call PolicyChanged.
func (srv *Server) Start(ctx context.Context, wg *sync.WaitGroup) {
	origin := srv.store.PolicyOrigin()
	srv.policyGate.update(origin)
	wg.Go(func() { srv.policyGate.run(ctx, origin, srv.cfg.TimeScale) })
	wg.Go(func() { srv.staleDetector.run(ctx) })
}

// Tick checks the timeouts of an outage. It must be called every forward.TickInterval, from one goroutine.
func (srv *Server) Tick(now time.Time) {
	srv.quorum.tick()
	srv.outage.tick(now)
}

// PolicyChanged applies the store's current policy to links and accounts.
func (srv *Server) PolicyChanged() {
	isFirst := srv.policyGate.update(srv.store.PolicyOrigin())
	srv.detachStaleLinks(isFirst)
	for _, a := range srv.ledger.Accounts() {
		srv.setRates(a)
	}
}
