package peering

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// inbound is a connection that another node has dialled: what it tells, what it asks of the waypoint, and copies for
// the clients of this node.
type inbound struct {
	endpoint.BaseHandler
	peers    *Peers
	expected *peer // who it is said to be; nil: it says so itself
	from     *peer
	conn     *endpoint.Conn
	start    uint64    // of the node
	openedAt time.Time // this connection

	// Guarded by from.mu.
	seq       uint64   // counts the connections from there
	deferred  []func() // what waits for earlier ones (node.behind)
	unblocked bool     // there are none that it has to wait for
}

// Opened finds out who it is.
func (in *inbound) Opened(c *endpoint.Conn, remote *amqp.Open) {
	n, err := in.peers.identify(remote)
	if err == nil && in.expected == nil {
		err = in.peers.Admit(c.NetConn(), n.cfg.Name)
	}
	if err == nil && in.expected != nil && in.expected != n {
		err = amqp.Errorf(amqp.ErrCondNotAllowed, "node %q has come as node %q", n.cfg.Name, in.expected.cfg.Name)
	}
	if err != nil {
		in.peers.local.Logger.Warn("refused a connection at the nodes' port", "remote", c.NetConn().RemoteAddr().String(), "error", err)
		c.Close(err)
		return
	}
	in.from, in.conn, in.openedAt = n, c, time.Now()
	in.start, _ = remote.Properties[wire.PropStart].(uint64)
	n.addInbound(in)
}

// Attached takes the links that there are between nodes.
func (in *inbound) Attached(l endpoint.Link) {
	r, ok := l.(*endpoint.Receiver)
	if !ok || in.from == nil || l.Remote().Target == nil {
		l.Refuse(amqp.Errorf(amqp.ErrCondNotAllowed, "there is no such link between nodes"))
		return
	}
	switch name := l.Remote().Target.Address; name {
	case wire.LinkControl, wire.LinkWaypoint:
		l.SetData(name)
	case forward.DirectLinks[0], forward.DirectLinks[1], forward.DirectLinks[2]:
		priority := endpoint.PriorityLow + endpoint.Priority(slices.Index(forward.DirectLinks[:], name))
		l.SetData(in.peers.fwd.NewInbound(r, in.from.cfg.Name, priority))
	case wire.LinkStream:
		l.SetData(in.peers.fwd.NewStreamInbound(r, in.from.cfg.Name))
	default:
		l.Refuse(amqp.Errorf(amqp.ErrCondNotFound, "there is no link %q between nodes", name))
		return
	}
	answer := l.AttachResponse()
	answer.MaxMessageSize = in.peers.local.MaxMessageSize()
	in.from.afterEarlierInbounds(in, func() { r.Accept(answer, wire.InboundCredit) })
}

// Delivered takes in what came.
func (in *inbound) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	b := r.Conn().Batch()
	switch x := r.Data().(type) {
	case *forward.Inbound:
		x.Delivered(d, b)
	case string:
		in.message(x, d, r.Conn())
	}
	r.Grant(1, b)
}

func (in *inbound) message(link string, d *endpoint.Delivery, c *endpoint.Conn) {
	var err error
	if link == wire.LinkWaypoint {
		err = in.peers.handlePacket(in.from.cfg.Name, d.Message.Bytes())
	} else {
		var msg control
		if err = wire.DecodeControl(d.Message.Bytes(), &msg); err == nil {
			in.from.handleControl(in, &msg)
		}
	}
	if err != nil {
		in.peers.local.Logger.Error("node sent what can't be read", "node", in.from.cfg.Name, "link", link, "error", err)
		c.Close(amqp.Errorf(amqp.ErrCondInvalidField, "%s: %v", link, err))
	}
}

// SenderState handles a copy that the other node has settled itself.
func (in *inbound) SenderState(r *endpoint.Receiver, ref endpoint.DeliveryRef, state amqp.DeliveryState, settled bool) {
	if x, ok := r.Data().(*forward.Inbound); ok && settled {
		x.SenderSettled(ref, state, r.Conn().Batch())
	}
}

// Detached notes that the other node goes on by another connection, when all is dealt with that was in front of that word.
func (in *inbound) Detached(l endpoint.Link, d endpoint.Detached) {
	if l.Data() == wire.LinkControl && !d.Lost {
		in.from.removeInbound(in)
	}
}

// Closed forgets what the other node told.
func (in *inbound) Closed(*endpoint.Conn, error) {
	if in.from != nil {
		in.from.sourceClosed(in)
		in.from.removeInbound(in)
	}
}

// StreamEnded tells a copy from another node of its end.
func (in *inbound) StreamEnded(r *endpoint.Receiver, st *endpoint.Stream, whole bool) {
	if d, ok := st.Data().(*forward.Delivery); ok {
		d.StreamEnded(whole, r.Conn().Batch())
	}
}
