package node

import (
	"container/list"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router"
)

// Every accepted socket belongs to exactly one pool until it is closed, and every pool has a capacity (see
// descriptors.go). That bounds the file descriptors that peers can make a node use, and a flood of one kind of
// connection cannot take the descriptors of another kind or of the store.
//
// A socket starts in its listener's handshake pool. Anyone can open sockets and stay silent, so a full handshake pool
// closes its oldest socket; a real peer finishes its handshake long before it is the oldest. The socket then moves to
// the pool for its kind of peer. The pools for clients and routers refuse newcomers when they are full. The pools for
// cluster members close their oldest socket instead, so that half-open connections cannot keep a member out.
//
// One limit per listener would be simpler, but silent sockets would then lock out clients and health probes, and the
// admin and router ports each serve more than one kind of peer.

const (
	// maxHandshakes bounds a handshake pool however many descriptors there are, because each socket costs memory.
	maxHandshakes = 2048
	// evictionGrace is how long a new socket is safe from eviction by its listener. Without it, a burst of accepts
	// could evict a socket before its goroutine has read the request.
	evictionGrace = 10 * time.Millisecond
)

// socketPools accounts for all sockets that a node has accepted.
type socketPools struct {
	log *slog.Logger

	mu sync.Mutex // guards the pools and the sockets' membership in them

	budget descriptorBudget

	clientHandshakes, clients          socketPool
	routerHandshakes, routers, members socketPool
	raftHandshakes, raft               socketPool
	adminIdle, adminActive             socketPool
}

// socketPool is a bounded set of sockets.
type socketPool struct {
	name    string // for the log
	size    int
	refuses bool        // when full, refuse the new socket instead of closing the oldest
	lender  *socketPool // of a handshake pool: its unused capacity absorbs bursts of connections

	sockets list.List // of *socket, oldest first
	warned  time.Time
}

func (p *socketPool) capacity() int {
	if p.lender == nil {
		return p.size
	}
	return min(p.size+max(p.lender.size-p.lender.sockets.Len(), 0), maxHandshakes)
}

func (p *socketPool) full() bool { return p.sockets.Len() >= p.capacity() }

func newSocketPools(b descriptorBudget, log *slog.Logger) *socketPools {
	s := &socketPools{
		log:         log,
		clients:     socketPool{name: "clients", refuses: true},
		routers:     socketPool{name: "routers and edges", refuses: true},
		members:     socketPool{name: "cluster members"},
		raft:        socketPool{name: "raft"},
		adminIdle:   socketPool{name: "idle admin connections"},
		adminActive: socketPool{name: "admin requests"},
	}
	s.clientHandshakes = socketPool{name: "client handshakes", lender: &s.clients}
	s.routerHandshakes = socketPool{name: "router handshakes", lender: &s.routers}
	s.raftHandshakes = socketPool{name: "raft handshakes", lender: &s.raft}
	s.resizeLocked(b)
	return s
}

func (s *socketPools) resizeLocked(b descriptorBudget) {
	s.budget = b
	s.clients.size, s.routers.size, s.members.size, s.raft.size = b.clients, b.routers, b.members, b.raft
	s.adminIdle.size, s.adminActive.size = b.admin, b.admin
	s.clientHandshakes.size, s.routerHandshakes.size, s.raftHandshakes.size = b.clientHandshakes, b.peerHandshakes, b.peerHandshakes
}

// reserve makes room for a cluster of that many nodes, if the budget was for fewer, at the expense of the other pools. It
// closes no socket, so a pool may exceed its new size until peers disconnect.
func (s *socketPools) reserve(cfg *config.Config, nodes int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	old := s.budget
	if nodes <= old.nodes {
		return
	}
	b, err := divideDescriptors(cfg, old.limit, nodes)
	if err != nil {
		s.log.Error("the cluster has outgrown the open file limit, so connections between members may be closed",
			"members", nodes, "error", err)
		return
	}
	s.resizeLocked(b)
	if b.clients < min(old.clients, cfg.AMQP.MaxConnections) {
		s.log.Warn("the cluster has grown, so the open file limit allows fewer clients; raise the limit (ulimit -n)",
			"limit", b.limit, "members", nodes, "max-connections", b.clients)
	}
}

