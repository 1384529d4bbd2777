package edgeserver

import (
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Conn is an interior router's end of the connection from one edge. An edge is a router that takes no part in routing, and
// reaches the network through a single interior router. Conn itself serves the standard links, which every edge attaches first:
//   - the control links, on which the two routers exchange state (wire.FromEdge and wire.ToEdge);
//   - the packet links, for internal messages between waypoints (the parts of nodes that store messages);
//   - the direct link, on which the edge gets copies of direct messages, which are forwarded without being stored.
//
// The edge attaches further links on behalf of its clients. Their events go to the router's ordinary client handler, which is the
// embedded Handler.
//
// An edge that is not trusted needs a grant, which lists the users and addresses that the edge may serve.
type Conn struct {
	endpoint.Handler // serves the links of the edge's clients

	server      *Server
	name        string
	grant       *auth.Grant    // the edge's grant when the connection opened; nil if the edge was trusted (needed no grant)
	incarnation uint64         // increases with each start of the edge
	out         *neighbor.Link // direct messages for the edge's clients
	// registered is set once the edge has attached its standard links and is listed in Server.all. Until then the edge may do
	// nothing else, because only a listed edge is disconnected when its grant changes. Owned by the reader goroutine.
	registered bool

	conn *endpoint.Conn

	mu              sync.Mutex
	control         *endpoint.Sender              // sends wire.ToEdge; nil until the edge is registered
	policiesDirty   bool                          // ToEdge.Policies must be sent
	authDirty       bool                          // ToEdge.Auth and Members must be sent
	viewDirty       bool                          // ToEdge.Network must be sent
	leave           bool                          // ToEdge.Leave must be sent
	statusUpdates   map[string]wire.AddressStatus // unsent ToEdge.Addresses
	linkedUpdates   map[string]bool               // unsent ToEdge.Linked
	partitioned     bool                          // this router has no quorum
	partitionedSent bool                          // the value of partitioned that was last sent
	published       map[string]*publishedAddress  // the addresses that the edge publishes to
	packets         wire.PacketQueue

	queueUpdates map[string]wire.QueueStatus // unsent ToEdge.Queues

	duplicateSince time.Time // when another router was first seen to have an edge with this name
	duplicateAt    string    // the names of such routers, once the duplicate has lasted for wire.DuplicateNameTimeout
	duplicateSent  string    // the last duplicateAt sent

	allowanceSent int64 // the last Server.allowance (a per-user limit on subscribed addresses) sent

	interestMu sync.Mutex      // guards interest and stopped, and is held while the table is updated
	interest   map[string]bool // the addresses that the edge's clients receive from
	stopped    bool            // the edge gets no more direct messages

	// detached holds the subscriptions whose link has ended. The edge may later report that the client's session or connection
	// has ended too, which can start the subscription's expiry. handleControl then calls Subscription.ParentEnded. Owned by the
	// reader goroutine.
	detached map[wire.Digest]store.Subscription

	memory int64                  // the edge's message memory in bytes; 0 if unknown
	bounds map[string]*userBounds // limits on unsettled deliveries, by user; owned by the reader goroutine
}

// update calls change with mu held, and then sends the pending updates to the edge.
func (ec *Conn) update(change func()) {
	ec.mu.Lock()
	defer ec.mu.Unlock()
	change()
	ec.flushLocked(nil)
}

// Opened identifies the edge, and closes the connection if the edge may not attach to this router.
func (ec *Conn) Opened(c *endpoint.Conn, remote *amqp.Open) {
	m := ec.server.peers
	name, err := ec.server.local.CheckOpen(remote)
	if err == nil {
		err = m.Admit(c.NetConn(), name)
	}
	if err == nil {
		ec.grant = ec.server.local.Guard.Grant(name)
		err = ec.server.local.CheckGrant(c.NetConn(), name, false)
	}
	if err == nil && (name == ec.server.local.Node || m.Knows(name)) {
		// Routes are keyed by name, so an edge must not have the name of an interior router.
		err = errNameTaken(name)
	}
	needsQuorum, _ := remote.Properties[wire.PropEdgeNeedsQuorum].(bool)
	if needsQuorum && err == nil && ec.server.store.PartitionedFor() > 0 {
		// An edge sets needsQuorum only while it is connected to another interior router. Refuse the edge, which would gain
		// nothing by moving to a router without a quorum.
		c.Close(errPartitioned)
		return
	}
	incarnation, _ := remote.Properties[wire.PropEdgeIncarnation].(uint64)
	if err == nil {
		err = ec.server.checkSuperseded(name, incarnation)
	}
	if err != nil {
		if ec.server.refusalLog.Allow(err.Error(), time.Minute) {
			ec.server.local.Logger.Warn("refused an edge", "remote", c.NetConn().RemoteAddr().String(), "error", err)
		}
		c.Close(err)
		return
	}
	ec.name = name
	ec.incarnation = incarnation
	ec.conn = c
	ec.bounds = map[string]*userBounds{}
	ec.memory, _ = remote.Properties[wire.PropEdgeMemory].(int64)
	ec.Handler.Opened(c, remote)
}

// Attached accepts the edge's standard links, and passes all later links to the client handler.
func (ec *Conn) Attached(l endpoint.Link) {
	if ec.conn == nil { // the edge was refused
		ec.Handler.Attached(l)
		return
	}
	if neighbor.IsBulk(l) {
		// This router attached the link, to stream large messages. This event is only the edge's response.
		return
	}
	if _, receives := l.(*endpoint.Sender); !ec.registered {
		ec.attachStandard(l)
	} else if _, identified := l.Remote().Properties[wire.PropEdgeOwner]; receives && !identified {
		// The edge attaches this link for a receiving client, but has not said who the client is. The edge omits those properties
		// if they do not fit into the attach frame.
		l.Refuse(amqp.Errorf(amqp.ErrCondFrameSizeTooSmall,
			"the subscriber cannot be identified: the link's properties, source and unsettled deliveries exceed the frame size"))
	} else {
		ec.Handler.Attached(l)
	}
}

// attachStandard accepts a control, packet or direct link, and refuses any other link.
func (ec *Conn) attachStandard(l endpoint.Link) {
	name := l.Name()
	switch l := l.(type) {
	case *endpoint.Receiver:
		if name == wire.LinkEdge || name == wire.LinkWaypoint {
			l.SetData(name)
			l.Accept(l.AttachResponse(), wire.InboundCredit)
			return
		}
	case *endpoint.Sender:
		switch name {
		case wire.LinkEdge:
			// The edge attaches this link last, so the handshake is complete.
			l.SetData(name)
			if l.Accept(l.AttachResponse()) {
				ec.activate(l)
			}
			return
		case wire.LinkWaypoint:
			l.SetData(name)
			if l.Accept(l.AttachResponse()) {
				ec.mu.Lock()
				ec.packets.SetLink(l)
				ec.mu.Unlock()
			}
			return
		case wire.LinkDirect:
			if ec.out != nil {
				break // a second direct link is refused below
			}
			ec.out = ec.server.fwd.Neighbors.AcceptEdge(l, ec.name)
			return
		}
	}
	l.Refuse(amqp.Errorf(amqp.ErrCondNotAllowed, "an edge must first attach %s once, and then %s", wire.LinkDirect, wire.LinkEdge))
}

var errPartitioned = &amqp.Error{Condition: amqp.ErrCondNotAllowed, Description: "this node has no quorum"}

// activate registers the edge and sends the initial state. The edge must have attached all its standard links.
func (ec *Conn) activate(control *endpoint.Sender) {
	if ec.out == nil {
		ec.conn.Close(amqp.Errorf(amqp.ErrCondInvalidField, "an edge must attach %s first", wire.LinkDirect))
		return
	}
	if ec.registered = ec.register(); !ec.registered {
		return
	}
	ec.checkGrant() // the grant may have changed since Opened
	ec.server.peers.Sync()
	ec.server.local.Logger.Info("edge connected", "edge", ec.name)
	ec.mu.Lock()
	defer ec.mu.Unlock()
	ec.control = control
	ec.policiesDirty = true
	ec.viewDirty = true
	ec.partitioned = ec.server.store.PartitionedFor() > 0
	ec.authDirty = true
	ec.flushLocked(nil)
}

// handleControl applies a control message.
func (ec *Conn) handleControl(c *wire.FromEdge) {
	if len(c.Interest) > 0 {
		ec.updateInterest(c.Interest)
		ec.server.shareAllowance(false)
		ec.server.peers.Sync()
	}
	ec.resolveQueues(c)
	for name := range c.Deleted {
		if naming.TemporaryOwner(name) == ec.name {
			ec.server.fwd.Temporaries.EdgeDeleted(name)
		}
	}
	for key, event := range c.Ended {
		if s := ec.detached[key]; s != nil {
			s.ParentEnded(event)
			if event == store.ConnectionClose {
				// A session end may still be followed by a connection close, but no event follows a connection close.
				delete(ec.detached, key)
			}
		}
	}
}

func (ec *Conn) updateInterest(changes map[string]bool) {
	ec.interestMu.Lock()
	defer ec.interestMu.Unlock()
	for name, interested := range changes {
		switch {
		case interested == ec.interest[name] || ec.stopped:
			// Either the interest is unchanged, or the direct link is closed and must not be added to an address again.
		case !interested:
			delete(ec.interest, name)
			ec.server.fwd.Table.SetEdgeInterest(ec.out, name, false)
		case ec.check(auth.Receive, name) != nil:
			// The edge's grant does not cover the address, so ignore the request. Conn.check has recorded the denial.
		case naming.CheckAddress(name) == nil && ec.server.store.Distribution(name) == store.Multicast:
			// An edge gets direct copies only for multicast addresses (topics). A request for another kind of address is ignored:
			// the edge has stale policies, and is about to receive the current policies.
			ec.interest[name] = true
			ec.server.fwd.Table.SetEdgeInterest(ec.out, name, true)
		}
	}
}

// stopCopies stops sending direct messages to the edge: it withdraws the edge's interest from the address table, and closes the
// direct link. It is idempotent.
func (ec *Conn) stopCopies() {
	ec.interestMu.Lock()
	defer ec.interestMu.Unlock()
	if ec.stopped || ec.out == nil {
		return
	}
	ec.stopped = true
	for name := range ec.interest {
		ec.server.fwd.Table.SetEdgeInterest(ec.out, name, false)
	}
	ec.out.Close()
}

// Closed unregisters the edge. The edge can no longer report the end of its clients' connections, so after reattachTimeout Closed
// reports that event to the subscriptions in ec.detached, which can start their expiry.
func (ec *Conn) Closed(c *endpoint.Conn, err error) {
	ec.stopCopies()
	ec.mu.Lock()
	ec.control = nil
	ec.packets.Close()
	ec.mu.Unlock()
	ec.unregister()
	if len(ec.detached) > 0 {
		time.AfterFunc(reattachTimeout, func() {
			for _, s := range ec.detached {
				s.ParentEnded(store.ConnectionClose) // no effect if the subscription has been attached again
			}
		})
	}
	ec.Handler.Closed(c, err)
}

// Delivered handles control messages and packets, and passes publishes to the client handler. It drops the control
// messages and packets of an edge that has not attached all its standard links.
func (ec *Conn) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	var err error
	switch r.Data() {
	case wire.LinkEdge:
		var msg wire.FromEdge
		if err = wire.DecodeFromEdge(d.Message.Bytes(), &msg); err == nil && ec.registered {
			ec.handleControl(&msg)
		}
	case wire.LinkWaypoint:
		var to string
		var packet []byte
		if packet, _, to, err = wire.DecodePacket(d.Message.Bytes()); err == nil && ec.registered {
			ec.server.peers.SendPacket(ec.name, to, wire.NoGroup, packet)
		}
	default:
		ec.Handler.Delivered(r, d)
		return
	}
	if err != nil {
		r.Conn().Close(amqp.Errorf(amqp.ErrCondInvalidField, "%v: %v", r.Data(), err))
		return
	}
	r.Grant(1, r.Conn().Batch())
}

