package edge

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/syncutil"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// uplinkConn handles one connection from this edge router to an interior router. Besides the links of publishers and
// subscriptions, the connection has control links (for state such as policies), packet links (for requests to the waypoints,
// which are the cluster's stores) and a direct link (for messages that are routed without being stored).
type uplinkConn struct {
	endpoint.BaseHandler
	uplink   *Uplink
	number   uint64 // unique within the Uplink
	address  string
	index    int       // in Options.Uplinks
	dialedAt time.Time // when the socket was connected
	conn     *endpoint.Conn
	ready    chan struct{}   // closed when the first policies have arrived, which completes the handshake
	done     chan struct{}   // closed when the connection has ended
	leave    syncutil.Signal // notified when the interior router asks the edge to leave
	// The edge is about to switch routers, and has withdrawn the subscriptions' credit; see finishDeliveries.
	finishing     atomic.Bool
	quiescing     atomic.Bool // The switch is imminent: no new publishes are sent, and no deliveries are passed on to clients.
	closed        atomic.Bool
	aborted       atomic.Bool       // the edge abandoned the handshake
	session       *endpoint.Session // shared by all links that do not need a separate session
	name          string            // the interior router's node name
	view          atomic.Pointer[wire.NetworkView]
	partitionedAt atomic.Int64 // When the interior router lost its quorum, in Unix milliseconds; 0 while the router has a quorum.
	// The last ToEdge.DuplicateAt, which warns of another edge with this edge's name. Only the reader goroutine uses the field.
	lastDuplicate string

	attaches attachLimiter

	mu      sync.Mutex
	control *endpoint.Sender // sends wire.FromEdge
	packets wire.PacketQueue
}

// Opened checks the interior router's identity, and attaches the control, packet and direct links. The control receiver must be
// attached last, because the interior router takes that attach as the sign that all of these links exist.
func (uc *uplinkConn) Opened(c *endpoint.Conn, remote *amqp.Open) {
	local := uc.uplink.local
	name, err := local.CheckOpen(remote)
	if err == nil {
		if e := wire.VerifyName(c.NetConn(), name); e != nil {
			err = amqp.Errorf(amqp.ErrCondUnauthorizedAccess, "the certificate is not valid for node %q: %v", name, e)
		} else if e := local.Guard.CheckRemoved(name); e != nil {
			err = wire.Unauthorized(e)
		}
	}
	if err != nil {
		c.Close(err)
		return
	}
	uc.name = name
	uc.uplink.mu.Lock()
	// TemporaryDeleted reports a deleted temporary address only on the connections that have an entry in deletedUpdates, so
	// create the entry now.
	uc.uplink.deletedUpdates[uc.key()] = map[string]bool{}
	uc.uplink.mu.Unlock()
	s, e := c.Begin()
	uc.session = s
	for _, link := range []string{wire.LinkWaypoint, wire.LinkEdge} {
		if e == nil {
			_, e = s.NewSender(amqp.Attach{Name: link, SndSettleMode: amqp.SenderSettled,
				Source: &amqp.Source{Address: local.Node}, Target: &amqp.Target{Address: link}}, link)
		}
	}
	if e == nil {
		var link *endpoint.Receiver
		link, e = s.NewReceiver(amqp.Attach{Name: wire.LinkDirect, SndSettleMode: amqp.SenderMixed,
			Source: &amqp.Source{Address: wire.LinkDirect}, Target: &amqp.Target{Address: local.Node}}, wire.InboundCredit, nil)
		if e == nil {
			link.SetData(uc.uplink.fwd.NewInbound(link, "", false))
		}
	}
	for _, link := range []string{wire.LinkWaypoint, wire.LinkEdge} {
		if e == nil {
			_, e = s.NewReceiver(amqp.Attach{Name: link, SndSettleMode: amqp.SenderSettled,
				Source: &amqp.Source{Address: link}, Target: &amqp.Target{Address: local.Node}}, wire.InboundCredit, link)
		}
	}
	if e != nil {
		c.Abort()
	}
}

