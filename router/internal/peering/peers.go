package peering

import (
	"context"
	"maps"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/forward/multicast"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/internal/tunnel"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/storage/logrepeat"
)

// control is a message on a control link, on which a router sends its state to another router. The first message on each link
// holds the whole state, and later messages hold only changes.
type control struct {
	Full bool `json:"full,omitempty"` // replaces the sender's earlier state
	// Serve maps every address that the sender serves as a Raft leader to the leader's term, or is nil if unchanged.
	Serve map[string]uint64 `json:"serve"`
	// Linked says which of the receiving router's temporary addresses have links at the sending router.
	Linked         map[string]bool                  `json:"linked,omitempty"`
	Deleted        map[string]bool                  `json:"deleted,omitempty"`         // the sender's temporary addresses that are gone
	CreditRequests map[string]anycast.CreditRequest `json:"credit_requests,omitempty"` // by anycast address
	CreditGrants   map[string]int                   `json:"credit_grants,omitempty"`   // by anycast address
	// ClientIDs holds the sender's claims: the client IDs that client connections at the sender hold. The value is the time at
	// which the connection got the ID, or 0 if the ID has been released.
	ClientIDs map[ClientID]int64 `json:"client_ids,omitempty"`
	// ResetClientIDs withdraws the sender's earlier claims.
	ResetClientIDs bool `json:"reset_client_ids,omitempty"`
	// Probes lists client IDs that connections at the receiver hold, and that a new client at the sender is waiting for. It asks
	// the receiver to check that those connections are still alive.
	Probes map[ClientID]bool `json:"probes,omitempty"`
	// ClientAddresses is the sender's Config.ClientAddresses, or nil if unchanged.
	ClientAddresses map[string]string `json:"client_addresses"`
	// Members is the cluster's member list, or nil if unchanged.
	Members *auth.Members `json:"members,omitempty"`
	// Mesh holds messages of the routing protocol, between neighbors only.
	Mesh []*mesh.Message `json:"mesh,omitempty"`
}

// Config configures a router's peering. All fields except Peers, Connectors and ClientAddresses are required.
type Config struct {
	Local     *wire.Local
	Forwarder *forward.Forwarder
	// Peers are the other members of the cluster, until SetPeers replaces them.
	Peers []Peer
	// Connectors are the addresses of routers whose names are not configured.
	Connectors []Connector
	// ClientAddresses is this router's host:port by URL scheme. Other routers offer these addresses to clients for failover.
	ClientAddresses map[string]string
	// DrainTimeout is how long a connection that is being replaced (handover.go) may make no progress before being aborted.
	DrainTimeout time.Duration

	// Dial connects to another router.
	Dial func(ctx context.Context, p Peer) (net.Conn, error)
	// Secure adds end-to-end TLS to a tunneled connection with the named router, if the network uses TLS. Without that, a transit
	// router could read the connection, or impersonate another router. Secure must not block.
	Secure func(nc net.Conn, name string, dialed bool) net.Conn
	// Admit reports whether an identified router may keep its connection. member is true if the router is listed in Peers.
	Admit func(nc net.Conn, member bool) bool
	// ServeEdge serves the connection of an edge router until the connection ends. The preface has already been read.
	ServeEdge func(ctx context.Context, nc net.Conn)
	// Deliver receives the packets for this router's waypoint. It must not block.
	Deliver func(from string, packet []byte)
	// OnChange is called when the set of reachable routers, or the result of Resolve, may have changed. It must not
	// block.
	OnChange func()
}

// Edges is peering's view of the edge routers that are attached to this router.
type Edges interface {
	// Evict disconnects the named edge, if attached, because an interior router has the same name.
	Evict(name string)
	// SendPacket queues a waypoint packet for an edge. attached is false if the edge is not attached to this router.
	SendPacket(from, edge string, packet []byte) (sent, attached bool)
	// NetworkChanged sends the edges a new view of the network.
	NetworkChanged()
}

// Peers is the set of the other interior routers. This router connects to each of them: directly to a neighbor, and to any other
// through a tunnel across the routers in between. A peer is either a member of the cluster, whose address is configured, or a
// router that was discovered in the network.
//
// It implements multicast.Network, forward.Upstream, anycast.Peers and the interior network of package edgeserver.
type Peers struct {
	// ClientIDs keeps client IDs unique.
	ClientIDs *ClientIDs

	cfg     Config
	local   *wire.Local
	fwd     *forward.Forwarder
	anycast *anycast.Group
	edges   Edges

	membersMu        sync.Mutex // keeps a peer from being forgotten while it becomes a member; taken before routeMu and mu
	routeMu          sync.Mutex // serializes peer.updateRoute and peer.tryRemove
	refusalLog       logrepeat.Limiter
	tunnels          *tunnel.Manager
	routing          *routing
	known            atomic.Pointer[map[string]*peer] // copy-on-write, under mu
	duplicateTimeout time.Duration                    // the wait before refusing a second router with a peer's name; set before Run

	mu       sync.Mutex
	running  context.Context // set while Run is running
	dials    sync.WaitGroup
	serves   map[string]uint64 // the addresses that this router advertises, each with its Raft term
	draining bool              // this router is no longer offered to clients as a failover address

}

