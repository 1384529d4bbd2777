package router

import (
	"context"
	"net"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// Edges are nodes that hang below others, by one connection each. The network knows of an edge only by the node above it: what its clients receive from counts as
// wanted there, what they publish is published there, and what they subscribe to durably is subscribed to there. So thousands of edges cost the other
// nodes nothing, and an edge may go to another node above it and go on.

// edgePreface is what an edge's connection begins with.
const edgePreface = "PHED"

// linkEdge carries what an edge and the node above it tell each other, in either direction.
const linkEdge = "posthouse.edge"

// propEdgeSince, in an edge's open, is when it came, by its own clock in microseconds: of two nodes that have an edge below them it is below the later one.
const propEdgeSince amqp.Symbol = "posthouse:edge-since"

// propEdgeChoice, in an edge's open, says that it has somewhere else to be: a node that is cut off from the cluster itself does not take it.
const propEdgeChoice amqp.Symbol = "posthouse:edge-choice"

// edgeHome begins an address that a node wants if an edge of that name is below it: so all others know the way to temporary addresses that were made there.
const edgeHome = "$edge/"

// fromEdge is what an edge tells.
type fromEdge struct {
	Wants map[string]bool        `json:"wants,omitempty"` // what its clients receive from, or no longer
	Later map[key]store.EndEvent `json:"later,omitempty"` // sessions and connections of detached durable subscribers that have ended
	Gone  map[string]bool        `json:"gone,omitempty"`  // temporary addresses of its own, to which there were links elsewhere
	// Resolve asks whether addresses are queues; true also asks to auto-create the queue.
	Resolve map[string]bool `json:"resolve,omitempty"`
}

// toEdge is what it is told.
type toEdge struct {
	Policies []byte          `json:"policies"`        // Store.Policies; null: as before, but the first message has them
	Words    map[string]word `json:"words,omitempty"` // of the addresses that it publishes to
	Around   *around         `json:"around,omitempty"`
	Linked   map[string]bool `json:"linked,omitempty"` // temporary addresses of its own, to which there are links elsewhere, or no longer
	Leave    bool            `json:"leave,omitempty"`  // the node above stops
	Twin     string          `json:"twin,omitempty"`   // another edge of this name is below these nodes
	Cut      time.Duration   `json:"cut,omitempty"`    // the node above is itself cut off from the cluster, for so long

	Queues map[string]queueStatus `json:"queues,omitempty"` // see edgequeues.go
}

// around is what an edge knows of the network.
type around struct {
	Serves map[string]string `json:"serves"` // by whom addresses are served (Network)
	Nodes  []string          `json:"nodes"`  // that can be reached
}

// word is what an edge is to know of an address.
type word struct {
	Captured bool   `json:"captured,omitempty"`
	Refusal  []byte `json:"refusal,omitempty"` // amqp.Rejected, encoded: nobody is to have copies of what is refused anyway
}

// edges are those below this node, by name.
type edges struct {
	passing   sync.Mutex // held while one comes or goes, and before other locks: one that comes back at that moment is not to be forgotten
	mu        sync.Mutex
	all       map[string]*below
	refused   string // what was logged last of one that is not let in
	refusedAt time.Time
}

// below is an edge's connection. What its links are for is told as of a client's; this has what an edge's have on top.
type below struct {
	clients
	name  string
	start uint64      // Edge.Incarnation
	out   *nodeOutlet // copies for its clients

	conn *endpoint.Conn

	mu       sync.Mutex
	tell     *endpoint.Sender // of toEdge
	policies bool             // are to be told
	around   bool             // is to be told
	leave    bool             // likewise
	words    map[string]word  // likewise
	linked   map[string]bool  // likewise
	cut      bool             // this node is cut off from the cluster
	cutTold  bool
	told     map[string]*toldOf
	bodies   bodies

	queues map[string]queueStatus // not sent yet

	twinSince time.Time // since when an edge of its name is below another node, too
	twin      string    // ... which ones, when that has lasted
	twinTold  string    // what the edge knows of that

	streams streamLinks

	wanting sync.Mutex      // guards the next two, and is held while the table follows them
	wants   map[string]bool // what its clients receive from
	gone    bool            // nothing more is to go there

	left map[key]store.Subscription // whose links are detached, until their clients' connections have ended; owned by the reader goroutine
}

// serveEdge serves the connection of an edge.
func (m *nodes) serveEdge(ctx context.Context, nc net.Conn) {
	r := m.router
	guest, left, ok := r.guests.enter(ctx)
	if !ok {
		nc.Close() // the node is stopping: it has others to go to
		return
	}
	defer left()
	h := &below{words: map[string]word{}, linked: map[string]bool{}, told: map[string]*toldOf{}, wants: map[string]bool{}, left: map[key]store.Subscription{}}
	h.queues = map[string]queueStatus{}
	h.clients = clients{router: r, links: map[endpoint.Link]struct{}{}, edge: h}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	defer context.AfterFunc(guest, func() {
		h.dismiss()
		time.AfterFunc(leaveWithin, stop)
	})()
	err := endpoint.Accept(nc, edgeConfig(r), h).Run(ctx)
	r.cfg.Logger.Debug("connection of an edge ended", "edge", h.name, "error", err)
}

// edgePatience is how long an edge has to come to another node, and bring its clients' durable subscriptions there, before they count as gone and their time-outs begin.
const edgePatience = 30 * time.Second

// leaveWithin is how long an edge has to go to another node when this one stops: there it hears of nothing that it has sent here.
const leaveWithin = 2 * time.Second

// dismiss asks the edge to go.
func (h *below) dismiss() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.leave = true
	h.flushLocked(nil)
}

