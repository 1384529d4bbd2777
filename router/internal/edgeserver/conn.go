package edgeserver

import (
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// Conn is an edge's connection. What its links are for is told as of a client's; this has what an edge's have on top.
type Conn struct {
	endpoint.Handler // serves the links of the edge's clients

	server      *Server
	name        string
	incarnation uint64             // Edge.Incarnation
	out         *forward.SendQueue // copies for its clients

	conn *endpoint.Conn

	mu              sync.Mutex
	control         *endpoint.Sender              // of toEdge
	policiesDirty   bool                          // are to be told
	viewDirty       bool                          // is to be told
	leave           bool                          // likewise
	statusUpdates   map[string]wire.AddressStatus // likewise
	linkedUpdates   map[string]bool               // likewise
	partitioned     bool                          // this node is cut off from the cluster
	partitionedSent bool
	published       map[string]*publishedAddress
	packets         wire.PacketQueue

	queueUpdates map[string]wire.QueueStatus // not sent yet

	duplicateSince time.Time // since when an edge of its name is below another node, too
	duplicateAt    string    // ... which ones, when that has lasted
	duplicateSent  string    // what the edge knows of that

	streams forward.StreamLinks

	interestMu sync.Mutex      // guards the next two, and is held while the table follows them
	interest   map[string]bool // what its clients receive from
	stopped    bool            // nothing more is to go there

	detached map[wire.Digest]store.Subscription // whose links are detached, until their clients' connections have ended; owned by the reader goroutine
}

// requestLeave asks the edge to go.
func (h *Conn) requestLeave() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.leave = true
	h.flushLocked(nil)
}

// Opened finds out which edge it is.
func (h *Conn) Opened(c *endpoint.Conn, remote *amqp.Open) {
	m := h.server.peers
	name, err := h.server.local.CheckOpen(remote)
	if err == nil {
		err = m.Admit(c.NetConn(), name)
	}
	if err == nil && (name == h.server.local.Node || m.Knows(name)) {
		err = errNameTaken(name)
	}
	if choice, _ := remote.Properties[wire.PropEdgeNeedsQuorum].(bool); choice && err == nil && h.server.store.PartitionedFor() > 0 {
		c.Close(errPartitioned)
		return
	}
	start, _ := remote.Properties[wire.PropEdgeIncarnation].(uint64)
	if err == nil {
		err = h.server.checkSuperseded(name, start)
	}
	if err != nil {
		if h.server.refusalLog.Allow(err.Error(), time.Now()) {
			h.server.local.Logger.Warn("refused an edge", "remote", c.NetConn().RemoteAddr().String(), "error", err)
		}
		c.Close(err)
		return
	}
	h.name, h.incarnation, h.conn = name, start, c
	h.Handler.Opened(c, remote)
}

// Attached takes the links that there are to an edge beside those of its clients.
func (h *Conn) Attached(l endpoint.Link) {
	if h.conn == nil { // the edge was refused
		h.Handler.Attached(l)
		return
	}
	if _, ours := l.Data().(*forward.StreamQueue); ours {
		return
	}
	name := l.Name() // not its address, which is a client's word if the link stands for one's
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
			l.SetData(name)
			if l.Accept(l.AttachResponse()) {
				h.activate(l)
			}
			return
		case wire.LinkWaypoint:
			l.SetData(name)
			if l.Accept(l.AttachResponse()) {
				h.mu.Lock()
				h.packets.SetLink(l)
				h.mu.Unlock()
			}
			return
		case wire.LinkDirect:
			h.out = h.server.fwd.NewEdgeQueue(l, h.name, &h.streams)
			l.SetData(h.out)
			l.Accept(l.AttachResponse())
			return
		}
		if _, says := l.Remote().Properties[wire.PropEdgeOwner]; !says { // it was too large for a frame, and is not to be somebody else's
			l.Refuse(amqp.Errorf(amqp.ErrCondFrameSizeTooSmall, "the link can't say whose subscription it is for: its properties, source and unsettled deliveries are too large for a frame"))
			return
		}
	}
	if h.out == nil {
		l.Refuse(amqp.Errorf(amqp.ErrCondNotAllowed, "an edge attaches %s first", wire.LinkDirect))
		return
	}
	h.Handler.Attached(l)
}

var errPartitioned = &amqp.Error{Condition: amqp.ErrCondNotAllowed, Description: "the node is cut off from the cluster itself"}

// activate takes the edge in: it has all the links that it needs.
func (h *Conn) activate(tell *endpoint.Sender) {
	if h.out == nil {
		h.conn.Close(amqp.Errorf(amqp.ErrCondInvalidField, "an edge attaches %s first", wire.LinkDirect))
		return
	}
	if !h.register() {
		return
	}
	h.server.peers.Sync()
	h.server.local.Logger.Info("an edge is connected", "edge", h.name)
	h.mu.Lock()
	defer h.mu.Unlock()
	h.control, h.policiesDirty, h.viewDirty, h.partitioned = tell, true, true, h.server.store.PartitionedFor() > 0
	h.flushLocked(nil)
}

// handleControl takes in what the edge tells.
func (h *Conn) handleControl(c *wire.FromEdge) {
	if len(c.Interest) > 0 {
		h.updateInterest(c.Interest)
		h.server.peers.Sync()
	}
	h.resolveQueues(c)
	for name := range c.Deleted {
		if forward.TemporaryOwner(name) == h.name {
			h.server.fwd.Temporaries.EdgeDeleted(name)
		}
	}
	for key, event := range c.Ended {
		if s := h.detached[key]; s != nil {
			s.ParentEnded(event)
			if event == store.ConnectionClose {
				delete(h.detached, key)
			}
		}
	}
}

