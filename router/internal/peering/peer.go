package peering

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/forward/multicast"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/internal/syncutil"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// peer represents another interior router. It holds the outbound connection to that router, and the state received on the inbound
// connections. Every router dials every other router, and sends messages only on the connections that it has dialed. If the peer
// cannot be dialed at an address, the connection uses a tunnel, which may pass through other routers. doc.go defines the terms.
type peer struct {
	peers   *Peers
	name    string
	addr    atomic.Pointer[string] // a member's host:port; "" for any other router
	trusted atomic.Bool            // the result of auth.Guard.Trusts for the peer, when applyTrust last checked
	stop    context.CancelFunc     // ends peer.dial; guarded by Peers.mu
	wake    syncutil.Signal        // signals that a new or better path may exist
	addedAt time.Time
	// aliveAfter is the time.Duration from addedAt to the latest routing tick that found the peer connected or reachable.
	aliveAfter atomic.Int64
	// fellSilent is set if the last outbound connection that was in use ended because the peer was silent. Either the connection
	// reached its idle timeout, or the tunnel that carried the connection timed out.
	fellSilent atomic.Bool
	guards     multicast.OrderGuards // detect reordered direct messages that originate at this peer

	switchMu sync.Mutex // serializes activate and deactivate; taken with no other lock held

	draining  atomic.Int32 // counts the connections that a handover has replaced, and that are still open
	hasFailed bool         // an outbound connection has ended other than by a handover; owned by peer.dial

	mu      sync.Mutex
	removed bool // the peer has been forgotten, and never connects again
	// The outbound side: the connection in use (out), its control link, and its link for direct (not stored) messages. All three
	// are nil while there is no outbound connection.
	out             *outbound
	next            *outbound // the connection that will replace peer.out
	control         *endpoint.Sender
	direct          *neighbor.Link
	controlPaused   bool                             // updates wait, because a handover is about to detach control
	sentFull        bool                             // the full state has been sent on control
	sentMembers     *auth.Members                    // the last control.Members sent
	servesDirty     bool                             // control.Serve must be sent
	addressesDirty  bool                             // control.ClientAddresses must be sent
	resetClientIDs  bool                             // control.ResetClientIDs must be sent
	clientIDUpdates map[ClientID]int64               // unsent control.ClientIDs
	probeUpdates    map[ClientID]bool                // unsent control.Probes
	linkedUpdates   map[string]bool                  // unsent control.Linked
	deletedUpdates  map[string]bool                  // unsent control.Deleted
	creditRequests  map[string]anycast.CreditRequest // unsent control.CreditRequests
	creditGrants    map[string]int                   // unsent control.CreditGrants
	packets         wire.PacketQueue
	route           route           // of out
	tunneled        bool            // out runs in a tunnel, not on a socket of its own
	cost            uint32          // the cost of meshLink
	meshLink        mesh.Link       // 0 unless the peer is a neighbor
	meshMessages    []*mesh.Message // unsent control.Mesh
	// The inbound side.
	inbounds        []*inbound         // open connections, oldest first
	inboundSeq      uint64             // counts inbound connections
	source          *inbound           // source is the newest connection that has sent the full state. The fields below hold that state.
	services        map[string]uint64  // address that the peer serves -> Raft term (Peers.Advertise)
	clientIDs       map[ClientID]int64 // when the peer claimed each client ID that it holds
	clientAddresses map[string]string  // the peer's host:port for clients, by URL scheme
}

func newPeer(m *Peers, cfg Peer) *peer {
	p := &peer{peers: m, name: cfg.Name, wake: syncutil.NewSignal(), addedAt: time.Now(),
		linkedUpdates:   map[string]bool{},
		clientIDUpdates: map[ClientID]int64{}, probeUpdates: map[ClientID]bool{}, clientIDs: map[ClientID]int64{},
		deletedUpdates: map[string]bool{}, creditRequests: map[string]anycast.CreditRequest{},
		creditGrants: map[string]int{}, services: map[string]uint64{}}
	p.addr.Store(&cfg.Address)
	p.trusted.Store(m.local.Guard.Trusts(cfg.Name))
	return p
}

// dial keeps an outbound connection to the router, with exponential backoff, until ctx is done.
func (p *peer) dial(ctx context.Context) {
	var conns sync.WaitGroup
	defer conns.Wait()
	refusal := "" // the last refusal that was logged
	syncutil.Retry(ctx, time.Second, p.wake, func() {
		nc, r, err := p.connect(ctx)
		if err == nil {
			err = p.runOutbound(ctx, p.startOutbound(ctx, nc, r, &conns), &conns)
			p.hasFailed = true
		}
		if ctx.Err() != nil {
			return
		}
		p.peers.local.Logger.Debug("connection to node ended", "node", p.name, "error", err)
		// A refusal needs the operator's attention, but repeats with every dial, so log a refusal only if it differs from the
		// last.
		if peerErr := new(endpoint.PeerError); errors.As(err, &peerErr) &&
			peerErr.Err.Condition == amqp.ErrCondNotAllowed && peerErr.Error() != refusal {
			refusal = peerErr.Error()
			p.peers.local.Logger.Error("node refused the connection", "node", p.name, "error", err)
		}
	})
}

