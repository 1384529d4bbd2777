package clients

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Flow counts the traffic in one direction.
type Flow struct {
	Messages uint64
	Bytes    uint64 // all frames, not only payloads
}

// Traffic summarizes the traffic through a node. It is computed on request from the connections' own counters.
type Traffic struct {
	Connections, Links int              // current client connections and links; an edge counts as one client
	In, Out            Flow             // from and to clients, since the node started
	To                 map[string]Flow  // to each neighboring router, since its current connection opened
	Addresses          []AddressTraffic // busiest first
}

// AddressTraffic counts the messages on the current client links to an address. It excludes direct messages sent to an edge,
// because an edge receives those on one link for all addresses.
type AddressTraffic struct {
	Address                 string // empty for anonymous links; one name for all temporary addresses of a router
	Publishers, Subscribers int
	In, Out                 uint64 // messages
}

type trafficTotals struct{ in, out Flow }

func (t *trafficTotals) add(s *endpoint.Stats) {
	t.in.Messages += s.DeliveriesIn
	t.in.Bytes += s.BytesIn
	t.out.Messages += s.DeliveriesOut
	t.out.Bytes += s.BytesOut
}

// Traffic returns the node's traffic, with at most maxAddresses addresses.
func (srv *Server) Traffic(maxAddresses int) Traffic {
	open, sum := srv.connections.all()
	t := Traffic{Connections: len(open), To: map[string]Flow{}}
	addresses := map[string]*AddressTraffic{}
	for _, x := range open {
		s := x.conn.Stats()
		sum.add(&s)
		t.Links += s.Links
		if maxAddresses > 0 {
			x.countAddresses(addresses)
		}
	}
	t.In = sum.in
	t.Out = sum.out
	for _, a := range addresses {
		t.Addresses = append(t.Addresses, *a)
	}
	slices.SortFunc(t.Addresses, func(a, b AddressTraffic) int {
		return cmp.Or(cmp.Compare(b.In+b.Out, a.In+a.Out), cmp.Compare(a.Address, b.Address))
	})
	t.Addresses = t.Addresses[:min(len(t.Addresses), maxAddresses)]
	srv.peers.Traffic(func(node string, messages, bytes uint64) { t.To[node] = Flow{messages, bytes} })
	return t
}

// all returns the open connections, and the traffic totals of the closed ones. Both are read under one lock, so that each
// connection counts exactly once.
func (l *connectionList) all() ([]*connectionEntry, trafficTotals) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.open), l.closed
}

func (e *connectionEntry) countAddresses(all map[string]*AddressTraffic) {
	for from, more := (endpoint.LinkPosition{}), true; more; {
		var links []endpoint.LinkInfo
		links, from, more = e.conn.Links(from)
		for i := range links {
			name := e.client.addressOf(&links[i])
			switch name {
			case wire.LinkEdge, wire.LinkWaypoint, wire.LinkDirect, wire.LinkStream: // an edge's internal links
				continue
			case quorumAddress:
				continue
			}
			name = naming.ListingName(name)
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
