package peering

import (
	"context"
	"net"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/internal/tunnel"
)

// route is the path of an outbound connection. The zero value means that there is no path.
type route struct {
	hops []string // the routers after this one, ending with the peer
	cost uint64   // the sum of the link costs
}

func (r route) isDirect() bool { return len(r.hops) == 1 }

func (r route) equal(other route) bool {
	return r.cost == other.cost && slices.Equal(r.hops, other.hops)
}

// replaces reports whether a connection on the route old should move to r. The connection also moves to another route of the same
// cost, so that it takes the path that Peers.Path reports.
func (r route) replaces(old route) bool { return r.hops != nil && r.cost <= old.cost && !r.equal(old) }

func (p *peer) directRoute(cost uint32) route { return route{[]string{p.name}, uint64(cost)} }

// cheapestRoute returns the topology's path to the peer, or a cheaper tunnel to the peer that is not in the topology yet.
func (p *peer) cheapestRoute() route {
	topology := p.peers.Topology()
	_, cost, ok := topology.Next(p.name)
	if direct := p.peers.tunnels.Cost(p.name); direct > 0 && (!ok || uint64(direct) < cost) {
		return p.directRoute(direct)
	}
	if !ok {
		return route{}
	}
	return route{topology.Path(p.peers.local.Node, p.name)[1:], cost}
}

// dialRoute connects to the peer through the tunnels along r, and returns the route that the connection has got. That route costs
// more than r if two routers have several tunnels between them, and the cheapest has just closed.
func (p *peer) dialRoute(ctx context.Context, r route) (net.Conn, route, error) {
	nc, err := p.peers.tunnels.Dial(ctx, p.name, r.hops...)
	if err != nil {
		return nil, route{}, err
	}
	r.cost = max(r.cost, tunnel.PathCost(nc))
	return nc, r, nil
}

// candidate is the cheapest route to a peer, and the time since which it has been the cheapest.
type candidate struct {
	route
	since time.Time
}

// dialCheaper connects to the peer on a route that should replace x's route. The connection is nil if there is no such route, or if
// dialing fails. The caller keeps best between calls.
func (p *peer) dialCheaper(x *outbound, best *candidate) (net.Conn, route) {
	if p.address() != "" {
		if nc, err := p.dialAddress(x.ctx, p.peers.local.IdleTimeout); err == nil {
			return nc, p.directRoute(1)
		}
	}
	if r := p.cheapestRoute(); !r.equal(best.route) {
		*best = candidate{r, time.Now()}
	}
	if !best.replaces(x.route) || time.Since(best.since) < p.holdDown(best.route) {
		return nil, route{}
	}
	nc, r, err := p.dialRoute(x.ctx, best.route)
	if err == nil && !r.replaces(x.route) {
		// The route is not as cheap as the topology says, so keep x, and wait before trying again.
		nc.Close()
		best.since = time.Now()
		return nil, route{}
	}
	return nc, r
}

// holdDown returns how long r must have been the cheapest before the connection moves to it.
func (p *peer) holdDown(r route) time.Duration {
	if r.isDirect() && p.hasFailed {
		// A link that keeps failing must not break connections each time. The link enters the topology only after this move, so
		// the wait also protects topics, and the connections of other routers.
		return 5 * time.Second
	}
	// Let the topology settle, and let topics flush their old paths before a handover pauses the connection.
	return time.Second
}
