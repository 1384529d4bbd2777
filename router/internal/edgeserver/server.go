package edgeserver

import (
	"context"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/syncutil"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/storage/logrepeat"
)

// The network knows an edge only through the edge's interior router. The receivers, publishes and subscriptions of the edge's
// clients all appear to belong to that interior router. As a result, thousands of edges cost the other routers almost nothing,
// and an edge can fail over to another interior router and continue.

// Config configures a Server. All fields are required.
type Config struct {
	Local     *wire.Local
	Forwarder *forward.Forwarder
	Peers     Peers
}

// Peers is the server's view of the interior network.
type Peers interface {
	// Admit checks the certificate and the connection limit for a router that has identified itself as name.
	Admit(nc net.Conn, name string) *amqp.Error
	// Knows reports whether name is an interior router.
	Knows(name string) bool
	// AdvertiseEdge announces that an edge is attached to this router. since is the attach time in Unix microseconds, by the
	// edge's clock, or 0 to withdraw the announcement.
	AdvertiseEdge(edge string, since uint64)
	// Sync sends pending announcements to the neighbors. The caller must hold no lock.
	Sync()
	// SendPacket routes a packet of the waypoints (the replicated store). It returns false if there is no path.
	SendPacket(from, to string, group uint32, packet []byte) bool
	// View returns the view of the network to send to edges.
	View() *wire.NetworkView
}

// Server serves the edge routers that are attached to an interior router.
type Server struct {
	local       *wire.Local
	fwd         *forward.Forwarder
	peers       Peers
	store       store.Store
	refusalLog  logrepeat.Limiter
	authChanged syncutil.Signal

	// registerMu is held while an edge is registered or unregistered, so that the cleanup of an old connection cannot undo the
	// registration of a new connection. registerMu is taken before all other locks.
	registerMu sync.Mutex

	// allowance is the value that was last sent to the edges (see shareAllowance). 0 means unlimited.
	allowance atomic.Int64

	mu  sync.Mutex
	all map[string]*Conn // by name
}

// New returns a server without edges. Call SetStore before Serve.
func New(cfg Config) *Server {
	return &Server{
		local: cfg.Local, fwd: cfg.Forwarder, peers: cfg.Peers,
		authChanged: syncutil.NewSignal(), all: map[string]*Conn{},
	}
}

// SetStore sets the store, which supplies the policies for the edges and decides how their publishes are admitted.
func (srv *Server) SetStore(s store.Store) { srv.store = s }

// PolicyChanged sends the store's policies to all edges.
func (srv *Server) PolicyChanged() { srv.broadcast(func(ec *Conn) { ec.policiesDirty = true }) }

// NetworkChanged sends a new view of the network to all edges.
func (srv *Server) NetworkChanged() { srv.broadcast(func(ec *Conn) { ec.viewDirty = true }) }

// SendPacket queues a waypoint packet for an edge. attached is false if the edge is not attached to this router.
func (srv *Server) SendPacket(from, edge string, packet []byte) (sent, attached bool) {
	ec := srv.find(edge)
	return ec != nil && ec.sendPacket(wire.PacketHeader(from, edge), packet), ec != nil
}

// Tick polls for the changes that have no notification, and sends the results to the edges. It must be called periodically.
func (srv *Server) Tick(now time.Time) {
	srv.pollStore()
	srv.checkDuplicates(now)
	srv.shareAllowance(true)
}

// shareAllowance sends the edges the current allowance, if it has changed. The allowance limits the bytes of subscribed addresses
// ("interest") that one user may hold at an edge. It applies only when the network's total interest is near its bound.
//
// shareAllowance is called by Tick, and also whenever an edge's interest changes, so that the edges learn at once when a limit
// comes into force. While a limit is already in force, a call without isTick does nothing. Otherwise a client could cause a
// broadcast to all edges with each attach.
func (srv *Server) shareAllowance(isTick bool) {
	if !isTick && srv.allowance.Load() > 0 {
		return
	}
	if allowance := srv.fwd.Table.InterestAllowance(); srv.allowance.Swap(allowance) != allowance {
		srv.broadcast(func(*Conn) {}) // No flag is needed, because Conn.flushLocked sees that the allowance has changed.
	}
}

