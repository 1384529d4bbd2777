package router

import (
	"context"
	"encoding/json"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/internal/tunnel"
)

// Each node of a network has a connection to each other one, dials it by itself, and sends on those that it has dialled. Where they are no neighbours the connection
// goes through the nodes between (carriers.go), and nothing here knows the difference.
// On such a connection a node has links named for what they carry.
const (
	linkControl  = "posthouse.control"  // what the node wants and serves: control messages
	linkWaypoint = "posthouse.waypoint" // bodies between waypoints
	linkDirect   = "posthouse.direct"   // copies of direct messages; there are two more of these (urgency.go)
	linkStream   = "posthouse.stream"   // copies of large ones, one at a time; there are more of these, each in a session of its own
)

// Properties of the open frame between nodes.
const (
	propCluster amqp.Symbol = "posthouse:cluster"
	propNode    amqp.Symbol = "posthouse:node"
	propVersion amqp.Symbol = "posthouse:mesh-version"
	propStart   amqp.Symbol = "posthouse:start" // when the node was started: of two with one name it is not the same
)

const meshVersion = 6

// control is a message on a control link. The first on each link is Full.
type control struct {
	Full   bool              `json:"full,omitempty"`   // forget what you knew of me
	Serve  map[string]uint64 `json:"serve"`            // all addresses that I serve, with the term; null: as before
	Linked map[string]bool   `json:"linked,omitempty"` // temporary addresses of yours, to which clients of mine have links, or no longer
	Gone   map[string]bool   `json:"gone,omitempty"`   // temporary addresses of mine, to which they had
	Hold   map[key]bool      `json:"hold,omitempty"`   // containers that are connected to me, or no longer
	Seek   map[string]seek   `json:"seek,omitempty"`   // messages of mine that wait for your clients, by address (seek.go)
	Take   map[string]int    `json:"take,omitempty"`   // how many of yours my clients take now, likewise
	// Entrance is where clients reach me, host:port by scheme; null: as before.
	Entrance map[string]string `json:"entrance"`
	// Ways is what neighbours tell each other of the network: who is there, and what clients there receive from.
	Ways []*mesh.Message `json:"ways,omitempty"`
}

// nodes is all that this node knows of the others, near and far.
type nodes struct {
	router    *Router
	start     uint64 // of this node, in microseconds since 1970
	carriers  *tunnel.Manager
	ways      *ways
	known     atomic.Pointer[map[string]*node] // replaced when one more is known, or one is forgotten
	twinAfter time.Duration                    // set before run
	silences  atomic.Uint64                    // how often one of them was not heard any more, or is heard again; counted with its mu
	news      atomic.Uint64                    // ... or had another container

	mu       sync.Mutex
	running  context.Context // of run; nil before and after
	dials    sync.WaitGroup
	serves   map[string]uint64 // by this node: address -> term
	shut     bool              // clients are not to come here any more
	receive  func(from string, body []byte)
	onChange func()
	loopback chan struct{} // there is something in looped
	looped   [][]byte
}

func newNodes(r *Router) *nodes {
	m := &nodes{router: r, start: uint64(time.Now().UnixMicro()), twinAfter: twinAfter, serves: map[string]uint64{}, loopback: make(chan struct{}, 1)}
	known := map[string]*node{}
	for _, p := range r.cfg.Peers {
		known[p.Name] = newNode(m, p)
	}
	m.known.Store(&known)
	m.ways = newWays(m)
	m.carriers = m.newCarriers()
	return m
}

// all is the other nodes by name. It is not to be changed.
func (m *nodes) all() map[string]*node { return *m.known.Load() }

// named finds another node; nil: there is none of that name, as far as is known.
func (m *nodes) named(name string) *node { return m.all()[name] }

// latest is what is known of the copies that another node's clients publish; nil: there is no such node.
func (m *nodes) latest(name string) *[urgencies]latest {
	if n := m.named(name); n != nil {
		return &n.latest
	}
	return nil
}

// meet finds another node, or gets to know it.
func (m *nodes) meet(name string) *node {
	m.mu.Lock()
	defer m.mu.Unlock()
	if n := m.named(name); n != nil {
		return n
	}
	n := newNode(m, Peer{Name: name})
	known := maps.Clone(m.all())
	known[name] = n
	m.known.Store(&known)
	m.news.Add(1)
	m.router.cfg.Logger.Info("a node has joined the network", "node", name)
	m.router.edges.clash(name)
	m.dialLocked(n)
	return n
}