// socket is an accepted connection. It embeds *net.TCPConn to keep writev, CloseWrite and SyscallConn available.
type socket struct {
	*net.TCPConn
	pools *socketPools

	// Guarded by pools.mu.
	pool    *socketPool
	element *list.Element
	entered time.Time // when it entered the pool
	closed  bool
}

// Close closes the connection and frees its slot.
func (c *socket) Close() error {
	err := c.TCPConn.Close()
	c.pools.mu.Lock()
	defer c.pools.mu.Unlock()
	c.leavePoolLocked()
	c.closed = true
	return err
}

func (c *socket) leavePoolLocked() {
	if c.pool != nil {
		c.pool.sockets.Remove(c.element)
		c.pool = nil
	}
}

// move transfers the socket beneath nc to the pool to. It returns false if the pool refuses it or the socket is
// closed. A connection that no listener accepted is in no pool, and move returns true for it.
func (s *socketPools) move(nc net.Conn, to *socketPool) bool {
	c, ok := nc.(*socket)
	if !ok {
		wrapper, ok := nc.(interface{ NetConn() net.Conn })
		return !ok || s.move(wrapper.NetConn(), to)
	}
	s.mu.Lock()
	if c.closed || c.pool == to {
		defer s.mu.Unlock()
		return !c.closed
	}
	full, capacity := to.full(), to.capacity()
	warn := full && time.Since(to.warned) > time.Minute
	if warn {
		to.warned = time.Now()
	}
	var evicted *socket
	if full && !to.refuses {
		evicted = to.sockets.Front().Value.(*socket)
		evicted.leavePoolLocked()
		evicted.closed = true
	}
	moved := !full || !to.refuses
	if moved {
		c.leavePoolLocked()
		c.pool, c.element, c.entered = to, to.sockets.PushBack(c), time.Now()
	}
	s.mu.Unlock()

	if evicted != nil {
		evicted.TCPConn.Close()
	}
	if warn {
		action := "closing the oldest"
		if to.refuses {
			action = "refusing new ones"
		}
		s.log.Warn("too many connections, "+action+"; look for a connection leak, or raise the open file limit",
			"kind", to.name, "max", capacity, "remote", c.RemoteAddr().String())
	}
	return moved
}

// admitAMQP implements router.Config.Admit.
func (s *socketPools) admitAMQP(nc net.Conn, kind router.ConnKind) bool {
	switch kind {
	case router.ConnMember:
		return s.move(nc, &s.members)
	case router.ConnRouter:
		return s.move(nc, &s.routers)
	}
	return s.move(nc, &s.clients)
}

// admitRaft implements raft.Config.Admit.
func (s *socketPools) admitRaft(nc net.Conn) { s.move(nc, &s.raft) }

// trackAdmin is the admin server's http.Server.ConnState.
func (s *socketPools) trackAdmin(nc net.Conn, state http.ConnState) {
	switch state {
	case http.StateActive:
		s.move(nc, &s.adminActive)
	case http.StateIdle:
		s.move(nc, &s.adminIdle)
	case http.StateHijacked: // AMQP over WebSocket
		s.move(nc, &s.clientHandshakes)
	}
}

// pooledListener is a TCP listener that puts each accepted socket into a pool.
type pooledListener struct {
	net.Listener
	pools *socketPools
	pool  *socketPool
}

// Accept returns the next connection, after evicting the pool's oldest if necessary.
func (l pooledListener) Accept() (net.Conn, error) {
	nc, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	var grace time.Duration
	l.pools.mu.Lock()
	if l.pool.full() {
		grace = evictionGrace - time.Since(l.pool.sockets.Front().Value.(*socket).entered)
	}
	l.pools.mu.Unlock()
	time.Sleep(grace)
	c := &socket{TCPConn: nc.(*net.TCPConn), pools: l.pools}
	l.pools.move(c, l.pool)
	return c, nil
}