// Attached passes a link to the publisher or subscription that requested it (its linkOwner), or accepts a link that the interior
// router opens for large messages.
func (uc *uplinkConn) Attached(l endpoint.Link) {
	r, isReceiver := l.(*endpoint.Receiver)
	opensStream := isReceiver && l.Pending() && l.Remote().Target != nil && l.Remote().Target.Address == wire.LinkStream
	if opensStream {
		l.SetData(uc.uplink.fwd.NewInbound(r, "", true))
		r.Accept(l.AttachResponse(), wire.InboundCredit)
		return
	}
	if x, ok := l.Data().(linkOwner); ok {
		uc.attaches.release(x)
		defer uc.attaches.wakeWaiters()
	}
	switch x := l.Data().(type) {
	case string:
		// This is a control link or a packet link, whose data Opened has set to the link's name.
		if s, ok := l.(*endpoint.Sender); ok {
			uc.mu.Lock()
			if x == wire.LinkEdge {
				uc.control = s
			} else {
				uc.packets.SetLink(s)
			}
			uc.mu.Unlock()
		} else {
			// Have the endpoint deliver each message whole, instead of as an endpoint.Stream. A control message that lists many
			// users is large, but must be decoded in one piece.
			l.(*endpoint.Receiver).SetStreamThreshold(0)
		}
	case *uplinkPublisher:
		x.attached(l.(*endpoint.Sender))
	case *largePublish:
		x.credit(uc, l.(*endpoint.Sender))
	case *subscription:
		x.accepted(l.(*endpoint.Receiver))
	}
}

// Delivered dispatches control messages, packets, direct messages and stored messages.
func (uc *uplinkConn) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	b := r.Conn().Batch()
	switch x := r.Data().(type) {
	case *forward.Inbound:
		x.Delivered(d, b)
		r.Grant(1, b)
	case string:
		var err error
		if x == wire.LinkEdge {
			err = uc.handleControl(d)
		} else {
			err = uc.handlePacket(d)
		}
		if err != nil {
			uc.conn.Close(amqp.Errorf(amqp.ErrCondInvalidField, "%s: %v", x, err))
			return
		}
		r.Grant(1, b)
	case *subscription:
		x.deliver(d)
	}
}

// handleControl applies a control message. The connection is ready once the policies have arrived.
func (uc *uplinkConn) handleControl(d *endpoint.Delivery) error {
	var msg wire.ToEdge
	if err := wire.DecodeControl(d.Message.Bytes(), &msg); err != nil {
		return err
	}
	u := uc.uplink
	if msg.Leave {
		uc.leave.Notify()
	}
	if msg.DuplicateAt != "" && msg.DuplicateAt != uc.lastDuplicate {
		u.local.Logger.Error("another edge has this edge's name: "+wire.DuplicateNameHint,
			"edge", u.local.Node, "other-parent", msg.DuplicateAt)
	}
	uc.lastDuplicate = msg.DuplicateAt
	if msg.Network != nil {
		uc.view.Store(msg.Network)
	}
	uc.setPartitioned(msg.PartitionedFor)
	u.fwd.Table.ImposeInterestAllowance(msg.InterestAllowance)
	if msg.Members != nil {
		u.local.Guard.LearnMembers(*msg.Members)
	}
	if msg.Auth != nil {
		// Trust the users and permissions from a router with a quorum, even if they look older than the edge's copy. A router
		// without a quorum may be out of date.
		if err := u.local.Guard.Update(msg.Auth, msg.PartitionedFor == 0); err != nil {
			return err
		}
	}
	if msg.Policies != nil {
		if err := u.setPolicies(msg.Policies, msg.PartitionedFor == 0); err != nil {
			return err
		}
		// Policies arrive again with each change. Only this goroutine closes uc.ready, so the check does not race.
		select {
		case <-uc.ready:
		default:
			close(uc.ready)
		}
	}
	if msg.Network != nil {
		u.cfg.OnChange()
	}
	// Linked says whether other routers have links to a temporary address of this edge.
	for name, linked := range msg.Linked {
		u.fwd.Temporaries.SetRemoteLinked(uc.key(), name, linked)
	}
	for address, status := range msg.Queues {
		if status.Queue && u.partition.status(address).refusal != nil {
			// The address is a queue, but its cached status says that publishes are refused. That refusal may date from the
			// removal of an earlier queue at this address. Invalidate the status now, because the edge would otherwise keep
			// rejecting publishes until the new status arrives.
			u.partition.invalidate(address)
		}
		u.queues.complete(address, status)
		if status.Queue {
			u.onQueue(address)
		} else if status.Refusal != nil {
			// The interior router refused to create the queue for one user, but other users may still have quota.
			// queueLookups.complete has marked their lookups for this address as unsent again, so send them.
			u.flush(nil)
		}
	}
	first := false
	u.mu.Lock()
	for address, up := range msg.Addresses {
		// Keep the status only if the address has a publisher, because nothing else would update or remove it.
		if u.publishers[primaryKey(address)] != nil {
			first = u.partition.setStatus(address, up, uc.number) || first
			// An interior router without a quorum may not know every durable address (one whose messages must be stored), so the
			// edge does not persist "not durable" from such a router.
			if up.Durable || msg.PartitionedFor == 0 {
				u.state.SetDurable(address, up.Durable)
			}
		}
	}
	u.mu.Unlock()
	if first {
		u.onChange() // publishes were waiting for the status
	}
	return nil
}

