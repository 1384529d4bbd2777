package edge

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// uplinkConn is one connection to a node above.
type uplinkConn struct {
	endpoint.BaseHandler
	uplink        *Uplink
	number        uint64 // no other has it
	address       string
	index         int // among the uplinks
	conn          *endpoint.Conn
	ready         chan struct{}     // closed when it may be taken into use
	done          chan struct{}     // closed when it has ended
	leave         chan struct{}     // closed when the node above has asked for that
	quiescing     atomic.Bool       // nothing more is published by it
	closed        atomic.Bool       // it is closed
	aborted       atomic.Bool       // it was given up before it was ready, since another one was, or time
	session       *endpoint.Session // of all links but those that have one each
	name          string            // of the other node
	view          atomic.Pointer[wire.NetworkView]
	partitionedAt atomic.Int64 // since when the node above is cut off from the cluster, in Unix milliseconds; 0: it is not
	duplicateAt   string       // what it has said of another edge of this name; owned by the reader goroutine

	attaches attachLimiter

	mu      sync.Mutex
	control *endpoint.Sender // of fromEdge
	packets wire.PacketQueue
}

// Opened attaches what an edge needs: the last link of these says that it is there.
func (a *uplinkConn) Opened(c *endpoint.Conn, remote *amqp.Open) {
	local := a.uplink.local
	name, err := local.CheckOpen(remote)
	if err == nil {
		if e := wire.VerifyName(c.NetConn(), name); e != nil {
			err = amqp.Errorf(amqp.ErrCondUnauthorizedAccess, "node %q has shown another one's certificate: %v", name, e)
		}
	}
	if err != nil {
		c.Close(err)
		return
	}
	a.name = name
	a.uplink.mu.Lock()
	a.uplink.deletedUpdates[a.key()] = map[string]bool{}
	a.uplink.mu.Unlock()
	s, e := c.Begin()
	a.session = s
	for _, link := range []string{wire.LinkWaypoint, wire.LinkEdge} {
		if e == nil {
			_, e = s.NewSender(amqp.Attach{Name: link, SndSettleMode: amqp.SenderSettled, Source: &amqp.Source{Address: local.Node}, Target: &amqp.Target{Address: link}}, link)
		}
	}
	if e == nil {
		var link *endpoint.Receiver
		link, e = s.NewReceiver(amqp.Attach{Name: wire.LinkDirect, SndSettleMode: amqp.SenderMixed, Source: &amqp.Source{Address: wire.LinkDirect}, Target: &amqp.Target{Address: local.Node}}, wire.InboundCredit, nil)
		if e == nil {
			link.SetData(a.uplink.fwd.NewInbound(link, "", endpoint.PriorityNormal))
		}
	}
	for _, link := range []string{wire.LinkWaypoint, wire.LinkEdge} {
		if e == nil {
			_, e = s.NewReceiver(amqp.Attach{Name: link, SndSettleMode: amqp.SenderSettled, Source: &amqp.Source{Address: link}, Target: &amqp.Target{Address: local.Node}}, wire.InboundCredit, link)
		}
	}
	if e != nil {
		c.Abort()
	}
}

// Attached takes a link into use, or one of the node above's own for large copies.
func (a *uplinkConn) Attached(l endpoint.Link) {
	if r, ok := l.(*endpoint.Receiver); ok && l.Pending() && l.Remote().Target != nil && l.Remote().Target.Address == wire.LinkStream {
		l.SetData(a.uplink.fwd.NewStreamInbound(r, ""))
		r.Accept(l.AttachResponse(), wire.InboundCredit)
		return
	}
	if x, ok := l.Data().(uplinkUser); ok {
		a.attaches.release(x)
		defer a.attaches.wakeWaiters()
	}
	switch x := l.Data().(type) {
	case string:
		if s, ok := l.(*endpoint.Sender); ok {
			a.mu.Lock()
			if x == wire.LinkEdge {
				a.control = s
			} else {
				a.packets.SetLink(s)
			}
			a.mu.Unlock()
		}
	case *uplinkPublisher:
		x.attached(l.(*endpoint.Sender))
	case *largePublish:
		x.credit(a, l.(*endpoint.Sender))
	case *subscription:
		x.accepted(l.(*endpoint.Receiver))
	}
}

