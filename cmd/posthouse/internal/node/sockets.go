package node

import (
	"cmp"
	"container/list"
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/auth"
)

// Every accepted socket belongs to exactly one pool until the socket is closed, and every pool has a capacity (see
// descriptors.go). The pools thus bound the file descriptors that peers (clients, routers and members) can make a node use, and a
// flood of one kind of connection cannot take the descriptors of another kind or of the store.
//
// A socket moves through the pools as follows:
//  1. Under overload, a client's socket first waits in the listener's accept queue (accept_queue.go).
//  2. The socket enters the listener's handshake pool, for TLS and the login. Anyone can open sockets and stay silent, so a full
//     handshake pool evicts (closes) a socket to make room. The victim is the oldest socket of the largest group, where a group
//     is the sockets with the same IP address, handshake stage and user (socket_groups.go).
//  3. After the handshake, the socket moves to the pool for its kind of peer. The pools for clients and routers refuse new
//     sockets when full. The pools for cluster members evict their oldest socket instead, so that half-open connections cannot
//     lock out a member.
//
// A handshake pool can borrow the unused capacity of its lender, which is the pool of step 3. For example, with 46 descriptors
// for client handshakes and 560 for clients, of which 500 are in use, up to 106 handshakes can be in progress.
//
// An admin connection can be evicted too, except while package httpapi is running a request on the connection.
//
// One limit per listener would be simpler, but silent sockets would then lock out clients and health probes. Also, the admin and
// router ports each serve more than one kind of peer.

const (
	// maxHandshakes bounds a handshake pool even if more descriptors are available, because each socket costs memory.
	maxHandshakes = 2048
	// A stalled TLS handshake can retain 80 KiB, so a pool allows only one handshake per memoryPerHandshake bytes of the node's
	// memory. For example, a node with 256 MiB allows 512.
	memoryPerHandshake = 512 << 10
	// A handshake is large once the socket has received more than largeHandshakeBytes, which is enough for a token and
	// certificates. A peer can make package tls buffer 256 KiB for one handshake. To bound memory (G7), a pool therefore allows
	// only maxLargeHandshakes large handshakes at once, and closes any further socket whose handshake becomes large.
	largeHandshakeBytes = 32 << 10
	maxLargeHandshakes  = 32
	// Evictions are rate limited, so that a real client in the same group as a flood has time to reach the next handshake stage,
	// and thus another group. On average, evictions are at least minEvictionInterval apart, which gives a client in a group of
	// 2,048 about half a second. A small pool evicts more slowly, so that replacing all its sockets takes at least minTurnover.
	//
	// A lower rate would make all new clients wait longer in the kernel's TCP listen queue. At this rate, a full listen queue
	// empties in about a second.
	minTurnover         = 10 * time.Millisecond
	minEvictionInterval = 250 * time.Microsecond
)

// socketPools accounts for all sockets that a node has accepted.
type socketPools struct {
	log *slog.Logger

	mu sync.Mutex // guards the pools, and which pool each socket is in

	budget descriptorBudget

	clientHandshakes, clients          socketPool
	routerHandshakes, routers, members socketPool
	raftHandshakes, raft               socketPool
	adminIdle, adminActive, metrics    socketPool
}

// socketPool is a bounded set of sockets.
type socketPool struct {
	name            string // for the log
	size            int
	refusesWhenFull bool          // when full, refuse the new socket instead of evicting an old socket
	open            bool          // unauthenticated peers can enter, so the sockets are sorted into groups
	ceiling         int           // handshake pools only: the maximum capacity, including borrowed descriptors
	lender          *socketPool   // handshake pools only: the pool whose unused capacity absorbs bursts of connections
	queues          []*socketPool // handshake pools only: the accept queues, which borrow from the same lender

	groups map[socketGroup]*list.List // lists of *socket, oldest first; no list is empty
	count  int
	large  int // the number of sockets with isLarge set
	warned time.Time
}

func (p *socketPool) capacity() int {
	if p.lender == nil {
		return p.size
	}
	return min(p.descriptors(), p.ceiling)
}

// descriptors returns how many descriptors a handshake pool owns or can borrow.
func (p *socketPool) descriptors() int {
	unused := p.lender.size - p.lender.count
	for _, queue := range p.queues {
		unused -= max(queue.count-1, 0) // a queue's first socket uses a descriptor that is reserved for the listener
	}
	return p.size + max(unused, 0)
}

func (p *socketPool) full() bool { return p.count >= p.capacity() }

