// Package edgeserver serves the edge routers that attach to an interior router.
//
// Each edge has one [Conn], which handles the edge's control, packet and direct links. The links that the edge attaches on behalf
// of clients are passed to the router's ordinary client handler. Package edge is the other end of the connection, and package
// wire defines the protocol.
//
// # Terms
//
//   - packet: a message between the waypoints of two nodes, which routers carry without interpreting it.
//   - interest: the addresses that an edge's clients receive from. The edge gets a copy of their direct messages.
//   - allowance: the bytes of interest that one user may hold at a router, or 0 for no limit (table.Table.InterestAllowance).
//   - standard links: the control links (wire.FromEdge and wire.ToEdge), the packet links, and the direct link for copies.
//   - registered edge: an edge that has attached all its standard links. Only then may the edge do anything else.
//   - status: how the store admits publishes to an address: as direct, as durable, or not at all (store.Admission). The edge is
//     told the status of each address that it publishes to.
//   - lookup: an edge's question whether an address is a queue, which may also ask to create the queue (wire.FromEdge.Resolve).
//   - trusted edge: an edge that needs no grant (auth.Guard.Trusts).
//   - payer: the user who is charged for an edge's request. That is the user whom the edge names if the edge's grant allows
//     that user, and otherwise the anonymous user (auth.Grant.Payer).
package edgeserver