// Delivered takes in what the node above tells, copies for clients, and what is kept for them.
func (a *uplinkConn) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	b := r.Conn().Batch()
	switch x := r.Data().(type) {
	case *forward.Inbound:
		x.Delivered(d, b)
		r.Grant(1, b)
	case string:
		var err error
		if x == wire.LinkEdge {
			err = a.handleControl(d)
		} else {
			err = a.handlePacket(d)
		}
		if err != nil {
			a.conn.Close(amqp.Errorf(amqp.ErrCondInvalidField, "%s: %v", x, err))
			return
		}
		r.Grant(1, b)
	case *subscription:
		x.deliver(d)
	}
}

// handleControl takes in what the node above tells. It is ready when it has told its policies.
func (a *uplinkConn) handleControl(d *endpoint.Delivery) error {
	var msg wire.ToEdge
	if err := wire.DecodeControl(d.Message.Bytes(), &msg); err != nil {
		return err
	}
	u := a.uplink
	if msg.Leave {
		select {
		case <-a.leave:
		default:
			close(a.leave)
		}
	}
	if msg.DuplicateAt != "" && msg.DuplicateAt != a.duplicateAt {
		u.local.Logger.Error("another edge has this one's name: "+wire.DuplicateNameHint, "edge", u.local.Node, "other-below", msg.DuplicateAt)
	}
	a.duplicateAt = msg.DuplicateAt
	if msg.Network != nil {
		a.view.Store(msg.Network)
	}
	a.setPartitioned(msg.PartitionedFor)
	if msg.Policies != nil {
		if err := u.setPolicies(msg.Policies, msg.PartitionedFor == 0); err != nil {
			return err
		}
		select {
		case <-a.ready:
		default:
			close(a.ready)
		}
	}
	if msg.Network != nil {
		u.cfg.OnChange()
	}
	for name, begin := range msg.Linked {
		u.fwd.Temporaries.SetRemoteLinked(a.key(), name, begin)
	}
	for address, status := range msg.Queues {
		u.queues.complete(address, status)
		if status.Queue {
			u.onQueue(address)
		}
	}
	first := false
	u.mu.Lock()
	for address, w := range msg.Addresses {
		if u.publishers[address] != nil { // else nothing is published there any more, and nobody would take it back
			first = u.partition.setStatus(address, w, a.number) || first
			if w.Durable || msg.PartitionedFor == 0 {
				u.state.SetDurable(address, w.Durable)
			}
		}
	}
	u.mu.Unlock()
	if first {
		u.onChange() // what has waited for that
	}
	return nil
}

// setPartitioned notes for how long the node above has been cut off from the cluster.
func (a *uplinkConn) setPartitioned(cut time.Duration) {
	log := a.uplink.local.Logger
	switch was := a.partitionedAt.Load() > 0; {
	case cut > 0 && !was:
		a.partitionedAt.Store(time.Now().Add(-cut).UnixMilli())
		log.Warn("the node above is cut off from the cluster", "node", a.name)
	case cut == 0 && was:
		a.partitionedAt.Store(0)
		log.Info("the node above has found the cluster again", "node", a.name)
	}
}

// handlePacket hands a body to this node's waypoint.
func (a *uplinkConn) handlePacket(d *endpoint.Delivery) error {
	content, from, _, err := wire.DecodePacket(d.Message.Bytes())
	if err == nil {
		a.uplink.cfg.Deliver(from, content)
	}
	return err
}

func (a *uplinkConn) sendControl(c *wire.FromEdge, b *endpoint.Batch) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.control == nil {
		return false
	}
	_, err := a.control.Send(&endpoint.Outgoing{Tail: wire.EncodeControl(c), Settled: true}, b)
	return err == nil
}

// Credit sends what has waited for it.
func (a *uplinkConn) Credit(s *endpoint.Sender) {
	switch x := s.Data().(type) {
	case string:
		a.mu.Lock()
		a.packets.Flush(a.uplink.local, s.Conn().Batch())
		a.mu.Unlock()
		a.uplink.flush(s.Conn().Batch())
	case *uplinkPublisher:
		x.credit(s.Conn().Batch())
	case *largePublish:
		x.credit(a, s)
	}
}