// Serve serves the connection of an edge until the connection ends or ctx is done. When drain is done, Serve asks the edge to
// move to another router, and disconnects the edge after leaveTimeout.
//
// newClientHandler returns the handler for the links that the edge attaches on behalf of clients. That handler also receives the
// connection and session events.
func (srv *Server) Serve(ctx, drain context.Context, nc net.Conn, newClientHandler func(*Conn) endpoint.Handler) {
	ec := &Conn{
		server: srv, statusUpdates: map[string]wire.AddressStatus{}, linkedUpdates: map[string]bool{},
		published: map[string]*publishedAddress{}, interest: map[string]bool{},
		queueUpdates: map[string]wire.QueueStatus{}, detached: map[wire.Digest]store.Subscription{},
	}
	ec.Handler = newClientHandler(ec)
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	defer context.AfterFunc(drain, func() {
		ec.update(func() { ec.leave = true })
		time.AfterFunc(leaveTimeout, stop)
	})()
	err := endpoint.Accept(nc, srv.local.EdgeConfig(), ec).Run(ctx)
	srv.local.Logger.Debug("edge connection ended", "edge", ec.name, "error", err)
}

// Refuse completes the handshake of an edge's connection, using the handler h. h must close the connection with an error.
func (srv *Server) Refuse(ctx context.Context, nc net.Conn, h endpoint.Handler) {
	err := endpoint.Accept(nc, srv.local.EdgeConfig(), h).Run(ctx)
	srv.local.Logger.Debug("edge connection refused", "remote", nc.RemoteAddr().String(), "error", err)
}

// reattachTimeout is how long an edge that has lost its connection has to attach its clients' durable subscriptions again, at any
// router. After that, Conn.Closed tells the store that the subscriptions' connection has closed, which can start their expiry.
const reattachTimeout = 30 * time.Second

// leaveTimeout is how long an edge has to collect pending outcomes and disconnect when this router stops.
const leaveTimeout = 2 * time.Second

// broadcast calls change for each edge, with Conn.mu held, and sends the pending updates.
func (srv *Server) broadcast(change func(*Conn)) {
	for _, ec := range srv.list() {
		ec.update(func() { change(ec) })
	}
}

// Evict disconnects the named edge, if attached, because an interior router has the same name.
func (srv *Server) Evict(name string) {
	if ec := srv.find(name); ec != nil {
		ec.conn.Close(errNameTaken(name))
	}
}

func errNameTaken(edge string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotAllowed, "edge %q has the name of another node: names must be unique in a network", edge)
}

// find returns the attached edge of that name, or nil.
func (srv *Server) find(name string) *Conn {
	srv.mu.Lock()
	defer srv.mu.Unlock()
	return srv.all[name]
}

func (srv *Server) list() []*Conn {
	srv.mu.Lock()
	defer srv.mu.Unlock()
	return slices.Collect(maps.Values(srv.all))
}

// SetTemporaryLinked implements temporary.Edges.
func (srv *Server) SetTemporaryLinked(edge, address string, linked bool) bool {
	ec := srv.find(edge)
	if ec != nil {
		ec.update(func() { ec.linkedUpdates[address] = linked })
	}
	return ec != nil
}

// NotifyQueue tells an edge that address, from which the edge's clients receive direct messages, has become a queue. It does
// nothing if the edge is not attached to this router.
func (srv *Server) NotifyQueue(edge, address string) {
	if ec := srv.find(edge); ec != nil {
		ec.sendQueueStatus(address, wire.QueueStatus{Queue: true})
	}
}

// pollStore tells the edges whether this router has a quorum. It also refreshes the status (stored, direct or rejected) of the
// addresses that the edges publish to. A status is normally refreshed when a message for the address arrives from the edge. But
// an edge sends no messages to an address that is rejected or still has no status, so pollStore asks the store about those
// addresses.
func (srv *Server) pollStore() {
	partitioned := srv.store.PartitionedFor() > 0
	for _, ec := range srv.list() {
		var due []string
		ec.mu.Lock()
		if ec.partitioned != partitioned {
			ec.partitioned = partitioned
			if !partitioned {
				// An edge does not trust the policies of a partitioned router, so resend the policies when the quorum returns.
				ec.policiesDirty = true
			}
			ec.flushLocked(nil)
		}
		for address, t := range ec.published {
			if t.Refusal != nil || t.unreported {
				due = append(due, address)
			}
		}
		ec.mu.Unlock()
		// ReportAdmission takes ec.mu, so this loop runs without the lock.
		for _, address := range due {
			a := srv.store.Admit(address)
			if a.MissingQueue {
				// The queue is declared in the policy but does not exist yet. Let the edge send, because the next message creates
				// the queue.
				a.Kind = store.Durable
			}
			if a.Kind != store.Wait {
				ec.ReportAdmission(address, a)
			}
		}
	}
}