func newSocketPools(b descriptorBudget, log *slog.Logger) *socketPools {
	s := &socketPools{
		log:         log,
		clients:     socketPool{name: "clients", refusesWhenFull: true},
		routers:     socketPool{name: "routers and edges", refusesWhenFull: true},
		members:     socketPool{name: "cluster members"},
		raft:        socketPool{name: "raft"},
		adminIdle:   socketPool{name: "idle or waiting admin connections", open: true},
		adminActive: socketPool{name: "admin requests", refusesWhenFull: true},
		metrics:     socketPool{name: "metrics connections", open: true},
	}
	s.clientHandshakes = socketPool{name: "client handshakes", open: true, lender: &s.clients}
	s.routerHandshakes = socketPool{name: "router handshakes", open: true, lender: &s.routers}
	s.raftHandshakes = socketPool{name: "raft handshakes", open: true, lender: &s.raft}
	for _, pool := range []*socketPool{&s.clientHandshakes, &s.routerHandshakes, &s.raftHandshakes} {
		pool.ceiling = cmp.Or(b.handshakeCeiling, maxHandshakes)
	}
	s.resizeLocked(b)
	return s
}

func (s *socketPools) resizeLocked(b descriptorBudget) {
	s.budget = b
	s.clients.size, s.routers.size, s.members.size, s.raft.size = b.clients, b.routers, b.members, b.raft
	s.adminIdle.size = b.admin
	s.adminActive.size = b.adminRequests()
	s.metrics.size = b.admin - b.adminRequests()
	s.clientHandshakes.size, s.routerHandshakes.size, s.raftHandshakes.size = b.clientHandshakes, b.peerHandshakes, b.peerHandshakes
}

// reserve grows the pools for members to suit a cluster of the given number of nodes, at the expense of the other pools. Nothing
// changes if the budget already allows for that many nodes. reserve closes no socket, so a pool may exceed its new size until
// peers disconnect.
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
	if b.clients < min(old.clients, expectedConnections(cfg)) {
		s.log.Warn("the cluster has grown, so the open file limit allows fewer clients; raise the limit (ulimit -n)",
			"limit", b.limit, "members", nodes, "max-connections", b.clients)
	}
}

// socket is an accepted connection. It embeds *net.TCPConn to keep writev, CloseWrite and SyscallConn available.
type socket struct {
	*net.TCPConn
	pools           *socketPools
	proxy           *proxyHeader // nil unless the peer is a trusted proxy
	hasReceivedData atomic.Bool  // Read has returned data
	queue           *acceptQueue // nil unless a client listener accepted the socket
	busy            atomic.Bool  // the socket is counted in queue.busy

	// Only the goroutine that reads from the socket uses the next two fields. Once the count of received bytes exceeds
	// largeHandshakeBytes, counting stops, and so does the check for a large handshake.
	received int
	chain    *pendingChain // set from a TLS ClientHello until the peer's chain is verified

	// Guarded by pools.mu.
	isLarge bool // the handshake has exceeded largeHandshakeBytes; never cleared
	group   socketGroup
	onClose []context.CancelFunc
	pool    *socketPool
	element *list.Element
	entered time.Time // when the socket entered its current group
	closed  bool
}

// Read implements net.Conn. It must not be called concurrently.
func (c *socket) Read(p []byte) (int, error) {
	if c.chain != nil {
		return c.readChain(p)
	}
	return c.read(p)
}

func (c *socket) read(p []byte) (n int, err error) {
	if !c.hasReceivedData.Load() {
		c.setBusy(false)
	}
	if c.proxy != nil {
		n, err = c.readProxied(p)
	} else {
		n, err = c.TCPConn.Read(p)
	}
	if n > 0 && !c.hasReceivedData.Load() {
		c.hasReceivedData.Store(true)
		c.setStage(stageSentData, "")
	}
	if c.received <= largeHandshakeBytes {
		c.received += n
		if c.received > largeHandshakeBytes && !c.admitLargeHandshake() {
			_ = c.Close()
			return 0, errLargeHandshakes
		}
	}
	return n, err
}

var errLargeHandshakes = errors.New("too many peers are sending large handshakes; try again")

// admitLargeHandshake reports whether a socket may receive more than largeHandshakeBytes.
func (c *socket) admitLargeHandshake() bool {
	c.pools.mu.Lock()
	defer c.pools.mu.Unlock()
	inHandshake := c.pool != nil && c.pool.open
	if !inHandshake {
		return true
	}
	if c.pool.large >= maxLargeHandshakes {
		return false
	}
	c.isLarge = true
	c.pool.large++
	return true
}

// Close closes the connection and removes the socket from its pool.
func (c *socket) Close() error {
	err := c.TCPConn.Close()
	c.setBusy(false)
	c.pools.mu.Lock()
	defer c.pools.mu.Unlock()
	c.leavePoolLocked()
	c.closed = true
	for _, cancel := range c.onClose {
		cancel()
	}
	return err
}