// forget ends what there is with another node that is not there any more, unless it is one of the configuration's. It may come back at this very moment: what it
// is connected to is not forgotten, and what is forgotten is connected to nothing and leaves nothing behind, before there can be another one of its name.
func (m *nodes) forget(name string) {
	n := m.named(name)
	if n == nil || n.peer.Address != "" || !n.finish() {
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
	if m.carriers.Cost(name) > 0 { // its carrier has come meanwhile, and met the one that is forgotten
		m.meet(name)
	}
}

// forgetStrangers forgets who has said once that it is there, and has never become a part of the network.
func (m *nodes) forgetStrangers(known *mesh.Table, now time.Time) {
	for name, n := range m.all() {
		if now.Sub(n.met) > forgetAfter && !known.Knows(name) && !n.isUp() {
			m.forget(name)
		}
	}
}

func (m *nodes) dialLocked(n *node) {
	if m.running != nil {
		ctx, stop := context.WithCancel(m.running)
		n.stop = stop
		m.dials.Go(func() { n.dial(ctx) })
	}
}

// run keeps the connections to the others until ctx is done.
func (m *nodes) run(ctx context.Context) {
	var wg sync.WaitGroup
	wg.Go(func() { m.carriers.Run(ctx) })
	wg.Go(func() { m.ways.run(ctx) })
	wg.Go(func() { m.loop(ctx) })
	for _, c := range m.router.cfg.Connectors {
		wg.Go(func() { m.connector(ctx, c) })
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

// linked tells another node that there are links here to a temporary address of its own, or that there are none any more. What is said of an edge's is for the node above that.
func (m *nodes) linked(node, name string, begin bool) {
	if m.named(node) == nil {
		node = m.router.table.homeOf(node)
	}
	if n := m.named(node); n != nil {
		n.link(name, begin)
	} else if node == m.router.cfg.Node {
		m.router.temporaries.linkedAtLocked(node, name, begin)
	}
}

// seek tells another node what waits here for its clients, if it is still there.
func (m *nodes) seek(node, address string, s seek) {
	if n := m.named(node); n != nil {
		n.seek(address, s)
	}
}

// gone tells another node that a temporary address of this one has ended.
func (m *nodes) gone(node, name string) {
	if n := m.named(node); n != nil {
		n.end(name)
	}
}

// holds tells the others that a container is, or is no longer, connected to this node.
func (m *nodes) holds(c key, begin bool) {
	for _, n := range m.all() {
		n.hold(c, begin)
	}
}

func (m *nodes) changed() {
	m.router.edges.tell(func(h *below) { h.around = true })
	m.mu.Lock()
	f := m.onChange
	m.mu.Unlock()
	if f != nil {
		f()
	}
}

// config is that of a connection to or from another node.
func (m *nodes) config() endpoint.Config {
	cfg := m.router.cfg
	return endpoint.Config{
		ContainerID: cfg.Node, MaxFrameSize: 256 << 10, SessionWindow: 1 << 14, WindowBytes: nodeWindow, MaxMessageSize: m.maxMessage(),
		IdleTimeout: cfg.PeerIdleTimeout, HandshakeTimeout: cfg.PeerIdleTimeout, Budget: m.router.budget, Internal: true,
		Properties: map[amqp.Symbol]any{propCluster: cfg.Cluster, propNode: cfg.Node, propVersion: uint32(meshVersion), propStart: m.start},
	}
}

// maxMessage is the largest message between nodes: what clients may send and what nodes put in front of it, and never so
// little that a body of the waypoints' doesn't fit.
func (m *nodes) maxMessage() uint64 {
	return uint64(max(m.router.cfg.MaxMessageSize, 16<<20)) + 64<<10
}

// introduced reads the other end's name, or why it can't be one of ours.
func (m *nodes) introduced(remote *amqp.Open) (name string, err *amqp.Error) {
	cluster, _ := remote.Properties[propCluster].(string)
	name, _ = remote.Properties[propNode].(string)
	version, _ := remote.Properties[propVersion].(uint32)
	switch {
	case name == "":
		return "", amqp.Errorf(amqp.ErrCondNotAllowed, "this port is for the nodes of cluster %q; clients connect to another", m.router.cfg.Cluster)
	case cluster != m.router.cfg.Cluster:
		return "", amqp.Errorf(amqp.ErrCondNotAllowed, "node %q is of cluster %q, this one is of %q", name, cluster, m.router.cfg.Cluster)
	case version != meshVersion:
		return "", amqp.Errorf(amqp.ErrCondNotImplemented, "node %q speaks version %d between nodes, this one %d", name, version, meshVersion)
	}
	return name, nil
}

// identify tells which node the other end is, or why it is none of ours.
func (m *nodes) identify(remote *amqp.Open) (*node, *amqp.Error) {
	name, err := m.introduced(remote)
	if err != nil {
		return nil, err
	}
	n := m.named(name)
	if n == nil {
		return nil, amqp.Errorf(amqp.ErrCondNotAllowed, "node %q is not in this node's configuration", name)
	}
	return n, nil
}

// connected tells which other nodes can be reached now.
func (m *nodes) connected() map[string]bool {
	up := map[string]bool{}
	if u := m.router.uplink; u != nil {
		for _, name := range u.surroundings().Nodes {
			up[name] = true
		}
	}
	for name, n := range m.all() {
		up[name] = n.isUp()
	}
	return up
}

// encode makes a message of what nodes tell each other.
func encode(c any) []byte {
	data, err := json.Marshal(c)
	if err != nil {
		panic("control: " + err.Error()) // strings and numbers always marshal
	}
	m := amqp.Message{Data: [][]byte{data}}
	return m.Append(nil)
}

// decode undoes it.
func decode(payload []byte, c any) error {
	content, _, _, err := readBody(payload)
	if err == nil {
		err = json.Unmarshal(content, c)
	}
	return err
}
