package inspect

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	// maxConcurrentQueries bounds the queries from other nodes that run at once.
	maxConcurrentQueries = 64
	// queryTimeout bounds the wait for one node, so that an operation still returns the other nodes' responses if a node hangs.
	queryTimeout = 4 * time.Second
)

// Config holds the parts of the node that a Service inspects.
type Config struct {
	Node     *config.Config
	Version  string
	Started  time.Time
	AMQP     string // address of the AMQP listener
	Admin    string // address of the admin listener
	Router   *router.Router
	Waypoint *waypoint.Waypoint
	Store    store.Store     // nil on an edge router
	Formed   <-chan struct{} // closed when the cluster has formed; nil on a node without replicas
	Disk     *storage.Store  // nil on a node without replicas
	Stopping *atomic.Bool
	Mismatch func() string // describes how cluster.nodes differs from the member list, if it does
	Logger   *slog.Logger

	Certificates func() []admin.Condition // returns conditions for certificates that have expired or soon will
}

// Service serves the admin operations. The methods match those of admin.Client, which documents the operations, and return only
// errors of type *admin.Error. A Service is safe for concurrent use.
type Service struct {
	cfg      Config
	name     string
	router   *router.Router
	handlers map[string]handler
	traces   traceTable
	rates    rateHistory
	archive  rateArchive
	accounts singleflight.Group // merges concurrent calls of Account for the same user

	ctx     context.Context // for queries from other nodes and for sampling rates; canceled by Close
	cancel  func()
	queries sync.WaitGroup

	mu      sync.Mutex
	closed  bool
	running int // the number of running queries from other nodes
}

// Names of the queries between nodes.
const (
	opCluster       = "cluster"
	opMemberReport  = "member-report"
	opChangeMembers = "change-members"
	opConnections   = "connections"
	opConnection    = "connection"
	opClose         = "close"
	opLinks         = "links"
	opStartTrace    = "start-trace"
	opPollTrace     = "poll-trace"
	opStopTrace     = "stop-trace"
	opPing          = waypoint.QueryPing
	opMeasureHops   = "measure-hops"
	opLocalTraffic  = "local-traffic"
	opLocalRates    = "local-rates"
	opLatestRates   = "latest-rates"
	opLocalBridges  = "local-bridges"
	opLocalUsage    = "local-usage"

	opLocalAccounts  = "local-accounts"
	opLocalAddresses = "local-addresses"
	opLocalAddress   = "local-address"
	opLocalRefusals  = "local-refusals"

	// An edge router does not know the topology, and sends these queries to its interior router. A member that has started also
	// sends opRates to the other members (restoreArchive).
	opNetwork    = "network"
	opPaths      = "paths"
	opTracePaths = "trace-paths"
	opTraffic    = "traffic"
	opRates      = "rates"
)

// New returns a Service that is registered for queries from other nodes. The caller must call Close.
func New(cfg Config) *Service {
	s := newService(cfg)
	cfg.Waypoint.HandleNode(s.serveRemote)
	sample := func() { s.rates.add(s.router.Traffic(0), time.Now()) }
	sample()
	s.queries.Go(func() { tick.Every(s.ctx, admin.RateInterval, sample) })
	if isMember := cfg.Disk != nil; isMember {
		// Each member keeps a copy of every interior router's message rates (s.archive). It copies them in advance, because an
		// operator often opens the console only after a node has failed, when that node can no longer be queried.
		archive := func() { _, _ = s.networkRates(s.ctx, none{}) } // cannot fail
		s.queries.Go(func() { s.afterSamples(archiveInterval, archive) })
		s.queries.Go(func() { s.afterSamples(admin.RateInterval, s.archiveLatestRates) })
		s.queries.Go(s.restoreArchive)
	}
	return s
}