// unwrapSocket returns the socket that nc is or wraps, or nil if nc did not come from a pooledListener.
func unwrapSocket(nc net.Conn) *socket {
	switch c := nc.(type) {
	case *socket:
		return c
	case interface{ NetConn() net.Conn }:
		return unwrapSocket(c.NetConn())
	}
	return nil
}

// move transfers the socket beneath nc to another pool. It returns false if that pool refuses the socket, or if the socket is
// closed. A connection that did not come from a pooledListener belongs to no pool, and move then returns true.
func (s *socketPools) move(nc net.Conn, to *socketPool) bool {
	c := unwrapSocket(nc)
	if c == nil {
		return true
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
	// A pool of size 0 is full, but has no socket to evict. That can happen to s.members and s.raft in a single-node cluster.
	canEvict := !to.refusesWhenFull && to.count > 0
	var evicted *socket
	if full && canEvict {
		evicted, _ = to.victim()
		evicted.leavePoolLocked()
		evicted.closed = true
	}
	moved := !full || canEvict
	if moved {
		c.leavePoolLocked()
		c.enterPoolLocked(to)
	}
	s.mu.Unlock()

	if evicted != nil {
		evicted.Close()
	}
	if warn {
		action := "closing the oldest"
		if !canEvict {
			action = "refusing new ones"
		}
		s.log.Warn("too many connections, "+action+"; look for a connection leak, or raise the open file limit and memory",
			// Use TCPConn.RemoteAddr, because socket.RemoteAddr may block until a PROXY header arrives.
			"kind", to.name, "max", capacity, "remote", c.TCPConn.RemoteAddr().String())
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

// trackHTTP is the http.Server.ConnState of the admin and metrics listeners.
func (s *socketPools) trackHTTP(nc net.Conn, state http.ConnState) {
	c := unwrapSocket(nc)
	if c == nil {
		return
	}
	switch state {
	case http.StateActive:
		c.setStage(stageRequested, "")
		// The handshake is over. A count above the threshold turns off the check for a large handshake in socket.read.
		c.received = largeHandshakeBytes + 1
	case http.StateIdle:
		c.setStage(stageSentData, "")
	case http.StateHijacked: // AMQP over WebSocket
		c.received = 0 // count again, for the AMQP handshake that begins now
		s.move(nc, &s.clientHandshakes)
	}
}

// protectRequest implements httpapi.Config.Protect. It protects the request's socket from eviction until end is called, by moving
// the socket to adminActive.
func (s *socketPools) protectRequest(ctx context.Context) (end func()) {
	c, isPooled := ctx.Value(socketKey{}).(*socket)
	if !isPooled {
		return func() {}
	}
	// The move can fail if reserve has shrunk adminActive. The request then runs, but its socket can be evicted.
	s.move(c, &s.adminActive)
	return func() { s.move(c, &s.adminIdle) }
}

// pooledListener is a TCP listener that puts each accepted socket into a pool.
type pooledListener struct {
	net.Listener
	pools   *socketPools
	pool    *socketPool
	proxies []netip.Prefix // peers that send a PROXY header
}

// Accept returns the next connection. If the pool is full, Accept first evicts another socket.
func (l pooledListener) Accept() (net.Conn, error) {
	c, err := l.acceptSocket()
	if err != nil {
		return nil, err
	}
	l.admit(c)
	return c, nil
}

// acceptSocket returns the next socket from the kernel's backlog. The socket is not yet in any pool.
func (l pooledListener) acceptSocket() (*socket, error) {
	nc, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	c := &socket{TCPConn: nc.(*net.TCPConn), pools: l.pools, group: socketGroup{source: auth.Source(nc.RemoteAddr().String())}}
	if isTrustedProxy(l.proxies, nc.RemoteAddr()) {
		c.proxy = &proxyHeader{isOptional: l.pool == &l.pools.metrics}
	}
	return c, nil
}

// admit moves a socket into the listener's pool. If that will evict another socket, admit first waits until the victim has had a
// grace period to reach its next handshake stage. The period is proportional to the size of the victim's group (see minTurnover).
func (l pooledListener) admit(c *socket) {
	var grace time.Duration
	l.pools.mu.Lock()
	if l.pool.full() {
		victim, groupSize := l.pool.victim()
		interval := max(minEvictionInterval, minTurnover/time.Duration(l.pool.count))
		grace = time.Duration(groupSize)*interval - time.Since(victim.entered)
	}
	l.pools.mu.Unlock()
	time.Sleep(grace)
	l.pools.move(c, l.pool)
}
