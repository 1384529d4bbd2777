package edgeserver

import (
	"context"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// Edges are nodes that hang below others, by one connection each. The network knows of an edge only by the node above it: what its clients receive from counts as
// wanted there, what they publish is published there, and what they subscribe to durably is subscribed to there. So thousands of edges cost the other
// nodes nothing, and an edge may go to another node above it and go on.

// Config configures an edges. All fields are required.
type Config struct {
	Local     *wire.Local
	Forwarder *forward.Forwarder
	Peers     Peers
	// NewClientHandler returns the handler for the links that an edge attaches on behalf of its clients. It also receives
	// the events of the connection and its sessions.
	NewClientHandler func(*Conn) endpoint.Handler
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
	SendPacket(from, to string, packet []byte) bool
	// View returns the view of the network that edges are sent.
	View() *wire.NetworkView
}

// Server serves the edge routers that are attached to an interior router.
type Server struct {
	local            *wire.Local
	fwd              *forward.Forwarder
	peers            Peers
	store            store.Store
	newClientHandler func(*Conn) endpoint.Handler
	refusalLog       wire.LogLimiter

	// registerMu is held while an edge is registered or unregistered, so that the cleanup of an old connection cannot undo
	// the registration of a new one. It is taken before all other locks.
	registerMu sync.Mutex

	mu  sync.Mutex
	all map[string]*Conn // by name
}

// New returns a server without edges. Call SetStore before serveEdge.
func New(cfg Config) *Server {
	return &Server{local: cfg.Local, fwd: cfg.Forwarder, peers: cfg.Peers, newClientHandler: cfg.NewClientHandler, all: map[string]*Conn{}}
}

// SetStore sets the store whose policies and admissions the edges are sent.
func (e *Server) SetStore(s store.Store) { e.store = s }

// PolicyChanged sends the store's policies to all edges.
func (e *Server) PolicyChanged() { e.broadcast(func(h *Conn) { h.policiesDirty = true }) }

// NetworkChanged sends a new view of the network to all edges.
func (e *Server) NetworkChanged() { e.broadcast(func(h *Conn) { h.viewDirty = true }) }

// SendPacket queues a waypoint packet for an edge. attached is false if the edge is not attached to this router.
func (e *Server) SendPacket(from, edge string, packet []byte) (sent, attached bool) {
	h := e.find(edge)
	return h != nil && h.sendPacket(wire.PacketHeader(from, edge), packet), h != nil
}

// Tick sends the edges what has changed without a notification. It must be called periodically.
func (e *Server) Tick(now time.Time) {
	e.pollStore(e.store)
	e.checkDuplicates(now)
}

// Serve serves the connection of an edge until it ends or ctx is done. When drain is done, the edge is asked to move to
// another router, and is disconnected after leaveWithin.
func (e *Server) Serve(ctx, drain context.Context, nc net.Conn) {
	h := &Conn{
		server: e, statusUpdates: map[string]wire.AddressStatus{}, linkedUpdates: map[string]bool{}, published: map[string]*publishedAddress{}, interest: map[string]bool{},
		queueUpdates: map[string]wire.QueueStatus{}, detached: map[wire.Digest]store.Subscription{},
	}
	h.Handler = e.newClientHandler(h)
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	defer context.AfterFunc(drain, func() {
		h.requestLeave()
		time.AfterFunc(leaveTimeout, stop)
	})()
	err := endpoint.Accept(nc, e.local.EdgeConfig(), h).Run(ctx)
	e.local.Logger.Debug("edge connection ended", "edge", h.name, "error", err)
}

// reattachTimeout is how long an edge has to come to another node, and bring its clients' durable subscriptions there, before they count as gone and their time-outs begin.
const reattachTimeout = 30 * time.Second

// leaveTimeout is how long an edge has to go to another node when this one stops: there it hears of nothing that it has sent here.
const leaveTimeout = 2 * time.Second

// broadcast has something told to all edges.
func (e *Server) broadcast(note func(*Conn)) {
	for _, h := range e.list() {
		h.mu.Lock()
		note(h)
		h.flushLocked(nil)
		h.mu.Unlock()
	}
}

// Evict ends the connection of an edge whose name a node of the network has: when it comes again it is told so.
func (e *Server) Evict(name string) {
	if h := e.find(name); h != nil {
		h.conn.Close(errNameTaken(name))
	}
}

func errNameTaken(edge string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotAllowed, "edge %q has the name of another node: names must be unique in a network", edge)
}

// find finds an edge; nil: there is none of that name below this node.
func (e *Server) find(name string) *Conn {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.all[name]
}

func (e *Server) list() []*Conn {
	e.mu.Lock()
	defer e.mu.Unlock()
	all := make([]*Conn, 0, len(e.all))
	for _, h := range e.all {
		all = append(all, h)
	}
	return all
}

