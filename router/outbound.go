package router

import (
	"context"
	"net"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/tunnel"
)

// outbound is a connection that this node has dialled to another one. Mostly that has one of these, and two while a better one takes over (succession.go).
type outbound struct {
	endpoint.BaseHandler
	node    *node
	conn    *endpoint.Conn
	cost    uint32          // 0: it goes through other nodes
	known   chan struct{}   // closed when the other node has said who it is
	over    chan struct{}   // closed when the connection is, for err
	while   context.Context // for what is to end with the connection
	err     error
	streams streamLinks // for large messages

	// Guarded by node.mu: its links, which are in use when all are attached.
	control  *endpoint.Sender
	waypoint *endpoint.Sender
	direct   *nodeOutlet
	missing  int  // how many are not attached
	left     bool // one of them is gone, so it takes nothing any more
}

// serve begins to speak on a connection.
func (n *node) serve(ctx context.Context, nc net.Conn, cost uint32, conns *sync.WaitGroup) *outbound {
	x := &outbound{node: n, cost: cost, known: make(chan struct{}), over: make(chan struct{})}
	cfg := n.nodes.config()
	if tunnel.IsStream(nc) {
		cfg = n.nodes.carried()
	}
	x.conn = endpoint.Client(nc, cfg, x)
	var end context.CancelFunc
	x.while, end = context.WithCancel(ctx)
	conns.Go(func() {
		defer end()
		defer close(x.over)
		x.err = x.conn.Run(ctx)
	})
	return x
}

// Opened begins what this node has to say.
func (x *outbound) Opened(c *endpoint.Conn, remote *amqp.Open) {
	n := x.node
	if other, err := n.nodes.identify(remote); err != nil || other != n {
		if err == nil {
			err = amqp.Errorf(amqp.ErrCondNotAllowed, "node %q answers at the address of node %q", other.peer.Name, n.peer.Name)
		}
		n.nodes.router.cfg.Logger.Error("wrong node at the other end", "node", n.peer.Name, "address", n.peer.Address, "error", err)
		c.Close(err)
		return
	}
	if start, _ := remote.Properties[propStart].(uint64); !n.speaksAs(start) {
		c.Close(hasTwin(n.peer.Name))
		return
	}
	if err := x.attach(c); err != nil {
		c.Abort()
		return // Closed follows
	}
	close(x.known)
}

// attach asks for the links.
func (x *outbound) attach(c *endpoint.Conn) error {
	n := x.node
	n.mu.Lock()
	n.next, x.missing = x, 2+urgencies
	n.mu.Unlock()
	s, err := c.Begin()
	if err != nil {
		return err
	}
	for _, name := range []string{linkControl, linkWaypoint} {
		attach := amqp.Attach{Name: name, SndSettleMode: amqp.SenderSettled, Source: &amqp.Source{Address: n.nodes.router.cfg.Node}, Target: &amqp.Target{Address: name}}
		if _, err := s.NewSender(attach, name); err != nil {
			return err
		}
	}
	direct, err := x.openDirect(s)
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
	if _, ok := l.Data().(*streamOutlet); ok {
		return
	}
	x.node.mu.Lock()
	switch l.Data() {
	case linkControl:
		x.control = s
	case linkWaypoint:
		x.waypoint = s
	}
	x.missing--
	x.node.mu.Unlock()
	x.node.turn()
}

// Credit sends what has waited for it.
func (x *outbound) Credit(s *endpoint.Sender) {
	b, n := s.Conn().Batch(), x.node
	switch o := s.Data().(type) {
	case *nodeOutlet:
		o.credit(b)
		n.nodes.router.waiting.push()
	case *streamOutlet:
		o.credit(b)
		n.nodes.router.waiting.push()
	case string:
		n.mu.Lock()
		n.flushLocked(b)
		n.mu.Unlock()
	}
}

// Outcome hands on what became of a direct copy.
func (x *outbound) Outcome(s *endpoint.Sender, o *endpoint.Outcome) {
	switch out := s.Data().(type) {
	case *nodeOutlet:
		out.outcome(o, s.Conn().Batch())
	case *streamOutlet:
		out.outcome(o, s.Conn().Batch())
	}
}

// Detached gives the connection up: its links live and die together, but that the control link goes first when another connection takes over.
func (x *outbound) Detached(l endpoint.Link, d endpoint.Detached) {
	if o, ok := l.Data().(*streamOutlet); ok {
		x.streams.gone(o, l.Conn().Batch())
		l.Session().End(nil)
		return
	}
	x.leaves()
	if !d.Lost && !(l.Data() == linkControl && d.Response) {
		l.Conn().Close(nil)
	}
}

// Closed notes that there will be no more of it.
func (x *outbound) Closed(*endpoint.Conn, error) {
	x.streams.connect(nil)
	x.leaves()
}

func (x *outbound) leaves() {
	n := x.node
	n.mu.Lock()
	x.left = true
	if n.next == x {
		n.next = nil
	}
	n.mu.Unlock()
	n.turn()
}

// turn takes the connection into use that is ready for it, or notes that there is none any more.
func (n *node) turn() {
	n.turning.Lock()
	defer n.turning.Unlock()
	n.mu.Lock()
	out, next := n.out, n.next
	switch {
	case out != nil && !out.left: // it is in use
	case next != nil && next.missing > 0: // what there is to say waits for it
	case next != nil:
		n.out, n.next = next, nil
		n.mu.Unlock()
		n.use(next)
		return
	case out != nil:
		n.out = nil
		n.mu.Unlock()
		n.lose()
		return
	}
	n.mu.Unlock()
}

// use takes a connection into use. What has waited for it goes first.
func (n *node) use(x *outbound) {
	n.begin(x.control)
	n.mu.Lock()
	if n.over {
		n.mu.Unlock()
		x.conn.Abort()
		return
	}
	before := n.direct
	n.direct, n.cost = x.direct, x.cost
	n.bodies.link, n.bodies.held = x.waypoint, false
	n.flushLocked(nil)
	n.mu.Unlock()
	if before != nil {
		for i, o := range before.links() {
			o.bequeath(x.direct.ranks[i])
		}
	}
	n.route() // before it is a way for others
	n.neighbour()
	n.nodes.router.cfg.Logger.Info("node is connected", "node", n.peer.Name)
	n.nodes.changed()
}

// lose gives up what was to go to the other node: there is no connection any more.
func (n *node) lose() {
	n.mu.Lock()
	was := n.upLocked()
	direct := n.direct
	n.control, n.direct = nil, nil
	n.bodies.close()
	n.mu.Unlock()
	n.neighbour()
	n.route()
	if direct != nil {
		for _, o := range direct.links() {
			o.close(nil)
		}
	}
	if was {
		n.nodes.router.cfg.Logger.Warn("node is not connected", "node", n.peer.Name)
		n.nodes.changed()
	}
}