// connect dials the peer's configured address, and falls back to a tunnel.
func (p *peer) connect(ctx context.Context) (nc net.Conn, r route, err error) {
	if p.address() != "" {
		timeout := p.peers.local.IdleTimeout
		if _, tunneled := p.peers.routing.next(p.name); tunneled {
			// A tunnel is available as a fallback, so use a shorter timeout for the address, which may be unreachable.
			timeout /= 3
		}
		if nc, err = p.dialAddress(ctx, timeout); err == nil {
			return nc, p.directRoute(1), nil
		}
	}
	r = p.cheapestRoute()
	if cost := p.peers.tunnels.Cost(p.name); cost > 0 {
		// The topology may still have the path that has just broken, while an open tunnel is known to work. If there is a cheaper
		// path, a handover follows.
		r = p.directRoute(cost)
	}
	nc, r, e := p.dialRoute(ctx, r)
	if e != nil {
		return nil, r, errors.Join(err, e)
	}
	return nc, r, nil
}

// dialAddress dials the router's configured address.
func (p *peer) dialAddress(ctx context.Context, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return p.peers.cfg.Dial(ctx, Peer{Name: p.name, Address: p.address()})
}

// redial skips the current backoff if the peer is disconnected, and otherwise looks for a cheaper path.
func (p *peer) redial() { p.wake.Notify() }

// updateNeighbor tells the routing protocol whether the peer is a neighbor, and at which cost. A peer becomes a neighbor when there
// is a link to it and its state has been received, and then stays a neighbor for as long as it has an open tunnel.
func (p *peer) updateNeighbor() {
	p.mu.Lock()
	defer p.mu.Unlock()
	cost := p.linkCostLocked()
	isNeighbor := cost > 0 && p.source != nil
	if tunnelCost := p.peers.tunnels.Cost(p.name); !isNeighbor && p.meshLink != 0 && tunnelCost > 0 {
		// A connection has broken on another path, and is being redialed through the tunnel. Without the link, the routers behind
		// it would be presumed dead meanwhile, and their messages dropped. A cheaper tunnel still has to wait (peer.holdDown).
		isNeighbor = true
		cost = max(p.cost, tunnelCost)
	}
	switch {
	case isNeighbor && p.meshLink == 0:
		p.meshMessages = nil
		p.meshLink = p.peers.routing.up(p, cost)
	case isNeighbor && cost != p.cost:
		p.peers.routing.setCost(p.meshLink, cost)
	case !isNeighbor && p.meshLink != 0:
		p.peers.routing.down(p.meshLink)
		p.meshLink = 0
	}
	p.cost = cost
}

// linkCostLocked returns the cost of the link to the peer, or 0 if there is no link or no outbound connection.
func (p *peer) linkCostLocked() uint32 {
	if !p.upLocked() {
		return 0
	}
	if p.route.isDirect() {
		return uint32(p.route.cost)
	}
	// An open tunnel to the peer is a link although the connection does not use it, so that a fallback stays in the topology.
	cost := p.peers.tunnels.Cost(p.name)
	if cost > 0 && uint64(cost) < p.route.cost {
		// The connection will move to this tunnel if it stays open (peer.holdDown). Until then, no path may rely on it.
		return p.cost
	}
	return cost
}

func (p *peer) upLocked() bool { return p.control != nil && p.packets.HasLink() && p.direct != nil }

func (p *peer) isUp() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.upLocked()
}

// isAlive reports whether there is a connection in at least one direction. An inbound connection that is closing does not count,
// because after an idle timeout that connection waits several more seconds for the silent peer's response.
func (p *peer) isAlive() bool {
	p.mu.Lock()
	source, isUp := p.source, p.upLocked()
	p.mu.Unlock()
	return isUp || (source != nil && !source.conn.IsClosing())
}

// traffic returns the traffic sent to the peer:
//   - messages counts the direct messages for the peer to deliver or forward, even if they pass through other routers.
//   - bytes counts everything written to the peer as a neighbor, including tunneled data for other routers.
//
// So a message on a tunneled connection counts for the router at which that connection ends, while its bytes count for the
// neighbor that relays them.
func (p *peer) traffic() (messages, bytes uint64) {
	p.mu.Lock()
	out, control, direct := p.out, p.control, p.direct
	source := p.source
	tunneled := p.tunneled
	p.mu.Unlock()
	bytes = p.peers.tunnels.Written(p.name)
	if control != nil && !tunneled { // The bytes of a tunneled connection count for the neighbor that relays them.
		bytes += control.Conn().Stats().BytesOut
	}
	if source != nil && source.expected == nil {
		// This router also writes outcomes and credit to the inbound connection. Count those bytes unless the connection uses a
		// tunnel.
		bytes += source.conn.Stats().BytesOut
	}
	if direct != nil && out != nil {
		messages = direct.Messages()
	}
	return messages, bytes
}
