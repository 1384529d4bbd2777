package router

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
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

// trafficTotals is what connections of clients have brought and taken.
type trafficTotals struct{ in, out Flow }

func (p *trafficTotals) add(s *endpoint.Stats) {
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
	r.peers.Traffic(func(node string, messages, bytes uint64) { t.To[node] = Flow{messages, bytes} })
	return t
}

// all is the connections that there are, and what went through the others: together nothing is missing, and nothing counts twice.
func (h *connectionList) all() ([]*connectionEntry, trafficTotals) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Clone(h.open), h.closed
}

func (x *connectionEntry) countAddresses(all map[string]*AddressTraffic) {
	for from, more := (endpoint.LinkPosition{}), true; more; {
		var links []endpoint.LinkInfo
		links, from, more = x.conn.Links(from)
		for i := range links {
			name := addressOf(&links[i])
			switch name {
			case wire.LinkEdge, wire.LinkWaypoint, wire.LinkDirect, wire.LinkStream: // an edge's, for whatever address
				continue
			}
			if node := forward.TemporaryOwner(name); node != "" {
				name = forward.TemporaryPrefix + node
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