// New returns the peering of a router. Call Connect, then Run.
func New(cfg Config) *Peers {
	m := &Peers{cfg: cfg, local: cfg.Local, fwd: cfg.Forwarder, duplicateTimeout: wire.DuplicateNameTimeout, serves: map[string]uint64{}}
	m.ClientIDs = &ClientIDs{peers: m, local: map[ClientID]claim{}}
	known := map[string]*peer{}
	for _, p := range cfg.Peers {
		known[p.Name] = newPeer(m, p)
	}
	m.known.Store(&known)
	m.routing = newRouting(m)
	m.tunnels = m.newTunnels()
	return m
}

// Connect sets the components that need the Peers for their own construction, and therefore cannot be passed to New.
func (ps *Peers) Connect(group *anycast.Group, edges Edges) {
	ps.anycast = group
	ps.edges = edges
}

// Knows reports whether name is an interior router, connected or not.
func (ps *Peers) Knows(name string) bool { return ps.find(name) != nil }

// all returns the peers by name. The map must not be modified.
func (ps *Peers) all() map[string]*peer { return *ps.known.Load() }

// find returns the peer of that name, or nil.
func (ps *Peers) find(name string) *peer { return ps.all()[name] }

// OrderGuards implements multicast.Network.
func (ps *Peers) OrderGuards(name string) *multicast.OrderGuards {
	if n := ps.find(name); n != nil {
		return &n.guards
	}
	return nil
}

// presumedDeadAfter is how long after the last routing tick that found a router connected or reachable the router is presumed dead.
// Ticks are a second apart, so that is 1 to 2 s after the loss was noticed. A crash resets the connections and is noticed at once,
// so publishing then resumes within 3 s (G8).
const presumedDeadAfter = 2 * time.Second

// IsPresumedDead implements multicast.Network.
func (ps *Peers) IsPresumedDead(name string) bool {
	n := ps.find(name)
	if n == nil {
		return false
	}
	if n.fellSilent.Load() {
		// A power loss resets no connection, and is noticed only after the idle timeout. That timeout has already used up the
		// 3 s that G8 allows.
		return true
	}
	return time.Since(n.addedAt)-time.Duration(n.aliveAfter.Load()) > presumedDeadAfter
}

// findOrAdd returns the named peer. A new peer is added and dialed.
func (ps *Peers) findOrAdd(name string) *peer { return ps.add(Peer{Name: name}) }

// add is like findOrAdd, but also sets the address of a new peer.
func (ps *Peers) add(cfg Peer) *peer {
	name := cfg.Name
	ps.mu.Lock()
	defer ps.mu.Unlock()
	if n := ps.find(name); n != nil {
		return n
	}
	n := newPeer(ps, cfg)
	known := maps.Clone(ps.all())
	known[name] = n
	ps.known.Store(&known)
	// Log a join only for a discovered router, which has no configured address. A configured peer is added even if it is down.
	if cfg.Address == "" {
		ps.local.Logger.Info("node joined the network", "node", name)
	}
	ps.edges.Evict(name)
	ps.dialLocked(n)
	return n
}

// forget removes a discovered router that has left the network. The router may be reconnecting concurrently, so forget takes two
// precautions. A peer that has a connection is not removed. And a removed peer is cleared from the address table before a new
// peer with the same name can be added.
func (ps *Peers) forget(name string) {
	ps.membersMu.Lock()
	defer ps.membersMu.Unlock()
	ps.forgetLocked(name)
}

func (ps *Peers) forgetLocked(name string) {
	n := ps.find(name)
	// A peer with an address is a member, which is never forgotten.
	if n == nil || n.address() != "" || !n.tryRemove() {
		return
	}
	ps.mu.Lock()
	known := maps.Clone(ps.all())
	delete(known, name)
	ps.known.Store(&known)
	if n.stop != nil {
		n.stop()
	}
	ps.mu.Unlock()
	// When a tunnel comes up, the OnChange callback in newTunnels tells the router's peer to dial. If that happened during the
	// removal, the callback found the old peer, whose dial loop is now stopped. So if there is a tunnel, add a new peer, which
	// dials the router.
	if ps.tunnels.Cost(name) > 0 {
		ps.findOrAdd(name)
	}
}

// forgetUnknown removes two kinds of peers: those that were added more than mesh.ForgetAfter ago and are not in the topology, and
// former members that are unreachable. A peer that has a configured address or a connection always stays.
func (ps *Peers) forgetUnknown(known *mesh.Table, now time.Time) {
	for name, n := range ps.all() {
		removed := ps.local.Guard.Removed(name)
		if removed && !ps.local.Guard.TrustsAll() {
			// The router was removed from the cluster, so peer.applyTrust has already disconnected it. Disconnect again, because
			// applyTrust misses a connection that was still opening at that time.
			n.disconnect()
		}
		formerMemberGone := removed && !known.Reaches(name)
		// A new peer gets time to appear in the topology.
		unknownForLong := now.Sub(n.addedAt) > mesh.ForgetAfter && !known.Knows(name)
		if (formerMemberGone || unknownForLong) && !n.isUp() {
			ps.forget(name)
		}
	}
}

