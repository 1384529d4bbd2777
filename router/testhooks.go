package router

import (
	"time"

	"github.com/posthouse/posthouse/router/internal/clients"
	"github.com/posthouse/posthouse/router/internal/edge"
	"github.com/posthouse/posthouse/router/internal/edgeserver"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/peering"
)

// This file exposes internal state to the tests that drive whole routers; see package routertest. Product code must not use it.

// TestingOverrides replaces limits that have no setting. A zero field keeps its default.
type TestingOverrides struct {
	ActiveTicks   int64         // default subscriber.ActiveTicks
	NearTimeout   time.Duration // default anycast.NearTimeout
	FlushTimeout  time.Duration // default multicast.FlushTimeout
	OutageTimeout time.Duration // see clients.Config.OutageTimeout; default 30 s
}

// TestingParts holds the components of a router.
type TestingParts struct {
	Config     *Config // The configuration with defaults applied. A test may change only DialNode, only at an edge, and only before Run.
	Clients    *clients.Server
	Forwarder  *forward.Forwarder
	Peers      *peering.Peers
	EdgeServer *edgeserver.Server
	Uplink     *edge.Uplink // nil at an interior router
}

// TestingParts returns the router's components.
func (r *Router) TestingParts() TestingParts {
	return TestingParts{Config: &r.cfg, Clients: r.clients, Forwarder: r.fwd, Peers: r.peers, EdgeServer: r.edges, Uplink: r.uplink}
}