func newService(cfg Config) *Service {
	s := &Service{cfg: cfg, name: cfg.Node.Node, router: cfg.Router, traces: traceTable{byID: map[uint64]*activeTrace{}}}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	s.handlers = map[string]handler{
		opCluster:       handlerOf(s.localCluster),
		opMemberReport:  handlerOf(s.localReport),
		opChangeMembers: handlerOf(s.changeMembersLocally),
		opConnections:   handlerOf(s.localConnections),
		opConnection:    handlerOf(s.localConnection),
		opClose:         handlerOf(s.closeLocalConnection),
		opLinks:         handlerOf(s.localLinks),
		opStartTrace:    handlerOf(s.startTrace),
		opPollTrace:     handlerOf(s.traces.poll),
		opStopTrace:     handlerOf(s.stopTrace),
		opPing:          handlerOf(func(context.Context, none) (none, error) { return none{}, nil }),
		opMeasureHops:   handlerOf(s.measureHops),
		opLocalTraffic:  handlerOf(s.localTraffic),
		opNetwork:       handlerOf(s.network),
		opPaths:         handlerOf(s.paths),
		opTracePaths:    handlerOf(s.tracePaths),
		opTraffic:       handlerOf(s.traffic),
		opLocalRates:    handlerOf(s.localRates),
		opLatestRates:   handlerOf(s.latestRates),
		opLocalBridges:  handlerOf(s.localBridges),
		opLocalUsage:    handlerOf(s.localUsage),
		opRates:         handlerOf(s.networkRates),

		opLocalAccounts:  handlerOf(s.localAccounts),
		opLocalAddresses: handlerOf(s.localAddresses),
		opLocalAddress:   handlerOf(s.localAddress),
		opLocalRefusals:  handlerOf(s.localRefusals),
	}
	return s
}

// Close waits for running queries from other nodes, and stops all traces.
func (s *Service) Close() {
	s.mu.Lock()
	s.closed = true
	s.mu.Unlock()
	s.cancel()
	s.queries.Wait()
	s.traces.stopAll()
}

// none is an empty request or response.
type none struct{}

// handler serves one kind of query on this node. The request and the response are JSON.
type handler func(ctx context.Context, request []byte) ([]byte, error)

func handlerOf[Request, Response any](f func(context.Context, Request) (Response, error)) handler {
	return func(ctx context.Context, body []byte) ([]byte, error) {
		var req Request
		if err := json.Unmarshal(body, &req); err != nil {
			return nil, admin.Errorf(admin.ErrInvalid, "invalid query: %v", err)
		}
		resp, err := f(ctx, req)
		if err != nil {
			return nil, err
		}
		return json.Marshal(resp)
	}
}

var errNoResponse = errors.New("no response in time")

// call sends a query to a node, which may be this node, and waits up to queryTimeout. Any error is an *admin.Error.
func call[Response any](ctx context.Context, s *Service, node, op string, req any) (resp Response, err error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	body, err := json.Marshal(req)
	if err == nil && node == s.name {
		body, err = s.serve(ctx, op, body)
	} else if err == nil {
		body, err = s.cfg.Waypoint.CallNode(ctx, node, op, body)
	}
	if err == nil {
		err = json.Unmarshal(body, &resp)
	}
	if errors.Is(err, context.DeadlineExceeded) {
		err = errNoResponse
	}
	if _, ok := errors.AsType[*admin.Error](err); err != nil && !ok {
		err = admin.Errorf(admin.ErrUnavailable, "node %s is unreachable: %v", node, err)
	}
	return resp, err
}

func (s *Service) serve(ctx context.Context, op string, body []byte) ([]byte, error) {
	h := s.handlers[op]
	if h == nil {
		return nil, &admin.Error{
			Condition: string(amqp.ErrCondNotImplemented),
			Message:   fmt.Sprintf("node %s does not support the query %q; it runs another version", s.name, op),
		}
	}
	return h(ctx, body)
}

// serveRemote serves a query from another node, without blocking. It is the node's waypoint.NodeHandler.
func (s *Service) serveRemote(op string, body []byte, reply func([]byte, error)) {
	s.mu.Lock()
	admitted := !s.closed && s.running < maxConcurrentQueries
	if admitted {
		s.running++
		s.queries.Add(1) // under mu, so that Add precedes the Wait in Close
	}
	s.mu.Unlock()
	if !admitted {
		reply(nil, errors.New("the node is stopping, or has too many admin queries"))
		return
	}
	go func() {
		defer s.queries.Done()
		ctx, cancel := context.WithTimeout(s.ctx, queryTimeout)
		defer cancel()
		response, err := s.serve(ctx, op, body)
		s.mu.Lock()
		s.running--
		s.mu.Unlock()
		reply(response, err)
	}()
}

// interiorRouters returns the sorted names of this node and of all known interior routers.
func (s *Service) interiorRouters() []string {
	names := slices.AppendSeq([]string{s.name}, maps.Keys(s.router.Connected()))
	slices.Sort(names)
	return names
}

// allNodes is like interiorRouters, and includes edge routers.
func (s *Service) allNodes() []string {
	names := append(s.interiorRouters(), s.router.Edges()...)
	slices.Sort(names)
	return slices.Compact(names)
}
