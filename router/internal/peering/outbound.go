package peering

import (
	"context"
	"net"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/tunnel"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// outbound is a connection that this node has dialled to another one. Mostly that has one of these, and two while a better one takes over (succession.go).
type outbound struct {
	endpoint.BaseHandler
	peer       *peer
	conn       *endpoint.Conn
	cost       uint32          // 0: it goes through other nodes
	identified chan struct{}   // closed when the other node has said who it is
	done       chan struct{}   // closed when the connection is, for err
	ctx        context.Context // for what is to end with the connection
	err        error
	streams    forward.StreamLinks // for large messages

	// Guarded by node.mu: its links, which are in use when all are attached.
	control  *endpoint.Sender
	waypoint *endpoint.Sender
	direct   *forward.SendQueue
	missing  int  // how many are not attached
	detached bool // one of them is gone, so it takes nothing any more
}

// startOutbound begins to speak on a connection.
func (n *peer) startOutbound(ctx context.Context, nc net.Conn, cost uint32, conns *sync.WaitGroup) *outbound {
	x := &outbound{peer: n, cost: cost, identified: make(chan struct{}), done: make(chan struct{})}
	cfg := n.peers.local.PeerConfig()
	if tunnel.IsStream(nc) {
		cfg = n.peers.tunneledConfig()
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

// Opened begins what this node has to say.
func (x *outbound) Opened(c *endpoint.Conn, remote *amqp.Open) {
	n := x.peer
	if other, err := n.peers.identify(remote); err != nil || other != n {
		if err == nil {
			err = amqp.Errorf(amqp.ErrCondNotAllowed, "node %q answers at the address of node %q", other.cfg.Name, n.cfg.Name)
		}
		n.peers.local.Logger.Error("wrong node at the other end", "node", n.cfg.Name, "address", n.cfg.Address, "error", err)
		c.Close(err)
		return
	}
	if start, _ := remote.Properties[wire.PropStart].(uint64); !n.matchesInbound(start) {
		c.Close(errDuplicateName(n.cfg.Name))
		return
	}
	if err := x.attach(c); err != nil {
		c.Abort()
		return // Closed follows
	}
	close(x.identified)
}

// attach asks for the links.
func (x *outbound) attach(c *endpoint.Conn) error {
	n := x.peer
	n.mu.Lock()
	n.next, x.missing = x, 2+forward.NumPriorities
	n.mu.Unlock()
	s, err := c.Begin()
	if err != nil {
		return err
	}
	for _, name := range []string{wire.LinkControl, wire.LinkWaypoint} {
		attach := amqp.Attach{Name: name, SndSettleMode: amqp.SenderSettled, Source: &amqp.Source{Address: n.peers.local.Node}, Target: &amqp.Target{Address: name}}
		if _, err := s.NewSender(attach, name); err != nil {
			return err
		}
	}
	direct, err := n.peers.fwd.OpenPeerQueues(s, n.cfg.Name, &x.streams)
	n.mu.Lock()
	x.direct = direct
	n.mu.Unlock()
	return err
}

// Attached notes a link, and takes them into use when all are there.
func (x *outbound) Attached(l endpoint.Link) {
	s, ok := l.(*endpoint.Sender)
	if !ok {
		x.BaseHandler.Attached(l)
		return
	}
	if _, ok := l.Data().(*forward.StreamQueue); ok {
		return
	}
	x.peer.mu.Lock()
	switch l.Data() {
	case wire.LinkControl:
		x.control = s
	case wire.LinkWaypoint:
		x.waypoint = s
	}
	x.missing--
	x.peer.mu.Unlock()
	x.peer.switchOutbound()
}

// Credit sends what has waited for it.
func (x *outbound) Credit(s *endpoint.Sender) {
	b, n := s.Conn().Batch(), x.peer
	switch o := s.Data().(type) {
	case *forward.SendQueue:
		o.Flush(b)
		n.peers.anycast.Dispatch()
	case *forward.StreamQueue:
		o.Flush(b)
		n.peers.anycast.Dispatch()
	case string:
		n.mu.Lock()
		n.flushLocked(b)
		n.mu.Unlock()
	}
}

// Outcome hands on what became of a direct copy.
func (x *outbound) Outcome(s *endpoint.Sender, o *endpoint.Outcome) {
	switch out := s.Data().(type) {
	case *forward.SendQueue:
		out.Outcome(o, s.Conn().Batch())
	case *forward.StreamQueue:
		out.Outcome(o, s.Conn().Batch())
	}
}

// Detached gives the connection up: its links live and die together, but that the control link goes first when another connection takes over.
func (x *outbound) Detached(l endpoint.Link, d endpoint.Detached) {
	if o, ok := l.Data().(*forward.StreamQueue); ok {
		x.streams.Remove(o, l.Conn().Batch())
		l.Session().End(nil)
		return
	}
	x.markDetached()
	if !d.Lost && !(l.Data() == wire.LinkControl && d.Response) {
		l.Conn().Close(nil)
	}
}

// Closed notes that there will be no more of it.
func (x *outbound) Closed(*endpoint.Conn, error) {
	x.streams.SetPrimary(nil)
	x.markDetached()
}

func (x *outbound) markDetached() {
	n := x.peer
	n.mu.Lock()
	x.detached = true
	if n.next == x {
		n.next = nil
	}
	n.mu.Unlock()
	n.switchOutbound()
}

// switchOutbound takes the connection into use that is ready for it, or notes that there is none any more.
func (n *peer) switchOutbound() {
	n.switchMu.Lock()
	defer n.switchMu.Unlock()
	n.mu.Lock()
	out, next := n.out, n.next
	switch {
	case out != nil && !out.detached: // it is in use
	case next != nil && next.missing > 0: // what there is to say waits for it
	case next != nil:
		n.out, n.next = next, nil
		n.mu.Unlock()
		n.activate(next)
		return
	case out != nil:
		n.out = nil
		n.mu.Unlock()
		n.deactivate()
		return
	}
	n.mu.Unlock()
}

// activate takes a connection into use. What has waited for it goes first.
func (n *peer) activate(x *outbound) {
	n.resetControl(x.control)
	n.mu.Lock()
	if n.removed {
		n.mu.Unlock()
		x.conn.Abort()
		return
	}
	before := n.direct
	n.direct, n.cost = x.direct, x.cost
	n.packets.SetLink(x.waypoint)
	n.flushLocked(nil)
	n.mu.Unlock()
	if before != nil {
		for i, o := range before.ByPriority() {
			o.HandOver(x.direct.ByPriority()[i])
		}
	}
	n.updateRoute() // before it is a way for others
	n.updateNeighbor()
	n.peers.local.Logger.Info("node is connected", "node", n.cfg.Name)
	n.peers.changed()
}

// deactivate gives up what was to go to the other node: there is no connection any more.
func (n *peer) deactivate() {
	n.mu.Lock()
	was := n.upLocked()
	direct := n.direct
	n.control, n.direct = nil, nil
	n.packets.Close()
	n.mu.Unlock()
	n.updateNeighbor()
	n.updateRoute()
	if direct != nil {
		for _, o := range direct.ByPriority() {
			o.Close(nil)
		}
	}
	if was {
		n.peers.local.Logger.Warn("node is not connected", "node", n.cfg.Name)
		n.peers.changed()
	}
}

// Dropped counts what is lost with a link to another node.
func (x *outbound) Dropped(l *endpoint.Sender, copies int) { x.peer.peers.fwd.CountUnsent(l, copies) }