// setPartitioned records for how long the interior router has had no quorum.
func (uc *uplinkConn) setPartitioned(partitioned time.Duration) {
	log := uc.uplink.local.Logger
	switch was := uc.partitionedAt.Load() > 0; {
	case partitioned > 0 && !was:
		uc.partitionedAt.Store(time.Now().Add(-partitioned).UnixMilli())
		log.Warn("interior router has lost its quorum", "node", uc.name)
	case partitioned == 0 && was:
		uc.partitionedAt.Store(0)
		log.Info("interior router has regained its quorum", "node", uc.name)
	}
}

// handlePacket delivers a packet to the local waypoint.
func (uc *uplinkConn) handlePacket(d *endpoint.Delivery) error {
	content, from, _, err := wire.DecodePacket(d.Message.Bytes())
	if err == nil {
		uc.uplink.cfg.Deliver(from, content)
	}
	return err
}

func (uc *uplinkConn) sendControl(c *wire.FromEdge, b *endpoint.Batch) bool {
	uc.mu.Lock()
	defer uc.mu.Unlock()
	if uc.control == nil {
		return false
	}
	_, err := uc.control.Send(&endpoint.Outgoing{Tail: wire.EncodeControl(c), Settled: true}, b)
	return err == nil
}

// Credit sends the messages that were waiting for credit.
func (uc *uplinkConn) Credit(s *endpoint.Sender) {
	switch x := s.Data().(type) {
	case string:
		uc.mu.Lock()
		uc.packets.Flush(uc.uplink.local, s.Conn().Batch())
		uc.mu.Unlock()
		uc.uplink.flush(s.Conn().Batch())
	case *uplinkPublisher:
		x.credit(s.Conn().Batch())
	case *largePublish:
		x.credit(uc, s)
	}
}

// Outcome passes the outcome of a publish to the link's publisher.
func (uc *uplinkConn) Outcome(s *endpoint.Sender, o *endpoint.Outcome) {
	switch x := s.Data().(type) {
	case *uplinkPublisher:
		x.outcome(o)
	case *largePublish:
		x.outcome(o)
	}
}

// SenderState handles a delivery that the interior router has settled.
func (uc *uplinkConn) SenderState(r *endpoint.Receiver, ref endpoint.DeliveryRef, state amqp.DeliveryState, settled bool) {
	if !settled {
		return
	}
	switch x := r.Data().(type) {
	case *subscription:
		x.settled(ref, state)
	case *forward.Inbound:
		x.SenderSettled(ref, state, r.Conn().Batch())
	}
}