// edgeConfig is that of a connection between an edge and the node above it, for both.
func edgeConfig(r *Router) endpoint.Config {
	cfg := r.nodes.config()
	// It brings what clients publish, who are held back as if they were here.
	cfg.Internal, cfg.StreamThreshold = false, r.cfg.StreamAbove
	cfg.ChannelMax, cfg.HandleMax, cfg.MaxLinks, cfg.MaxAttachBytes = 65535, 65535, 1<<17, 64<<20
	cfg.MaxRefusedLinks = 2 * maxAsking // those of one burst may not be detached yet when the next one comes
	return cfg
}

// Opened finds out which edge it is.
func (h *below) Opened(c *endpoint.Conn, remote *amqp.Open) {
	m := h.router.nodes
	name, err := m.introduced(remote)
	if err == nil {
		err = m.admitNode(c.NetConn(), name)
	}
	if err == nil && (name == h.router.cfg.Node || m.named(name) != nil) {
		err = sameName(name)
	}
	if choice, _ := remote.Properties[propEdgeChoice].(bool); choice && err == nil && h.router.store.PartitionedFor() > 0 {
		c.Close(errCutOff)
		return
	}
	start, _ := remote.Properties[propEdgeStart].(uint64)
	if err == nil {
		err = h.router.edges.succeeded(name, start)
	}
	if err != nil {
		if h.router.edges.refuses(err.Error(), time.Now()) {
			h.router.cfg.Logger.Warn("refused an edge", "remote", c.NetConn().RemoteAddr().String(), "error", err)
		}
		c.Close(err)
		return
	}
	h.name, h.start, h.conn = name, start, c
	h.clients.Opened(c, remote)
}

// Attached takes the links that there are to an edge beside those of its clients.
func (h *below) Attached(l endpoint.Link) {
	if h.listed == nil {
		h.clients.Attached(l)
		return
	}
	if _, ours := l.Data().(*streamOutlet); ours {
		return
	}
	name := l.Name() // not its address, which is a client's word if the link stands for one's
	switch l := l.(type) {
	case *endpoint.Receiver:
		if name == linkEdge || name == linkWaypoint {
			l.SetData(name)
			l.Accept(l.AttachResponse(), inboundCredit)
			return
		}
	case *endpoint.Sender:
		switch name {
		case linkEdge:
			l.SetData(name)
			if l.Accept(l.AttachResponse()) {
				h.begin(l)
			}
			return
		case linkWaypoint:
			l.SetData(name)
			if l.Accept(l.AttachResponse()) {
				h.mu.Lock()
				h.bodies.link = l
				h.mu.Unlock()
			}
			return
		case linkDirect:
			h.out = &nodeOutlet{outlet{router: h.router, sender: l, node: h.name, edge: true, mode: amqp.SenderMixed, window: h.router.cfg.NodeWindow, open: h.streams.link}}
			h.streams.connect(&h.out.outlet)
			l.SetData(h.out)
			l.Accept(l.AttachResponse())
			return
		}
		if _, says := l.Remote().Properties[propEdgeOwner]; !says { // it was too large for a frame, and is not to be somebody else's
			l.Refuse(amqp.Errorf(amqp.ErrCondFrameSizeTooSmall, "the link can't say whose subscription it is for: its properties, source and unsettled deliveries are too large for a frame"))
			return
		}
	}
	if h.out == nil {
		l.Refuse(amqp.Errorf(amqp.ErrCondNotAllowed, "an edge attaches %s first", linkDirect))
		return
	}
	h.clients.Attached(l)
}

