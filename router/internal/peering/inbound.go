package peering

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// inbound handles a connection that another router has dialed. It receives control messages, packets for the replicated store
// (the waypoint), and clients' messages that bypass the store (direct messages).
//
// The connection of an untrusted router must arrive inside a tunnel, even if that router is a neighbor; see package tunnel.
type inbound struct {
	endpoint.BaseHandler
	peers    *Peers
	expected *peer // the router that dialed a tunneled connection; nil without a tunnel
	from     *peer
	conn     *endpoint.Conn
	start    uint64 // the peer's start time, which tells apart two processes with the same name
	openedAt time.Time

	// Guarded by from.mu.
	seq uint64 // orders the peer's inbound connections; higher is newer
	// deferred holds the functions that accept this connection's links. They run once the peer's earlier connections have
	// drained, which keeps messages in order.
	deferred  []func()
	unblocked bool // no earlier connection is left to wait for
}

// Opened identifies and admits the router.
func (in *inbound) Opened(c *endpoint.Conn, remote *amqp.Open) {
	n, err := in.peers.identify(remote)
	switch {
	case err != nil:
	case in.expected == nil && !in.peers.local.Guard.Trusts(n.name):
		err = amqp.Errorf(amqp.ErrCondUnauthorizedAccess, "node %q is not a member, and must connect through a tunnel", n.name)
	case in.expected == nil:
		// A trusted router has dialed without a tunnel. Admit checks the certificate and the limit on file descriptors.
		err = in.peers.Admit(c.NetConn(), n.name)
	case in.expected != n:
		// The open frame must name the router that the tunnel has reported as the dialer.
		err = amqp.Errorf(amqp.ErrCondNotAllowed, "node %q connected through the tunnel of node %q", n.name, in.expected.name)
	default:
		// A tunneled connection uses no file descriptor, so only the certificate is checked.
		err = in.peers.verifyName(c.NetConn(), n.name)
	}
	if err != nil {
		// Rate-limit the log, because a node that waits to be added to the cluster keeps dialing.
		if in.peers.refusalLog.Allow(err.Error(), time.Minute) {
			in.peers.local.Logger.Warn("refused a connection on the cluster port", "remote", c.NetConn().RemoteAddr().String(), "error", err)
		}
		c.Close(err)
		return
	}
	in.from = n
	in.conn = c
	in.openedAt = time.Now()
	in.start, _ = remote.Properties[wire.PropStart].(uint64)
	n.addInbound(in)
}

// Attached accepts the links that routers use, once earlier connections have drained.
func (in *inbound) Attached(l endpoint.Link) {
	r, ok := l.(*endpoint.Receiver)
	if !ok || in.from == nil || l.Remote().Target == nil {
		l.Refuse(amqp.Errorf(amqp.ErrCondNotAllowed, "this link is not supported between nodes"))
		return
	}
	name := l.Remote().Target.Address
	if wire.IsPacketLink(name) {
		// A Raft group may have its own link for waypoint packets. Treat every such link like wire.LinkWaypoint.
		name = wire.LinkWaypoint
	}
	switch name {
	case wire.LinkControl, wire.LinkWaypoint:
		l.SetData(name)
	case wire.DirectLinks[0], wire.DirectLinks[1], wire.DirectLinks[2], wire.LinkStream:
		l.SetData(in.peers.fwd.NewInbound(r, in.from.name, name == wire.LinkStream))
	default:
		l.Refuse(amqp.Errorf(amqp.ErrCondNotFound, "unknown link %q between nodes", name))
		return
	}
	response := l.AttachResponse()
	response.MaxMessageSize = in.peers.local.MaxMessageSize()
	in.from.afterEarlierInbounds(in, func() { r.Accept(response, wire.InboundCredit) })
}

// Delivered dispatches a message according to the link, and replenishes the link's credit at once.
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
		err = in.peers.handlePacket(in.from.name, d.Message.Bytes())
	} else {
		var msg control
		if err = wire.DecodeControl(d.Message.Bytes(), &msg); err == nil {
			in.from.handleControl(in, &msg)
		}
	}
	if err != nil {
		in.peers.local.Logger.Error("malformed message from node", "node", in.from.name, "link", link, "error", err)
		c.Close(amqp.Errorf(amqp.ErrCondInvalidField, "%s: %v", link, err))
	}
}

// SenderState handles the peer's settlement of a direct message that the peer has sent.
func (in *inbound) SenderState(r *endpoint.Receiver, ref endpoint.DeliveryRef, state amqp.DeliveryState, settled bool) {
	if x, ok := r.Data().(*forward.Inbound); ok && settled {
		x.SenderSettled(ref, state, r.Conn().Batch())
	}
}

// Detached handles the end of the control link. The link is either lost, or detached by the peer to move to a new connection
// (handover.go).
func (in *inbound) Detached(l endpoint.Link, d endpoint.Detached) {
	switch {
	case l.Data() != wire.LinkControl:
	case d.Lost:
		// Forget which client IDs the peer has claimed for its clients, without waiting for Closed. After an idle timeout, Closed
		// is delayed by the wait for the peer's close frame.
		in.from.dropClientIDs(in)
	default:
		// The peer is handing over, and all frames before the detach have been processed, so the peer's next connection may be
		// read.
		in.from.removeInbound(in)
	}
}

// Closed drops the state that the router sent on this connection.
func (in *inbound) Closed(*endpoint.Conn, error) {
	if in.from != nil {
		in.from.sourceClosed(in)
		in.from.removeInbound(in)
	}
}

// StreamEnded handles the end of a large message that has arrived in pieces.
func (in *inbound) StreamEnded(r *endpoint.Receiver, st *endpoint.Stream, whole bool) {
	delivery.StreamEnded(st, whole, r.Conn().Batch())
}
