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
)

// The network knows an edge only through its interior router: the interest, publishes and subscriptions of the edge's
// clients all count as that router's. So thousands of edges cost the other routers almost nothing, and an edge can move
// to another interior router and continue.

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
	// AdvertiseEdge announces that an edge attached at since, by the edge's clock. 0 withdraws the announcement.
	AdvertiseEdge(edge string, since uint64)
	// Sync sends pending announcements to the neighbors. The caller must hold no lock.
	Sync()
	// SendPacket routes a waypoint packet. It returns false if there is no path.
	SendPacket(from, to string, group uint32, packet []byte) bool
	// View returns the view of the network that edges are sent.
	View() *wire.NetworkView
}

// Server serves the edge routers that are attached to an interior router.
type Server struct {
	local       *wire.Local
	fwd         *forward.Forwarder
	peers       Peers
	store       store.Store
	refusalLog  wire.LogLimiter
	authChanged syncutil.Signal

	// registerMu is held while an edge is registered or unregistered, so that the cleanup of an old connection cannot undo
	// the registration of a new one. It is taken before all other locks.
	registerMu sync.Mutex

	allowance atomic.Int64 // see shareAllowance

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

// SetStore sets the store whose policies and admissions the edges are sent.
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

// Tick sends the edges the changes for which there is no notification. It must be called periodically.
func (srv *Server) Tick(now time.Time) {
	srv.pollStore()
	srv.checkDuplicates(now)
	srv.shareAllowance(true)
}

// shareAllowance sends the edges the interest allowance if it has changed. Between ticks it only imposes one, so that a
// client at the bound cannot cause a broadcast with each attach.
func (srv *Server) shareAllowance(isTick bool) {
	if !isTick && srv.allowance.Load() > 0 {
		return
	}
	if allowance := srv.fwd.Table.InterestAllowance(); srv.allowance.Swap(allowance) != allowance {
		srv.broadcast(func(*Conn) {})
	}
}

// Serve serves the connection of an edge until it ends or ctx is done. When drain is done, the edge is asked to move to
// another router, and is disconnected after leaveTimeout.
//
// newClientHandler returns the handler for the links that the edge attaches on behalf of its clients. It also receives the
// events of the connection and its sessions.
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

// Refuse completes the handshake of an edge's connection with h, which must close it with an error.
func (srv *Server) Refuse(ctx context.Context, nc net.Conn, h endpoint.Handler) {
	err := endpoint.Accept(nc, srv.local.EdgeConfig(), h).Run(ctx)
	srv.local.Logger.Debug("edge connection refused", "remote", nc.RemoteAddr().String(), "error", err)
}

// reattachTimeout is how long a disconnected edge has to attach its durable subscriptions at another router before they
// start to expire.
const reattachTimeout = 30 * time.Second

// leaveTimeout is how long an edge has to collect its outcomes and leave when this router stops.
const leaveTimeout = 2 * time.Second

// broadcast calls change for each edge, with its lock held, and sends the result.
func (srv *Server) broadcast(change func(*Conn)) {
	for _, ec := range srv.list() {
		ec.update(func() { change(ec) })
	}
}

// Evict disconnects the edge of that name, if there is one, because an interior router has the same name.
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

// NotifyQueue notifies an edge router that address is a queue.
func (srv *Server) NotifyQueue(edge, address string) {
	if ec := srv.find(edge); ec != nil {
		ec.sendQueueStatus(address, wire.QueueStatus{Queue: true})
	}
}

// pollStore tells the edges whether this router has a quorum. It also refreshes the statuses that are rejections or
// still unreported, because an edge sends no message to those addresses that would trigger an update.
func (srv *Server) pollStore() {
	partitioned := srv.store.PartitionedFor() > 0
	for _, ec := range srv.list() {
		var due []string
		ec.mu.Lock()
		if ec.partitioned != partitioned {
			ec.partitioned = partitioned
			if !partitioned {
				// An edge does not trust the policies of a partitioned router, so it needs them again.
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
		// ReportAdmission takes ec.mu, so the lock is released first.
		for _, address := range due {
			a := srv.store.Admit(address)
			if a.MissingQueue {
				a.Kind = store.Durable // the edge's next message creates it
			}
			if a.Kind != store.Wait {
				ec.ReportAdmission(address, a)
			}
		}
	}
}

// register makes this the edge's connection, and closes any earlier one. It returns false if the edge is refused.
func (ec *Conn) register() bool {
	server := ec.server
	server.registerMu.Lock()
	defer server.registerMu.Unlock()
	if err := server.checkSuperseded(ec.name, ec.incarnation); err != nil { // by an edge that registered after this one opened
		ec.conn.Close(err)
		return false
	}
	server.mu.Lock()
	before := server.all[ec.name]

	server.all[ec.name] = ec
	server.mu.Unlock()
	if before != nil {
		if before.incarnation != ec.incarnation { // the edge has restarted, or two edges have this name
			// A live edge gets a second to read the reason. A dead one would never complete the close.
			before.conn.Close(ec.errSuperseded())
			time.AfterFunc(time.Second, before.conn.Abort)
		} else {
			before.conn.Abort() // the old connection may be dead without having timed out
		}
		before.stopCopies()
	}
	since, _ := ec.conn.Remote().Properties[wire.PropEdgeSince].(uint64)
	since = max(since, 1) // 0 would withdraw the announcement
	ec.server.fwd.Table.SetEdgeLink(ec.name, ec.out, since)
	ec.server.fwd.Temporaries.EdgeAttached(ec.name)
	ec.server.peers.AdvertiseEdge(ec.name, since)
	return true
}

// unregister undoes register, unless a newer connection has replaced this one.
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

// checkSuperseded returns an error if an edge of that name with a later incarnation is attached. Only one edge of a
// name can attach to a router, because routes go by name.
func (srv *Server) checkSuperseded(name string, incarnation uint64) *amqp.Error {
	ec := srv.find(name)
	if ec == nil || ec.incarnation <= incarnation {
		return nil
	}
	return ec.errSuperseded()
}

// errSuperseded returns the error for an older edge with the same name as this one.
func (ec *Conn) errSuperseded() *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotAllowed, "another edge named %q, started later, is connected from %s: %s",
		ec.name, ec.conn.NetConn().RemoteAddr(), wire.DuplicateNameHint)
}

// checkDuplicates reports edges whose name is also attached to another router, in the log and to the edge. Both edges
// stay connected, but replies and requests reach only one of them, which only an operator can fix.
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
			// A failover looks the same until the old connection times out, so the report waits.
			ec.duplicateSince = now
		case ec.duplicateAt == "" && now.Sub(ec.duplicateSince) >= wire.DuplicateNameTimeout:
			ec.duplicateAt = strings.Join(slices.DeleteFunc(nodes, func(n string) bool { return n == srv.local.Node }), ", ")
			ec.flushLocked(nil)
			srv.local.Logger.Error("two edges have the same name: "+wire.DuplicateNameHint, "edge", ec.name, "other-parent", ec.duplicateAt)
		}
		ec.mu.Unlock()
	}
}
