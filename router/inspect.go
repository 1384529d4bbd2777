package router

import (
	"strings"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/bridge"
	"github.com/posthouse/posthouse/router/internal/clients"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
	"github.com/posthouse/posthouse/router/internal/naming"
)

// Types that the inspection methods use. The router's components define them.
type (
	// Filter selects connections or links.
	Filter = clients.Filter
	// ConnectionInfo is a snapshot of a client connection.
	ConnectionInfo = clients.ConnectionInfo
	// LinkInfo is a snapshot of a client's link.
	LinkInfo = clients.LinkInfo
	// LinkPosition is the position of a link in the listing of Router.Links.
	LinkPosition = clients.LinkPosition
	// Stall describes why a link cannot transfer messages, and since when.
	Stall = clients.Stall
	// AddressUse says that a client's link publishes or subscribes to an address.
	AddressUse = clients.AddressUse
	// Traffic summarizes the traffic through a node.
	Traffic = clients.Traffic
	// Flow counts the traffic in one direction.
	Flow = clients.Flow
	// BridgeStatus is a snapshot of a bridge, which runs one direction of a broker rule or forwarding rule.
	BridgeStatus = bridge.Status
)

// Connections returns one page of at most limit client connections that match filter, starting at the given connection number. It
// also returns the number at which the next page starts, or 0 after the last page.
func (r *Router) Connections(filter Filter, from uint64, limit int) (infos []ConnectionInfo, next uint64) {
	return r.clients.Connections(filter, from, limit)
}

// Connection returns the client connection with that number, and whether it exists.
func (r *Router) Connection(number uint64) (ConnectionInfo, bool) {
	return r.clients.Connection(number)
}

// CloseConnection closes a client connection with amqp:connection:forced, without waiting for the client. It returns the
// connection's last state, and whether the connection existed.
func (r *Router) CloseConnection(number uint64, reason string) (ConnectionInfo, bool) {
	return r.clients.CloseConnection(number, reason)
}

// TraceConnection starts to trace the frames of a client connection, including the first payloadBytes of each payload. The caller
// must close the trace. For the errors, see [clients.Server.TraceConnection].
func (r *Router) TraceConnection(number uint64, payloadBytes int) (*endpoint.Trace, error) {
	return r.clients.TraceConnection(number, payloadBytes)
}

// Links returns one page of at most limit client links that match filter, starting at the given position. It also returns where
// the next page starts, and whether there is one. If conn is not 0, only that connection's links are listed.
func (r *Router) Links(filter Filter, conn uint64, from LinkPosition, limit int) (infos []LinkInfo, next LinkPosition, more bool) {
	return r.clients.Links(filter, conn, from, limit)
}

// AddressUses iterates over the addresses of this node's client links; see [clients.Server.AddressUses].
func (r *Router) AddressUses(yield func(AddressUse) bool) { r.clients.AddressUses(yield) }

// Traffic returns the node's traffic totals, and the traffic of at most maxAddresses addresses.
func (r *Router) Traffic(maxAddresses int) Traffic { return r.clients.Traffic(maxAddresses) }

// Usage returns how much of each resource each user holds at this node, for the users that have connected to the node.
func (r *Router) Usage() []account.Usage { return r.clients.Usage() }

// Bridges returns the status of the bridges that this router runs.
func (r *Router) Bridges() []BridgeStatus { return r.bridges.Status() }

// ListedAddress returns the name under which an address appears in listings. All temporary addresses of a node share one name.
func ListedAddress(address string) string { return naming.ListingName(address) }

// DiscardEntry counts the discarded messages that one user sent to one address. A message is discarded if it has no receiver or
// is refused.
type DiscardEntry = publisher.DiscardEntry

// Unrouted returns the counts of recent messages from this node's clients that had no receiver, in no particular order.
func (r *Router) Unrouted() []DiscardEntry { return r.fwd.Publishers.Unrouted.Entries() }

// Refused returns the counts of recent messages from this node's clients that were refused, in no particular order.
func (r *Router) Refused() []DiscardEntry { return r.fwd.Publishers.Refused.Entries() }

// IsShortOfMemory reports whether messages use so much memory that the router throttles publishers.
func (r *Router) IsShortOfMemory() bool { return r.fwd.Memory.Level() >= store.PressureLow }

// ReachesPatterns reports whether wildcard subscribers can receive the messages of an address. Pass the name that ListedAddress
// returns. The result is false for temporary, balanced and closest addresses.
func (r *Router) ReachesPatterns(address string) bool {
	return !strings.HasPrefix(address, naming.TemporaryPrefix) && r.fwd.Publishers.HasType(address)
}