// register makes ec the edge's current connection, and closes any earlier connection. It returns false if the edge is refused.
func (ec *Conn) register() bool {
	server := ec.server
	server.registerMu.Lock()
	defer server.registerMu.Unlock()
	if err := server.checkSuperseded(ec.name, ec.incarnation); err != nil { // a newer edge may have registered since Opened
		ec.conn.Close(err)
		return false
	}
	server.mu.Lock()
	before := server.all[ec.name]

	server.all[ec.name] = ec
	server.mu.Unlock()
	if before != nil {
		if before.incarnation != ec.incarnation { // the edge has restarted, or two edges have this name
			// Give the replaced edge a second to read the error. Then abort, because a dead edge would never complete the close.
			before.conn.Close(ec.errSuperseded())
			time.AfterFunc(time.Second, before.conn.Abort)
		} else {
			before.conn.Abort() // the old connection may be dead without having timed out
		}
		before.stopCopies()
	}
	since, _ := ec.conn.Remote().Properties[wire.PropEdgeSince].(uint64)
	since = max(since, 1) // AdvertiseEdge treats 0 as "not attached"
	ec.server.fwd.Table.SetEdgeLink(ec.name, ec.out, since)
	ec.server.fwd.Temporaries.EdgeAttached(ec.name)
	ec.server.peers.AdvertiseEdge(ec.name, since)
	return true
}

// unregister undoes register, unless a newer connection has replaced ec.
func (ec *Conn) unregister() {
	server := ec.server
	server.registerMu.Lock()
	defer server.registerMu.Unlock()
	server.mu.Lock()
	last := ec.name != "" && server.all[ec.name] == ec
	if last {
		delete(server.all, ec.name)
	}
	server.mu.Unlock()
	if last {
		ec.server.fwd.Table.SetEdgeLink(ec.name, ec.out, 0)
		ec.server.peers.AdvertiseEdge(ec.name, 0)
		ec.server.fwd.Temporaries.EdgeDetached(ec.name)
		ec.server.local.Logger.Warn("edge disconnected", "edge", ec.name)
	}
}

// checkSuperseded returns an error if an edge with the same name and a later incarnation (a more recent start) is attached. A
// router accepts only one edge per name, because routes are keyed by name.
func (srv *Server) checkSuperseded(name string, incarnation uint64) *amqp.Error {
	ec := srv.find(name)
	if ec == nil || ec.incarnation <= incarnation {
		return nil
	}
	return ec.errSuperseded()
}

// errSuperseded returns the error for an older edge that has the same name as ec.
func (ec *Conn) errSuperseded() *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotAllowed, "another edge named %q, started later, is connected from %s: %s",
		ec.name, ec.conn.NetConn().RemoteAddr(), wire.DuplicateNameHint)
}

// checkDuplicates finds the edges whose name is also used by an edge at another router, and reports the conflict in the log and
// to the edge. Both edges stay connected, but replies and requests reach only one edge. Only an operator can fix that.
func (srv *Server) checkDuplicates(now time.Time) {
	edges := srv.list()
	if len(edges) == 0 {
		return
	}
	duplicates := srv.fwd.Table.DuplicateEdges()
	for _, ec := range edges {
		nodes := duplicates[ec.name]
		ec.mu.Lock()
		switch {
		case nodes == nil:
			ec.duplicateSince = time.Time{}
			ec.duplicateAt = ""
		case ec.duplicateSince.IsZero():
			// Wait before reporting, because a failover looks like a duplicate until the old connection times out.
			ec.duplicateSince = now
		case ec.duplicateAt == "" && now.Sub(ec.duplicateSince) >= wire.DuplicateNameTimeout:
			ec.duplicateAt = strings.Join(slices.DeleteFunc(nodes, func(n string) bool { return n == srv.local.Node }), ", ")
			ec.flushLocked(nil)
			srv.local.Logger.Error("two edges have the same name: "+wire.DuplicateNameHint, "edge", ec.name, "other-parent", ec.duplicateAt)
		}
		ec.mu.Unlock()
	}
}