func (ps *Peers) dialLocked(n *peer) {
	if ps.running != nil {
		ctx, stop := context.WithCancel(ps.running)
		n.stop = stop
		ps.dials.Go(func() { n.dial(ctx) })
	}
}

// Run maintains the connections and the routing protocol until ctx is done.
func (ps *Peers) Run(ctx context.Context) {
	var wg sync.WaitGroup
	wg.Go(func() { ps.tunnels.Run(ctx) })
	wg.Go(func() { ps.routing.run(ctx) })

	for _, c := range ps.cfg.Connectors {
		wg.Go(func() { ps.runConnector(ctx, c) })
	}
	ps.mu.Lock()
	ps.running = ctx
	for _, n := range ps.all() {
		ps.dialLocked(n)
	}
	ps.mu.Unlock()
	<-ctx.Done()
	ps.mu.Lock()
	ps.running = nil // peers added from now on are not dialed
	ps.mu.Unlock()
	ps.dials.Wait()
	wg.Wait()
}

// SetTemporaryLinked implements forward.Upstream. It tells owner, the router that created a temporary address, whether this
// router has links to the address. If owner is an edge, the update goes to the edge's interior router. If that is this router,
// nothing is sent and localEdge is true.
func (ps *Peers) SetTemporaryLinked(owner, address string, linked bool) (localEdge bool) {
	if ps.find(owner) == nil {
		owner = ps.fwd.Table.ParentOf(owner)
	}
	if n := ps.find(owner); n != nil {
		n.update(func() { n.linkedUpdates[address] = linked })
		return false
	}
	return owner == ps.local.Node
}

// GrantCredit implements anycast.Peers.
func (ps *Peers) GrantCredit(node, address string, copies int) bool {
	n := ps.find(node)
	return n.update(func() { n.creditGrants[address] = copies })
}

// RequestCredit implements anycast.Peers.
func (ps *Peers) RequestCredit(node, address string, s anycast.CreditRequest) {
	n := ps.find(node)
	n.update(func() { n.creditRequests[address] = s })
}

// TemporaryDeleted implements forward.Upstream.
func (ps *Peers) TemporaryDeleted(node, name string) {
	if n := ps.find(node); n != nil {
		n.sendDeleted(name)
	}
}

func (ps *Peers) changed() {
	ps.edges.NetworkChanged()
	ps.cfg.OnChange()
}

// identify returns the peer that sent an open frame, or the error with which to refuse the connection.
func (ps *Peers) identify(remote *amqp.Open) (*peer, *amqp.Error) {
	name, err := ps.local.CheckOpen(remote)
	if err != nil {
		return nil, err
	}
	if err := ps.local.Guard.CheckRemoved(name); err != nil {
		return nil, wire.Unauthorized(err)
	}
	n := ps.find(name)
	if n == nil {
		return nil, amqp.Errorf(amqp.ErrCondNotAllowed,
			"node %q is not a member of the cluster; add it with `posthouse cluster add`", name)
	}
	return n, nil
}

// Connected returns all peers by name, and whether each has a working outbound connection.
func (ps *Peers) Connected() map[string]bool {
	up := map[string]bool{}

	for name, n := range ps.all() {
		up[name] = n.isUp()
	}
	return up
}

// Direct reports whether there is a working outbound connection to node, and a way to node that passes through no other router.
func (ps *Peers) Direct(node string) bool {
	p := ps.find(node)
	if p == nil {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.linkCostLocked() > 0
}

// Peer is the name and address of another member of the cluster.
type Peer struct {
	Name    string
	Address string // host:port of the member's listener for routers
}

// Connector is the configured address of another interior router whose name is not known in advance.
type Connector struct {
	Address string // host:port of the other router's listener for routers
	Cost    uint32 // routing cost, at least 1; the other router's listener may impose a higher cost
}

// Admit checks that the router or edge that has identified itself as name may use the connection.
func (ps *Peers) Admit(nc net.Conn, name string) *amqp.Error {
	if err := ps.verifyName(nc, name); err != nil {
		return err
	}
	if n := ps.find(name); !ps.cfg.Admit(nc, n != nil && n.address() != "") {
		return amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
			"node %s has no file descriptors left for routers and edges; raise its open file limit", ps.local.Node)
	}
	return nil
}

// verifyName checks the certificate of a router that has identified itself as name.
func (ps *Peers) verifyName(nc net.Conn, name string) *amqp.Error {
	err := wire.VerifyName(nc, name)
	if err == nil {
		return nil
	}
	ps.local.Guard.LoginFailed(auth.Actor{Via: auth.ViaRouter, Router: name, Remote: nc.RemoteAddr().String()}, err)
	return amqp.Errorf(amqp.ErrCondUnauthorizedAccess, "the certificate is not valid for node %q: %v", name, err)
}
