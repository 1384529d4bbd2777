package peering

import (
	"context"
	"maps"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/internal/tunnel"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// control is a message on a control link. The first on each link is Full.
type control struct {
	Full           bool                             `json:"full,omitempty"`   // forget what you knew of me
	Serve          map[string]uint64                `json:"serve"`            // all addresses that I serve, with the term; null: as before
	Linked         map[string]bool                  `json:"linked,omitempty"` // temporary addresses of yours, to which clients of mine have links, or no longer
	Deleted        map[string]bool                  `json:"gone,omitempty"`   // temporary addresses of mine, to which they had
	Containers     map[wire.Digest]bool             `json:"hold,omitempty"`   // containers that are connected to me, or no longer
	CreditRequests map[string]anycast.CreditRequest `json:"seek,omitempty"`   // messages of mine that wait for your clients, by address (seek.go)
	CreditGrants   map[string]int                   `json:"take,omitempty"`   // how many of yours my clients take now, likewise
	// ClientAddresses is where clients reach me, host:port by scheme; null: as before.
	ClientAddresses map[string]string `json:"entrance"`
	// Mesh is what neighbours tell each other of the network: who is there, and what clients there receive from.
	Mesh []*mesh.Message `json:"ways,omitempty"`
}

// Config configures a router's peering. All fields except Peers, Connectors and Entrance are required.
type Config struct {
	Local     *wire.Local
	Forwarder *forward.Forwarder
	// Peers are the routers whose names and addresses are configured.
	Peers []Peer
	// Connectors are the addresses of routers whose names are not configured.
	Connectors []Connector
	// ClientAddresses is the host:port, by URL scheme, that other routers give their clients for failing over to this one.
	ClientAddresses map[string]string
	// DrainTimeout is how long a connection that is being replaced may make no progress before it is aborted.
	DrainTimeout time.Duration

	// Dial connects to another router.
	Dial func(ctx context.Context, p Peer) (net.Conn, error)
	// Admit reports whether a router that has identified itself may keep its connection. member is true for one of Peers.
	Admit func(nc net.Conn, member bool) bool
	// ServeEdge serves the connection of an edge router, whose preface has been read, until it ends.
	ServeEdge func(ctx context.Context, nc net.Conn)
	// Deliver receives the packets for this router's waypoint. It must not block.
	Deliver func(from string, packet []byte)
	// OnChange is called when the set of reachable routers, or the result of resolve, may have changed. It must not block.
	OnChange func()
}

// Edges is peering's view of the edge routers that are attached to this router.
type Edges interface {
	// Evict disconnects the edge of that name, if there is one, because an interior router has the same name.
	Evict(name string)
	// SendPacket queues a waypoint packet for an edge. attached is false if the edge is not attached to this router.
	SendPacket(from, edge string, packet []byte) (sent, attached bool)
	// NetworkChanged sends the edges a new view of the network.
	NetworkChanged()
}

// Peers is all that this node knows of the others, near and far.
type Peers struct {
	cfg     Config
	local   *wire.Local
	fwd     *forward.Forwarder
	anycast *anycast.Group
	edges   Edges

	containers       containers
	routeMu          sync.Mutex // orders the updates of the table's links; see node.route
	duplicateLog     wire.LogLimiter
	tunnels          *tunnel.Manager
	routing          *routing
	known            atomic.Pointer[map[string]*peer] // replaced when one more is known, or one is forgotten
	duplicateTimeout time.Duration                    // set before run
	contactEpoch     atomic.Uint64                    // how often one of them was not heard any more, or is heard again; counted with its mu
	containerEpoch   atomic.Uint64                    // ... or had another container

	mu       sync.Mutex
	running  context.Context // of run; nil before and after
	dials    sync.WaitGroup
	serves   map[string]uint64 // by this node: address -> term
	draining bool              // clients are not to come here any more

}

// New returns the peering of a router. Call Connect, then run.
func New(cfg Config) *Peers {
	m := &Peers{cfg: cfg, local: cfg.Local, fwd: cfg.Forwarder, duplicateTimeout: wire.DuplicateNameTimeout, serves: map[string]uint64{}}
	m.containers = containers{connections: map[wire.Digest]int{}, changed: m.announceContainer}
	known := map[string]*peer{}
	for _, p := range cfg.Peers {
		known[p.Name] = newPeer(m, p)
	}
	m.known.Store(&known)
	m.routing = newRouting(m)
	m.tunnels = m.newTunnels()
	return m
}

// Connect attaches the components that were built on top of m.
func (m *Peers) Connect(group *anycast.Group, edges Edges) {
	m.anycast, m.edges = group, edges
}

// Knows reports whether name is an interior router, connected or not.
func (m *Peers) Knows(name string) bool { return m.find(name) != nil }

// all is the other nodes by name. It is not to be changed.
func (m *Peers) all() map[string]*peer { return *m.known.Load() }

// find finds another node; nil: there is none of that name, as far as is known.
func (m *Peers) find(name string) *peer { return m.all()[name] }

// OrderGuards is what is known of the copies that another node's clients publish; nil: there is no such node.
func (m *Peers) OrderGuards(name string) *[forward.NumPriorities]forward.OrderGuard {
	if n := m.find(name); n != nil {
		return &n.guards
	}
	return nil
}

// findOrAdd finds another node, or gets to know it.
func (m *Peers) findOrAdd(name string) *peer {
	m.mu.Lock()
	defer m.mu.Unlock()
	if n := m.find(name); n != nil {
		return n
	}
	n := newPeer(m, Peer{Name: name})
	known := maps.Clone(m.all())
	known[name] = n
	m.known.Store(&known)
	m.containerEpoch.Add(1)
	m.local.Logger.Info("a node has joined the network", "node", name)
	m.edges.Evict(name)
	m.dialLocked(n)
	return n
}

// forget ends what there is with another node that is not there any more, unless it is one of the configuration's. It may come back at this very moment: what it
// is connected to is not forgotten, and what is forgotten is connected to nothing and leaves nothing behind, before there can be another one of its name.
func (m *Peers) forget(name string) {
	n := m.find(name)
	if n == nil || n.cfg.Address != "" || !n.tryRemove() {
		return
	}
	m.mu.Lock()
	known := maps.Clone(m.all())
	delete(known, name)
	m.known.Store(&known)
	if n.stop != nil {
		n.stop()
	}
	m.mu.Unlock()
	if m.tunnels.Cost(name) > 0 { // its carrier has come meanwhile, and met the one that is forgotten
		m.findOrAdd(name)
	}
}

// forgetUnknown forgets who has said once that it is there, and has never become a part of the network.
func (m *Peers) forgetUnknown(known *mesh.Table, now time.Time) {
	for name, n := range m.all() {
		if now.Sub(n.addedAt) > forgetAfter && !known.Knows(name) && !n.isUp() {
			m.forget(name)
		}
	}
}

func (m *Peers) dialLocked(n *peer) {
	if m.running != nil {
		ctx, stop := context.WithCancel(m.running)
		n.stop = stop
		m.dials.Go(func() { n.dial(ctx) })
	}
}

// Run keeps the connections to the others until ctx is done.
func (m *Peers) Run(ctx context.Context) {
	var wg sync.WaitGroup
	wg.Go(func() { m.tunnels.Run(ctx) })
	wg.Go(func() { m.routing.run(ctx) })

	for _, c := range m.cfg.Connectors {
		wg.Go(func() { m.runConnector(ctx, c) })
	}
	m.mu.Lock()
	m.running = ctx
	for _, n := range m.all() {
		m.dialLocked(n)
	}
	m.mu.Unlock()
	<-ctx.Done()
	m.mu.Lock()
	m.running = nil // whoever is met now is not dialled any more
	m.mu.Unlock()
	m.dials.Wait()
	wg.Wait()
}

// SetTemporaryLinked implements upstream. The state of an edge's address goes to the edge's interior router.
func (m *Peers) SetTemporaryLinked(owner, address string, linked bool) (localEdge bool) {
	if m.find(owner) == nil {
		owner = m.fwd.Table.ParentOf(owner)
	}
	if n := m.find(owner); n != nil {
		n.sendLinked(address, linked)
		return false
	}
	return owner == m.local.Node
}

// GrantCredit implements Peers.
func (m *Peers) GrantCredit(node, address string, copies int) bool {
	n := m.find(node)
	return n != nil && n.sendCreditGrant(address, copies)
}

// RequestCredit tells another node what waits here for its clients, if it is still there.
func (m *Peers) RequestCredit(node, address string, s anycast.CreditRequest) {
	if n := m.find(node); n != nil {
		n.sendCreditRequest(address, s)
	}
}

// TemporaryDeleted tells another node that a temporary address of this one has ended.
func (m *Peers) TemporaryDeleted(node, name string) {
	if n := m.find(node); n != nil {
		n.sendDeleted(name)
	}
}

// announceContainer tells the others that a container is, or is no longer, connected to this node.
func (m *Peers) announceContainer(c wire.Digest, begin bool) {
	for _, n := range m.all() {
		n.sendContainer(c, begin)
	}
}

func (m *Peers) changed() {
	m.edges.NetworkChanged()
	m.cfg.OnChange()
}

// identify tells which node the other end is, or why it is none of ours.
func (m *Peers) identify(remote *amqp.Open) (*peer, *amqp.Error) {
	name, err := m.local.CheckOpen(remote)
	if err != nil {
		return nil, err
	}
	n := m.find(name)
	if n == nil {
		return nil, amqp.Errorf(amqp.ErrCondNotAllowed, "node %q is not in this node's configuration", name)
	}
	return n, nil
}

// Connected tells which other nodes can be reached now.
func (m *Peers) Connected() map[string]bool {
	up := map[string]bool{}

	for name, n := range m.all() {
		up[name] = n.isUp()
	}
	return up
}

// Peer is another node.
type Peer struct {
	Name    string
	Address string // host:port of its listener for nodes
}

// Connector is a way to another node.
type Connector struct {
	Address string // host:port of its listener for nodes
	Cost    uint32 // of using it, 1 or more: messages take the cheapest way. If the listener there says more, that holds
}

// Admit checks that the router or edge that has identified itself as name may use the connection.
func (m *Peers) Admit(nc net.Conn, name string) *amqp.Error {
	if err := wire.VerifyName(nc, name); err != nil {
		return amqp.Errorf(amqp.ErrCondUnauthorizedAccess, "node %q has shown another one's certificate: %v", name, err)
	}
	if n := m.find(name); !m.cfg.Admit(nc, n != nil && n.cfg.Address != "") {
		return amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
			"node %s has no file descriptors left for routers and edges; raise its open file limit", m.local.Node)
	}
	return nil
}