// SenderFlow passes a subscription's backlog and properties to the client.
func (uc *uplinkConn) SenderFlow(r *endpoint.Receiver, properties map[amqp.Symbol]any) {
	if x, ok := r.Data().(*subscription); ok {
		x.noteSharing(properties, nil)
		x.consumer.State(store.SubscriptionState{Backlog: uint64(r.Available()), Properties: properties})
	}
}

// Drained completes a subscription's drain.
func (uc *uplinkConn) Drained(r *endpoint.Receiver) {
	if x, ok := r.Data().(*subscription); ok {
		x.drained()
	}
}

// StreamEnded handles the end of a large message.
func (uc *uplinkConn) StreamEnded(r *endpoint.Receiver, st *endpoint.Stream, whole bool) {
	if sub, ok := r.Data().(*subscription); ok {
		// An incomplete message was aborted. given tells whether the client already has the first part of the message: only then
		// has subscription.deliver stored a DeliveryRef as the stream's data.
		if ref, given := st.Data().(endpoint.DeliveryRef); !whole {
			sub.aborted(ref, given)
		}
	} else {
		delivery.StreamEnded(st, whole, r.Conn().Batch())
	}
}

// Detached notifies the link's linkOwner.
func (uc *uplinkConn) Detached(l endpoint.Link, d endpoint.Detached) {
	if x, ok := l.Data().(linkOwner); ok {
		uc.attaches.release(x) // Release the attach slot before calling x.detached, which may attach again and take a new slot.
		defer uc.attaches.wakeWaiters()
	}
	switch x := l.Data().(type) {
	case *uplinkPublisher:
		x.detached(d)
		uc.uplink.attachSuccessor(x)
		if !d.Lost && isAddressGone(d.Err) {
			uc.uplink.fwd.Temporaries.RemoteDeleted(x.address)
		}
	case *largePublish:
		x.detached(d)
		l.Session().End(nil)
	case *subscription:
		x.detached(d)
		l.Session().End(nil)
	default:
		in, isInbound := x.(*forward.Inbound)
		isBulk := isInbound && in.IsBulk()
		switch {
		case d.IsIdleTimeout():
			// A silent router will not respond to the close frame, and waiting for the response would delay the failover by 5 s.
			uc.conn.Abort()
		case !d.Lost && !isBulk:
			// The connection cannot work without its control, packet and direct links. A link for large messages may end without harm.
			uc.conn.Close(nil)
		}
	}
}

// Ended closes the connection if the main session has ended. Uplink.Run then reconnects.
func (uc *uplinkConn) Ended(s *endpoint.Session, err *amqp.Error) {
	if s == uc.session {
		uc.uplink.local.Logger.Debug("interior router ended the session", "node", uc.name, "error", err)
		uc.conn.Close(nil)
	}
}

// Closed takes the connection out of use.
func (uc *uplinkConn) Closed(_ *endpoint.Conn, err error) {
	u := uc.uplink
	uc.mu.Lock()
	uc.packets.Close()
	uc.mu.Unlock()
	uc.closed.Store(true)
	u.mu.Lock()
	delete(u.deletedUpdates, uc.key())
	u.mu.Unlock()
	u.fwd.Temporaries.MarkStale(uc.key(), time.Now())
	// Only the end of the active connection starts an outage. uc may instead be a connection that was dialed but never used.
	if u.conn.CompareAndSwap(uc, nil) {
		u.mu.Lock()
		// Drop the unsent reports that a subscriber's session or connection has ended. An interior router that has lost the edge
		// assumes anyway that all of the edge's clients are gone.
		clear(u.endedUpdates)
		u.mu.Unlock()
		u.cfg.OnChange()
		// The edge itself closes the connection during a planned switch. keepConn logs the switch, and warns if the close is slow.
		if isPlanned := err == nil && uc.quiescing.Load(); !isPlanned {
			u.local.Logger.Warn("disconnected from interior router", "node", uc.name, "error", err)
		}
		u.partition.begin(time.Now())
		u.onChange() // Wake the publishes that wait for an address's status.
	}
}