func (h *Conn) updateInterest(changes map[string]bool) {
	h.interestMu.Lock()
	defer h.interestMu.Unlock()
	for name, begin := range changes {
		switch {
		case begin == h.interest[name] || h.stopped:
		case !begin:
			delete(h.interest, name)
			h.server.fwd.Table.RemoveConsumer(name, h.out)
		case forward.CheckAddress(name) == nil && h.server.store.Distribution(name) == store.Multicast: // else its policies are old, and new ones on their way
			h.interest[name] = true
			h.server.fwd.Table.AddConsumer(name, h.out)
		}
	}
}

// stopCopies has no more copies go to the edge. It may be called again.
func (h *Conn) stopCopies() {
	h.interestMu.Lock()
	defer h.interestMu.Unlock()
	if h.stopped || h.out == nil {
		return
	}
	h.stopped = true
	h.streams.SetPrimary(nil)
	for name := range h.interest {
		h.server.fwd.Table.RemoveConsumer(name, h.out)
	}
	h.out.Close(nil)
}

// Closed forgets the edge.
func (h *Conn) Closed(c *endpoint.Conn, err error) {
	h.stopCopies()
	h.mu.Lock()
	h.control = nil
	h.packets.Close()
	h.mu.Unlock()
	h.unregister()
	if len(h.detached) > 0 {
		time.AfterFunc(reattachTimeout, func() {
			for _, s := range h.detached {
				s.ParentEnded(store.ConnectionClose) // one that was attached again meanwhile does not mind
			}
		})
	}
	h.Handler.Closed(c, err)
}

// Delivered takes in what the edge tells, and what its clients publish.
func (h *Conn) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	var err error
	switch r.Data() {
	case wire.LinkEdge:
		var msg wire.FromEdge
		if err = wire.DecodeControl(d.Message.Bytes(), &msg); err == nil && h.out != nil {
			h.handleControl(&msg)
		}
	case wire.LinkWaypoint:
		var to string
		var body []byte
		if body, _, to, err = wire.DecodePacket(d.Message.Bytes()); err == nil {
			h.server.peers.SendPacket(h.name, to, body)
		}
	default:
		h.Handler.Delivered(r, d)
		return
	}
	if err != nil {
		r.Conn().Close(amqp.Errorf(amqp.ErrCondInvalidField, "%v: %v", r.Data(), err))
		return
	}
	r.Grant(1, r.Conn().Batch())
}

// sendPacket hands a body to the edge.
func (h *Conn) sendPacket(way, content []byte) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.packets.Send(h.server.local, way, content)
}

// Credit sends what has waited for it.
func (h *Conn) Credit(s *endpoint.Sender) {
	switch x := s.Data().(type) {
	case *forward.SendQueue:
		x.Flush(s.Conn().Batch())
	case *forward.StreamQueue:
		x.Flush(s.Conn().Batch())
	case string:
		h.mu.Lock()
		h.flushLocked(s.Conn().Batch())
		h.mu.Unlock()
	default:
		h.Handler.Credit(s)
	}
}

// Outcome hands on what became of a copy.
func (h *Conn) Outcome(s *endpoint.Sender, o *endpoint.Outcome) {
	switch x := s.Data().(type) {
	case *forward.SendQueue:
		x.Outcome(o, s.Conn().Batch())
	case *forward.StreamQueue:
		x.Outcome(o, s.Conn().Batch())
	default:
		h.Handler.Outcome(s, o)
	}
}

// Detached gives the connection up where it is one of the links that an edge needs.
func (h *Conn) Detached(l endpoint.Link, d endpoint.Detached) {
	switch x := l.Data().(type) {
	case *forward.StreamQueue:
		h.streams.Remove(x, l.Conn().Batch())
		l.Session().End(nil)
	case *forward.SendQueue, string:
		h.stopCopies()
		if !d.Lost {
			l.Conn().Close(nil)
		}
	default:
		h.Handler.Detached(l, d)
	}
}

// flushLocked tells the edge the state of the moment, as far as there is credit.
func (h *Conn) flushLocked(b *endpoint.Batch) {
	h.packets.Flush(h.server.local, b)
	for h.control != nil && (h.policiesDirty || h.viewDirty || h.leave || h.duplicateAt != h.duplicateSent || h.partitioned != h.partitionedSent || len(h.statusUpdates) > 0 || len(h.linkedUpdates) > 0 || len(h.queueUpdates) > 0) {
		c := wire.ToEdge{Addresses: wire.Chunk(h.statusUpdates, 500), Linked: wire.Chunk(h.linkedUpdates, 500), Queues: wire.Chunk(h.queueUpdates, 500), Leave: h.leave, DuplicateAt: h.duplicateAt}
		if h.partitioned {
			c.PartitionedFor = max(h.server.store.PartitionedFor(), 1)
		}
		if h.policiesDirty {
			c.Policies = append([]byte{}, h.server.store.Policies()...)
		}
		if h.viewDirty {
			c.Network = h.server.peers.View()
		}
		if _, err := h.control.Send(&endpoint.Outgoing{Tail: wire.EncodeControl(&c), Settled: true}, b); err != nil {
			return
		}
		h.policiesDirty, h.viewDirty, h.leave, h.duplicateSent, h.partitionedSent = false, false, false, h.duplicateAt, h.partitioned
		wire.DeleteChunk(h.statusUpdates, c.Addresses)
		wire.DeleteChunk(h.linkedUpdates, c.Linked)
		wire.DeleteChunk(h.queueUpdates, c.Queues)
	}
}

// Dropped counts what is lost with a link to an edge.
func (h *Conn) Dropped(l *endpoint.Sender, copies int) { h.server.fwd.CountUnsent(l, copies) }