// sendPacket queues a waypoint packet for the edge.
func (ec *Conn) sendPacket(header, content []byte) bool {
	ec.mu.Lock()
	defer ec.mu.Unlock()
	return ec.packets.Send(ec.server.local, wire.NoGroup, header, content)
}

// Credit sends the messages that were waiting for credit.
func (ec *Conn) Credit(s *endpoint.Sender) {
	switch x := s.Data().(type) {
	case *neighbor.Link:
		x.Credit(s, s.Conn().Batch())
	case string:
		// The data of a control or packet link is the link's name.
		ec.mu.Lock()
		ec.flushLocked(s.Conn().Batch())
		ec.mu.Unlock()
	default:
		ec.Handler.Credit(s)
	}
}

// Outcome passes the outcome of a direct copy to the neighbor.Link, and any other outcome to the client handler.
func (ec *Conn) Outcome(s *endpoint.Sender, o *endpoint.Outcome) {
	if q, ok := s.Data().(*neighbor.Link); ok {
		q.Outcome(o, s.Conn().Batch())
	} else {
		ec.Handler.Outcome(s, o)
	}
}

// Detached closes the connection if a standard link has ended.
func (ec *Conn) Detached(l endpoint.Link, d endpoint.Detached) {
	if neighbor.IsBulk(l) {
		neighbor.BulkDetached(l)
		return
	}
	switch l.Data().(type) {
	case *neighbor.Link, string:
		ec.stopCopies()
		if !d.Lost {
			// The connection is still open, but cannot work unless all standard links are attached.
			l.Conn().Close(nil)
		}
	default:
		ec.Handler.Detached(l, d)
	}
}

