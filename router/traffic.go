package router

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Flow is what has gone one way.
type Flow struct {
	Messages uint64
	Bytes    uint64 // of everything, not of messages alone
}

// Traffic is what has gone through this node. Nothing is counted for it that connections do not count anyway: the work is done when somebody asks.
type Traffic struct {
	Connections, Links int              // of clients, now; an edge below this node is one of them
	In, Out            Flow             // from clients and to them, since the node's start
	To                 map[string]Flow  // to neighbours, on the connections that there are now
	Addresses          []AddressTraffic // the busiest first
}

// AddressTraffic is what has gone on the links that clients have to an address now. Copies for an edge's clients are not in it: they share one link.
type AddressTraffic struct {
	Address                 string // empty: of links whose messages name their own; temporary ones count as one for each node that has made them
	Publishers, Subscribers int
	In, Out                 uint64 // messages
}

// passage is what connections of clients have brought and taken.
type passage struct{ in, out Flow }

func (p *passage) add(s *endpoint.Stats) {
	p.in.Messages += s.DeliveriesIn
	p.in.Bytes += s.BytesIn
	p.out.Messages += s.DeliveriesOut
	p.out.Bytes += s.BytesOut
}

// Traffic tells it, with so many addresses at most.
func (r *Router) Traffic(most int) Traffic {
	open, sum := r.connections.all()
	t := Traffic{Connections: len(open), To: map[string]Flow{}}
	addresses := map[string]*AddressTraffic{}
	for _, x := range open {
		s := x.conn.Stats()
		sum.add(&s)
		t.Links += s.Links
		x.countAddresses(addresses)
	}
	t.In, t.Out = sum.in, sum.out
	for _, a := range addresses {
		t.Addresses = append(t.Addresses, *a)
	}
	slices.SortFunc(t.Addresses, func(a, b AddressTraffic) int {
		return cmp.Or(cmp.Compare(b.In+b.Out, a.In+a.Out), cmp.Compare(a.Address, b.Address))
	})
	t.Addresses = t.Addresses[:min(len(t.Addresses), most)]
	for name, n := range r.nodes.all() {
		if f, near := n.flow(); near {
			t.To[name] = f
		}
	}
	return t
}

// all is the connections that there are, and what went through the others: together nothing is missing, and nothing counts twice.
func (h *connections) all() ([]*connection, passage) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Clone(h.open), h.over
}

func (x *connection) countAddresses(all map[string]*AddressTraffic) {
	for from, more := (endpoint.LinkPosition{}), true; more; {
		var links []endpoint.LinkInfo
		links, from, more = x.conn.Links(from)
		for i := range links {
			name := addressOf(&links[i])
			switch name {
			case linkEdge, linkWaypoint, linkDirect, linkStream: // an edge's, for whatever address
				continue
			}
			if node := temporaryNode(name); node != "" {
				name = temporaryPrefix + node
			}
			a := all[name]
			if a == nil {
				a = &AddressTraffic{Address: name}
				all[name] = a
			}
			if links[i].Role == amqp.RoleReceiver {
				a.Publishers++
				a.In += links[i].Deliveries
			} else {
				a.Subscribers++
				a.Out += links[i].Deliveries
			}
		}
	}
}

// flow is what has gone to another node, if it is a neighbour. The bytes are all that its connections with this one took, for whatever node; the messages are
// direct ones, for it or for it to hand on: what it carries unread for others counts where it ends.
func (n *node) flow() (f Flow, near bool) {
	n.mu.Lock()
	control, direct, source, others, out := n.control, n.direct, n.source, n.cost == 0, n.out
	n.mu.Unlock()
	f.Bytes = n.nodes.carriers.Written(n.peer.Name)
	if control != nil && n.peer.Address != "" && !others { // else that is on its way to a neighbour, and counts there
		f.Bytes += control.Conn().Stats().BytesOut
	}
	if source != nil && source.caller == nil {
		f.Bytes += source.conn.Stats().BytesOut
	}
	if direct != nil && out != nil {
		f.Messages = out.streams.deliveries()
		for _, o := range direct.links() {
			f.Messages += o.sender.Deliveries()
		}
	}
	return f, f.Bytes > 0
}

func (l *streamLinks) deliveries() (n uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, o := range l.all {
		n += o.sender.Deliveries()
	}
	return n
}
