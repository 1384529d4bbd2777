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
	// How many ticks publishers wait for a subscriber that takes no message. Default: subscriber.ActiveTicks.
	ActiveTicks int64
	NearTimeout time.Duration // How long a closest address waits for credit from a nearer router. Default: anycast.NearTimeout.
	// After a multicast route changes, new messages wait until those on the old path have arrived. FlushTimeout ends that wait if
	// the old path makes no progress for this long. Default: multicast.FlushTimeout.
	FlushTimeout  time.Duration
	OutageTimeout time.Duration // How long clients' requests wait for a quorum. Default: 30 s.
}

// TestingParts holds the components of a router.
type TestingParts struct {
	// Config has the defaults applied. A test may change only DialNode, only at an edge, and only before Run.
	Config     *Config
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