// flushLocked sends the pending packets and control updates while the links have credit.
func (ec *Conn) flushLocked(b *endpoint.Batch) {
	ec.packets.Flush(ec.server.local, b)
	// A control message holds only a bounded part of each map (wire.Chunk), so a large update takes several messages.
	for ec.control != nil && ec.hasUpdatesLocked() {
		c := wire.ToEdge{Addresses: wire.Chunk(ec.statusUpdates), Linked: wire.Chunk(ec.linkedUpdates),
			Queues: wire.Chunk(ec.queueUpdates), Leave: ec.leave, DuplicateAt: ec.duplicateAt,
			InterestAllowance: ec.server.allowance.Load()}
		if ec.partitioned {
			// The quorum may have returned since Server.pollStore set ec.partitioned, and the store then returns 0, which would
			// tell the edge that the partition is over. Send at least 1, because only pollStore may announce the end: it also
			// resends the policies, which an edge does not trust while this router is partitioned.
			c.PartitionedFor = max(ec.server.store.PartitionedFor(), 1)
		}
		if ec.policiesDirty {
			// The copy is never nil, because nil means "unchanged" to the edge.
			c.Policies = append([]byte{}, ec.server.store.Policies()...)
		}
		if state := ec.server.local.Guard.State(); ec.authDirty && state != nil {
			if !ec.server.local.Guard.Trusts(ec.name) {
				// An edge that is subject to a grant gets only the users that the grant allows, and their roles.
				state = state.Restrict(ec.name)
			}
			c.Auth = state.Encode()
		}
		if members := ec.server.local.Guard.Members(); ec.authDirty && members.Version > 0 {
			c.Members = members
		}
		if ec.viewDirty {
			c.Network = ec.server.peers.View()
		}
		if _, err := ec.control.Send(&endpoint.Outgoing{Tail: wire.EncodeControl(&c), Settled: true}, b); err != nil {
			// Nothing has been marked as sent, so the next flush builds the message again.
			return
		}
		ec.policiesDirty = false
		ec.viewDirty = false
		ec.leave = false
		ec.duplicateSent = ec.duplicateAt
		ec.partitionedSent = ec.partitioned
		ec.authDirty = false
		ec.allowanceSent = c.InterestAllowance
		wire.DeleteChunk(ec.statusUpdates, c.Addresses)
		wire.DeleteChunk(ec.linkedUpdates, c.Linked)
		wire.DeleteChunk(ec.queueUpdates, c.Queues)
	}
}

func (ec *Conn) hasUpdatesLocked() bool {
	dirty := ec.authDirty || ec.policiesDirty || ec.viewDirty || ec.leave
	changed := ec.duplicateAt != ec.duplicateSent || ec.allowanceSent != ec.server.allowance.Load() ||
		ec.partitioned != ec.partitionedSent
	queued := len(ec.statusUpdates) > 0 || len(ec.linkedUpdates) > 0 || len(ec.queueUpdates) > 0
	return dirty || changed || queued
}

// Dropped counts the copies that were lost with a link.
func (ec *Conn) Dropped(l *endpoint.Sender, copies int) {
	if direct, ok := l.Data().(*neighbor.Link); ok {
		direct.Dropped(copies)
	}
}
