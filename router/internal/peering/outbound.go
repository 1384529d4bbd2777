package peering

import (
	"context"
	"net"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/tunnel"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// outbound handles a connection that this router has dialed to a peer (another router). A router sends only on connections that
// it has dialed, and receives on the inbound connections that the peer has dialed.
//
// A new outbound waits in peer.next until its links are attached and the previous outbound is out of use. switchOutbound then
// activates it as peer.out. A peer has two outbounds during a handover, in which a connection on a cheaper path replaces
// the current one (handover.go).
type outbound struct {
	endpoint.BaseHandler
	peer       *peer
	conn       *endpoint.Conn
	transport  net.Conn // the dialed socket or tunnel stream that carries conn
	route      route
	identified chan struct{}   // closed when the other router has identified itself
	done       chan struct{}   // closed when the connection has ended and err is set
	ctx        context.Context // canceled when the connection ends
	err        error

	// Guarded by peer.mu. The links are used once all are attached.
	control         *endpoint.Sender // carries this router's state, such as its claims to client IDs
	waypoint        *endpoint.Sender // carries packets between the waypoints (message stores) of the two nodes
	direct          *neighbor.Link   // carries direct messages, which are routed without being stored
	unattachedLinks int              // the number of links that still await the attach response
	detached        bool             // a link is gone, so the connection takes no new messages
}

// startOutbound starts an AMQP connection on nc, on a goroutine of conns.
func (p *peer) startOutbound(ctx context.Context, nc net.Conn, r route, conns *sync.WaitGroup) *outbound {
	x := &outbound{peer: p, transport: nc, route: r, identified: make(chan struct{}), done: make(chan struct{})}
	cfg := p.peers.local.PeerConfig()
	if tunnel.IsStream(nc) {
		cfg = p.peers.tunneledConfig()
		nc = p.peers.cfg.Secure(nc, p.name, true)
	}
	x.conn = endpoint.Client(nc, cfg, x)
	var end context.CancelFunc
	x.ctx, end = context.WithCancel(ctx)
	conns.Go(func() {
		defer end()
		defer close(x.done)
		x.err = x.conn.Run(ctx)
	})
	return x
}

// Opened checks the other router's identity and attaches the links.
func (out *outbound) Opened(c *endpoint.Conn, remote *amqp.Open) {
	n := out.peer
	if other, err := n.peers.identify(remote); err != nil || other != n {
		if err == nil {
			err = amqp.Errorf(amqp.ErrCondNotAllowed, "node %q responded at the address of node %q", other.name, n.name)
		}
		n.peers.local.Logger.Error("unexpected node at peer address", "node", n.name, "address", n.address(), "error", err)
		c.Close(err)
		return
	}
	if start, _ := remote.Properties[wire.PropStart].(uint64); !n.matchesInbound(start) {
		// Close the connection, because the outbound and inbound connections would lead to different processes with the same
		// name. If the peer has merely restarted, a later dial succeeds once the old inbound connection has ended.
		c.Close(errDuplicateName(n.name))
		return
	}
	if err := out.attach(c); err != nil {
		c.Abort()
		return // Closed cleans up
	}
	close(out.identified)
}

// attach requests the links, and records the connection in peer.next, where it waits to be activated.
func (out *outbound) attach(c *endpoint.Conn) error {
	n := out.peer
	n.mu.Lock()
	n.next = out
	out.unattachedLinks = 2 + wire.NumClasses // the control link, the waypoint link, and one for each priority
	n.mu.Unlock()
	s, err := c.Begin()
	if err != nil {
		return err
	}
	for _, name := range []string{wire.LinkControl, wire.LinkWaypoint} {
		attach := amqp.Attach{Name: name, SndSettleMode: amqp.SenderSettled,
			Source: &amqp.Source{Address: n.peers.local.Node}, Target: &amqp.Target{Address: name}}
		if _, err := s.NewSender(attach, name); err != nil {
			return err
		}
	}
	direct, err := n.peers.fwd.Neighbors.Open(s, n.name)
	n.mu.Lock()
	out.direct = direct
	n.mu.Unlock()
	return err
}

// Attached records a link, and activates the connection when all are attached.
func (out *outbound) Attached(l endpoint.Link) {
	s, ok := l.(*endpoint.Sender)
	if !ok {
		out.BaseHandler.Attached(l)
		return
	}
	if neighbor.IsBulk(l) {
		// Activation does not wait for bulk lanes (the separate links for large messages), so unattachedLinks does not count this
		// link.
		return
	}
	if name, _ := l.Data().(string); name != wire.LinkWaypoint && wire.IsPacketLink(name) {
		return // Nor does activation wait for a Raft group's own packet link, which wire.PacketQueue attaches on demand.
	}
	out.peer.mu.Lock()
	switch l.Data() {
	case wire.LinkControl:
		out.control = s
	case wire.LinkWaypoint:
		out.waypoint = s
	}
	out.unattachedLinks--
	out.peer.mu.Unlock()
	out.peer.switchOutbound()
}

// Credit sends the messages that were waiting for credit.
func (out *outbound) Credit(s *endpoint.Sender) {
	b, n := s.Conn().Batch(), out.peer
	switch o := s.Data().(type) {
	case *neighbor.Link:
		o.Credit(s, b)
		n.peers.anycast.Dispatch()
	case string:
		n.mu.Lock()
		n.flushLocked(b)
		n.mu.Unlock()
	}
}

// Outcome passes the outcome of a copy (a direct message sent to the peer) to the neighbor.Link.
func (out *outbound) Outcome(s *endpoint.Sender, o *endpoint.Outcome) {
	if q, ok := s.Data().(*neighbor.Link); ok {
		q.Outcome(o, s.Conn().Batch())
	}
}

// Detached closes the connection, because the connection is unusable once a link has ended. The exceptions are bulk lanes, and
// the control link during a handover.
func (out *outbound) Detached(l endpoint.Link, d endpoint.Detached) {
	if neighbor.IsBulk(l) {
		neighbor.BulkDetached(l)
		return
	}
	// A tunneled connection has a long idle timeout (tunneledConfig), so its tunnel notices the silence first. The silence of a
	// transit router says nothing about the peer, which another path may reach.
	out.markDetached(d.IsIdleTimeout() || (out.route.isDirect() && tunnel.HasTimedOut(out.transport)))
	// After a handover, the connection stays open for outcomes and large messages; see closeWhenIdle.
	handedOver := l.Data() == wire.LinkControl && d.Response
	if !d.Lost && !handedOver {
		l.Conn().Close(nil)
	}
}

// Closed takes the connection out of use.
func (out *outbound) Closed(*endpoint.Conn, error) {
	out.markDetached(false) // Detached has already reported an idle timeout.
}

// markDetached takes the connection out of use, and switches to the next connection if there is one.
func (out *outbound) markDetached(fellSilent bool) {
	n := out.peer
	n.mu.Lock()
	out.detached = true
	if fellSilent && n.out == out {
		n.fellSilent.Store(true)
	}
	if n.next == out {
		n.next = nil
	}
	n.mu.Unlock()
	n.switchOutbound()
}

// switchOutbound activates p.next if the current connection has ended and p.next is ready. If there is no next connection,
// switchOutbound deactivates the peer.
func (p *peer) switchOutbound() {
	p.switchMu.Lock()
	defer p.switchMu.Unlock()
	p.mu.Lock()
	out := p.out
	next := p.next
	// activate and deactivate lock p.mu, so p.mu is released before each call. switchMu keeps the calls in order.
	switch {
	case out != nil && !out.detached: // the current connection is still in use
	case next != nil && next.unattachedLinks > 0: // messages wait until p.next has attached its links
	case next != nil:
		p.out = next
		p.next = nil
		p.fellSilent.Store(false)
		p.mu.Unlock()
		p.activate(next)
		return
	case out != nil:
		p.out = nil
		p.mu.Unlock()
		p.deactivate()
		return
	}
	p.mu.Unlock()
}

// activate starts to send on x, beginning with the messages that were waiting.
func (p *peer) activate(x *outbound) {
	p.resetControl(x.control)
	p.mu.Lock()
	if p.removed {
		// The peer was forgotten while the connection opened, and must not return to the address table.
		p.mu.Unlock()
		x.conn.Abort()
		return
	}
	before := p.direct
	p.direct = x.direct
	p.route = x.route
	p.tunneled = tunnel.IsStream(x.transport)
	p.packets.SetLink(x.waypoint)
	p.flushLocked(nil)
	p.mu.Unlock()
	if before != nil {
		// Move the messages that waited in the old connection's queues to the new connection, in order (G3).
		before.HandOver(x.direct)
	}
	p.updateRoute() // The address table must have the link before updateNeighbor lets the routing protocol choose paths through the peer.
	p.updateNeighbor()
	p.peers.local.Logger.Info("node is connected", "node", p.name)
	p.peers.changed()
}

// deactivate handles the loss of the last outbound connection, and releases the messages that were queued for the peer.
func (p *peer) deactivate() {
	p.mu.Lock()
	wasUp := p.upLocked()
	direct := p.direct
	p.control = nil
	p.direct = nil
	p.packets.Close()
	p.mu.Unlock()
	p.updateNeighbor()
	p.updateRoute()
	if direct != nil {
		direct.Close()
	}
	if wasUp {
		p.peers.local.Logger.Warn("node is not connected", "node", p.name)
		p.peers.changed()
	}
}

// Dropped counts the copies that were lost with a link.
func (out *outbound) Dropped(l *endpoint.Sender, copies int) {
	if direct, ok := l.Data().(*neighbor.Link); ok {
		direct.Dropped(copies)
	}
}