var errCutOff = &amqp.Error{Condition: amqp.ErrCondNotAllowed, Description: "the node is cut off from the cluster itself"}

// begin takes the edge in: it has all the links that it needs.
func (h *below) begin(tell *endpoint.Sender) {
	if h.out == nil {
		h.conn.Close(amqp.Errorf(amqp.ErrCondInvalidField, "an edge attaches %s first", linkDirect))
		return
	}
	if !h.hang() {
		return
	}
	h.router.nodes.ways.settle()
	h.router.cfg.Logger.Info("an edge is connected", "edge", h.name)
	h.mu.Lock()
	defer h.mu.Unlock()
	h.tell, h.policies, h.around, h.cut = tell, true, true, h.router.store.PartitionedFor() > 0
	h.flushLocked(nil)
}

// hear takes in what the edge tells.
func (h *below) hear(c *fromEdge) {
	if len(c.Wants) > 0 {
		h.want(c.Wants)
		h.router.nodes.ways.settle()
	}
	h.resolveQueues(c)
	for name := range c.Gone {
		if temporaryNode(name) == h.name {
			h.router.temporaries.goneBelow(name)
		}
	}
	for key, event := range c.Later {
		if s := h.left[key]; s != nil {
			s.ParentEnded(event)
			if event == store.ConnectionClose {
				delete(h.left, key)
			}
		}
	}
}

func (h *below) want(changes map[string]bool) {
	h.wanting.Lock()
	defer h.wanting.Unlock()
	for name, begin := range changes {
		switch {
		case begin == h.wants[name] || h.gone:
		case !begin:
			delete(h.wants, name)
			h.router.table.remove(name, &h.out.outlet)
		case checkAddress(name) == nil && h.router.store.Distribution(name) == store.Multicast: // else its policies are old, and new ones on their way
			h.wants[name] = true
			h.router.table.add(name, &h.out.outlet)
		}
	}
}

// silence has no more copies go to the edge. It may be called again.
func (h *below) silence() {
	h.wanting.Lock()
	defer h.wanting.Unlock()
	if h.gone || h.out == nil {
		return
	}
	h.gone = true
	h.streams.connect(nil)
	for name := range h.wants {
		h.router.table.remove(name, &h.out.outlet)
	}
	h.out.close(nil)
}

// Closed forgets the edge.
func (h *below) Closed(c *endpoint.Conn, err error) {
	h.silence()
	h.mu.Lock()
	h.tell = nil
	h.bodies.close()
	h.mu.Unlock()
	h.unhang()
	if len(h.left) > 0 {
		time.AfterFunc(edgePatience, func() {
			for _, s := range h.left {
				s.ParentEnded(store.ConnectionClose) // one that was attached again meanwhile does not mind
			}
		})
	}
	h.clients.Closed(c, err)
}

// Delivered takes in what the edge tells, and what its clients publish.
func (h *below) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	var err error
	switch r.Data() {
	case linkEdge:
		var msg fromEdge
		if err = decode(d.Message.Bytes(), &msg); err == nil && h.out != nil {
			h.hear(&msg)
		}
	case linkWaypoint:
		var to string
		var body []byte
		if body, _, to, err = readBody(d.Message.Bytes()); err == nil {
			h.router.nodes.forward(h.name, to, body)
		}
	default:
		h.clients.Delivered(r, d)
		return
	}
	if err != nil {
		r.Conn().Close(amqp.Errorf(amqp.ErrCondInvalidField, "%v: %v", r.Data(), err))
		return
	}
	r.Grant(1, r.Conn().Batch())
}