// Outcome hands on what became of a publish.
func (a *uplinkConn) Outcome(s *endpoint.Sender, o *endpoint.Outcome) {
	switch x := s.Data().(type) {
	case *uplinkPublisher:
		x.outcome(o)
	case *largePublish:
		x.outcome(o)
	}
}

// SenderState tells that the outcome of a stored delivery is committed, or that the delivery is taken back.
func (a *uplinkConn) SenderState(r *endpoint.Receiver, ref endpoint.DeliveryRef, state amqp.DeliveryState, settled bool) {
	if !settled {
		return
	}
	switch x := r.Data().(type) {
	case *subscription:
		x.settled(ref)
	case *forward.Inbound:
		x.SenderSettled(ref, state, r.Conn().Batch())
	}
}

// Resumed: a delivery goes on that a client has had before.
func (a *uplinkConn) Resumed(r *endpoint.Receiver, d *endpoint.Delivery) {
	if x, ok := r.Data().(*subscription); ok {
		x.resumed(d)
	}
}

// SenderFlow hands on what a durable subscriber is told of its backlog.
func (a *uplinkConn) SenderFlow(r *endpoint.Receiver, properties map[amqp.Symbol]any) {
	if x, ok := r.Data().(*subscription); ok {
		x.consumer.State(store.SubscriptionState{Backlog: uint64(r.Available()), Properties: properties})
	}
}

// Drained hands it on.
func (a *uplinkConn) Drained(r *endpoint.Receiver) {
	if x, ok := r.Data().(*subscription); ok {
		x.drained()
	}
}

// StreamEnded grants the credit of a large copy.
func (a *uplinkConn) StreamEnded(r *endpoint.Receiver, st *endpoint.Stream, whole bool) {
	if sub, ok := r.Data().(*subscription); ok {
		if ref, given := st.Data().(endpoint.DeliveryRef); !whole {
			sub.aborted(ref, given)
		}
	} else if d, ok := st.Data().(*forward.Delivery); ok {
		d.StreamEnded(whole, r.Conn().Batch())
	}
}

// Detached tells whoever had the link.
func (a *uplinkConn) Detached(l endpoint.Link, d endpoint.Detached) {
	if x, ok := l.Data().(uplinkUser); ok {
		a.attaches.release(x) // before it may ask again
		defer a.attaches.wakeWaiters()
	}
	switch x := l.Data().(type) {
	case *uplinkPublisher:
		x.detached(d)
		a.uplink.attachSuccessor(x)
		if !d.Lost && isGone(d.Err) {
			a.uplink.fwd.Temporaries.RemoteDeleted(x.name)
		}
	case *largePublish:
		x.detached(d)
		l.Session().End(nil)
	case *subscription:
		x.detached(d)
		l.Session().End(nil)
	default: // one that an edge needs, or one for large copies, of which there may be others
		if in, ok := x.(*forward.Inbound); !d.Lost && !(ok && in.IsStream()) {
			a.conn.Close(nil)
		}
	}
}

// Ended gives the connection up with the session that nearly all is in. The next one makes it anew.
func (a *uplinkConn) Ended(s *endpoint.Session, err *amqp.Error) {
	if s == a.session {
		a.uplink.local.Logger.Debug("the node above has ended the session", "node", a.name, "error", err)
		a.conn.Close(nil)
	}
}

// Closed notes that there is none above now.
func (a *uplinkConn) Closed(_ *endpoint.Conn, err error) {
	u := a.uplink
	a.mu.Lock()
	a.packets.Close()
	a.mu.Unlock()
	a.closed.Store(true)
	u.mu.Lock()
	delete(u.deletedUpdates, a.key())
	u.mu.Unlock()
	u.fwd.Temporaries.MarkStale(a.key(), time.Now())
	if u.conn.CompareAndSwap(a, nil) {
		u.mu.Lock()
		clear(u.endedUpdates)
		u.mu.Unlock()
		u.cfg.OnChange()
		u.local.Logger.Warn("the node above is not connected", "node", a.name, "error", err)
		u.partition.begin(time.Now())
		u.onChange() // what has waited for its word
	}
}