// SetTemporaryLinked tells an edge that there are links elsewhere to an address of its own, or none any more. False: it is not below this node.
func (e *Server) SetTemporaryLinked(edge, address string, begin bool) bool {
	h := e.find(edge)
	if h == nil {
		return false
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.linkedUpdates[address] = begin
	h.flushLocked(nil)
	return true
}

// NotifyQueue notifies an edge router that address is a queue.
func (e *Server) NotifyQueue(edge, address string) {
	if h := e.find(edge); h != nil {
		h.sendQueueStatus(address, true, nil)
	}
}

// pollStore tells edges whether this node is cut off from the cluster; and what is not refused any more, or was not known when they asked: they send nothing there, by which that would be seen.
func (e *Server) pollStore(st store.Store) {
	cut := st.PartitionedFor() > 0
	for _, h := range e.list() {
		var due []string
		h.mu.Lock()
		if h.partitioned != cut {
			h.partitioned, h.policiesDirty = cut, h.policiesDirty || !cut // an edge does not trust the policies of a partitioned router
			h.flushLocked(nil)
		}
		for address, t := range h.published {
			if t.Refusal != nil || t.unreported {
				due = append(due, address)
			}
		}
		h.mu.Unlock()
		for _, address := range due {
			if a := st.Admit(address); a.Kind != store.Wait {
				h.ReportAdmission(address, a)
			}
		}
	}
}

// register has all that leads to the edge lead to this connection. False: it is not let in.
func (h *Conn) register() bool {
	all := h.server
	all.registerMu.Lock()
	defer all.registerMu.Unlock()
	if err := all.checkSuperseded(h.name, h.incarnation); err != nil { // by one that has come since it opened
		h.conn.Close(err)
		return false
	}
	all.mu.Lock()
	before := all.all[h.name]

	all.all[h.name] = h
	all.mu.Unlock()
	if before != nil {
		if before.incarnation != h.incarnation { // it has been started again, or there are two
			before.conn.Close(h.errSuperseded())
			time.AfterFunc(time.Second, before.conn.Abort)
		} else {
			before.conn.Abort() // nobody may have noticed that it is dead
		}
		before.stopCopies()
	}
	since, _ := h.conn.Remote().Properties[wire.PropEdgeSince].(uint64)
	since = max(since, 1)
	h.server.fwd.Table.SetEdgeQueue(h.name, h.out, since)
	h.server.fwd.Temporaries.EdgeAttached(h.name)
	h.server.peers.AdvertiseEdge(h.name, since)
	return true
}

// unregister undoes that, unless the edge has come back by another connection.
func (h *Conn) unregister() {
	all := h.server
	all.registerMu.Lock()
	defer all.registerMu.Unlock()
	all.mu.Lock()
	last := h.name != "" && all.all[h.name] == h
	if last {
		delete(all.all, h.name)
	}
	all.mu.Unlock()
	if last {
		h.server.fwd.Table.SetEdgeQueue(h.name, h.out, 0)
		h.server.peers.AdvertiseEdge(h.name, 0)
		h.server.fwd.Temporaries.EdgeDetached(h.name)
		h.server.local.Logger.Warn("an edge is not connected", "edge", h.name)
	}
}

// checkSuperseded says that an edge is not let in, since a younger one has its name; nil: there is none.
func (e *Server) checkSuperseded(name string, start uint64) *amqp.Error {
	h := e.find(name)
	if h == nil || h.incarnation <= start {
		return nil
	}
	return h.errSuperseded()
}

// errSuperseded is what the edge is told that had the name before.
func (h *Conn) errSuperseded() *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotAllowed, "another edge %q, started later, is connected from %s: %s", h.name, h.conn.NetConn().RemoteAddr(), wire.DuplicateNameHint)
}

// checkDuplicates tells operators, and the edges below this node, of others with their names.
func (e *Server) checkDuplicates(now time.Time) {
	edges := e.list()
	if len(edges) == 0 {
		return
	}
	twins := e.fwd.Table.DuplicateEdges()
	for _, h := range edges {
		nodes := twins[h.name]
		h.mu.Lock()
		switch {
		case nodes == nil:
			h.duplicateSince, h.duplicateAt = time.Time{}, ""
		case h.duplicateSince.IsZero():
			h.duplicateSince = now
		case h.duplicateAt == "" && now.Sub(h.duplicateSince) >= wire.DuplicateNameTimeout:
			h.duplicateAt = strings.Join(slices.DeleteFunc(nodes, func(n string) bool { return n == e.local.Node }), ", ")
			h.flushLocked(nil)
			e.local.Logger.Error("two edges have one name: "+wire.DuplicateNameHint, "edge", h.name, "other-below", h.duplicateAt)
		}
		h.mu.Unlock()
	}
}
