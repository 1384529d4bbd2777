package clients

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
	"github.com/posthouse/posthouse/router/internal/naming"
)

// AddressUse says that a client's link publishes or subscribes to an address.
type AddressUse struct {
	// Address may be a pattern or a list for a subscriber. All temporary addresses of a router share one name
	// (naming.ListingName).
	Address string

	conn *connectionEntry
	link *endpoint.LinkInfo
}

// Publisher reports whether the client is the sender.
func (u AddressUse) Publisher() bool { return u.link.Role == amqp.RoleReceiver }

// Link returns a snapshot of the link.
func (u AddressUse) Link() LinkInfo { return describe(u.conn, u.link) }

// AddressUses iterates over the addresses of this node's client links. An anonymous link appears once for each address to which
// it has recently published. The links of edge routers are omitted, because each edge reports its own clients.
func (srv *Server) AddressUses(yield func(AddressUse) bool) {
	for _, x := range srv.connections.from(0) {
		if x.client.edge != nil {
			continue
		}
		for from, more := (endpoint.LinkPosition{}), true; more; {
			var links []endpoint.LinkInfo
			links, from, more = x.conn.Links(from)
			for i := range links {
				for _, address := range x.client.listedAddresses(&links[i]) {
					if !yield(AddressUse{Address: address, conn: x, link: &links[i]}) {
						return
					}
				}
			}
		}
	}
}

// listedAddresses returns the distinct addresses that a link uses, as they appear in listings.
func (h *clientConn) listedAddresses(l *endpoint.LinkInfo) []string {
	address := h.addressOf(l)
	if address == quorumAddress {
		return nil
	}
	if address != "" {
		return []string{naming.ListingName(address)}
	}
	p, ok := l.Data.(*publisher.Publisher)
	if !ok {
		return nil // a transaction's coordinator, or a link that is still attaching
	}
	addresses := p.RelayedAddresses()
	for i, address := range addresses {
		addresses[i] = naming.ListingName(address)
	}
	slices.Sort(addresses)
	return slices.Compact(addresses)
}