// send hands a body to the edge.
func (h *below) send(way, content []byte) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.bodies.send(h.router, way, content)
}

// Credit sends what has waited for it.
func (h *below) Credit(s *endpoint.Sender) {
	switch x := s.Data().(type) {
	case *nodeOutlet:
		x.credit(s.Conn().Batch())
	case *streamOutlet:
		x.credit(s.Conn().Batch())
	case string:
		h.mu.Lock()
		h.flushLocked(s.Conn().Batch())
		h.mu.Unlock()
	default:
		h.clients.Credit(s)
	}
}

// Outcome hands on what became of a copy.
func (h *below) Outcome(s *endpoint.Sender, o *endpoint.Outcome) {
	switch x := s.Data().(type) {
	case *nodeOutlet:
		x.outcome(o, s.Conn().Batch())
	case *streamOutlet:
		x.outcome(o, s.Conn().Batch())
	default:
		h.clients.Outcome(s, o)
	}
}

// Detached gives the connection up where it is one of the links that an edge needs.
func (h *below) Detached(l endpoint.Link, d endpoint.Detached) {
	switch x := l.Data().(type) {
	case *streamOutlet:
		h.streams.gone(x, l.Conn().Batch())
		l.Session().End(nil)
	case *nodeOutlet, string:
		h.silence()
		if !d.Lost {
			l.Conn().Close(nil)
		}
	default:
		h.clients.Detached(l, d)
	}
}

// flushLocked tells the edge the state of the moment, as far as there is credit.
func (h *below) flushLocked(b *endpoint.Batch) {
	h.bodies.flush(h.router, b)
	for h.tell != nil && (h.policies || h.around || h.leave || h.twin != h.twinTold || h.cut != h.cutTold || len(h.words) > 0 || len(h.linked) > 0 || len(h.queues) > 0) {
		c := toEdge{Words: some(h.words, 500), Linked: some(h.linked, 500), Queues: some(h.queues, 500), Leave: h.leave, Twin: h.twin}
		if h.cut {
			c.Cut = max(h.router.store.PartitionedFor(), 1)
		}
		if h.policies {
			c.Policies = append([]byte{}, h.router.store.Policies()...)
		}
		if h.around {
			c.Around = h.router.nodes.around()
		}
		if _, err := h.tell.Send(&endpoint.Outgoing{Tail: encode(&c), Settled: true}, b); err != nil {
			return
		}
		h.policies, h.around, h.leave, h.twinTold, h.cutTold = false, false, false, h.twin, h.cut
		for name := range c.Words {
			delete(h.words, name)
		}
		for name := range c.Linked {
			delete(h.linked, name)
		}
		for name := range c.Queues {
			delete(h.queues, name)
		}
	}
}

// around is what edges below this node are to know of the network.
func (m *nodes) around() *around {
	x := &around{Serves: m.services(), Nodes: []string{m.router.cfg.Node}}
	for name, up := range m.connected() {
		if up {
			x.Nodes = append(x.Nodes, name)
		}
	}
	return x
}

// tell has something told to all edges.
func (e *edges) tell(note func(*below)) {
	for _, h := range e.list() {
		h.mu.Lock()
		note(h)
		h.flushLocked(nil)
		h.mu.Unlock()
	}
}

// clash ends the connection of an edge whose name a node of the network has: when it comes again it is told so.
func (e *edges) clash(name string) {
	if h := e.named(name); h != nil {
		h.conn.Close(sameName(name))
	}
}

func sameName(edge string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotAllowed, "edge %q has the name of another node: names must be unique in a network", edge)
}

// named finds an edge; nil: there is none of that name below this node.
func (e *edges) named(name string) *below {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.all[name]
}

func (e *edges) list() []*below {
	e.mu.Lock()
	defer e.mu.Unlock()
	all := make([]*below, 0, len(e.all))
	for _, h := range e.all {
		all = append(all, h)
	}
	return all
}
