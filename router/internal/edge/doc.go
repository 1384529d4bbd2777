// Package edge implements the uplink of an edge router. An edge serves clients but stores no messages, and reaches the rest of
// the network through the uplink, its single connection to an interior router.
//
// [Uplink] implements [store.Store], so the rest of the edge treats the network as its store. The Uplink passes publishes
// (publish.go) and subscriptions (subscription.go) to the interior router on separate links. When the connection is lost, the
// Uplink fails over to another interior router (failover.go), resends unacknowledged publishes and reattaches subscriptions, so
// that clients keep their links. admission.go decides what happens to publishes in the meantime.
//
// Package edgeserver is the other end, and package wire defines the protocol.
//
// # Terms
//
// The connection:
//
//   - local client: a client of this edge. A local copy is a message that the edge delivers from one local client to another,
//     without the interior router.
//   - interest: the addresses that local clients receive from. The interior router sends the edge the direct messages for these
//     addresses, which are the messages that are routed without being stored.
//   - control, packet and direct links: the links that every uplink has. Control links carry state (wire.FromEdge and
//     wire.ToEdge). Packet links carry packets, the opaque requests and responses of the waypoint (the store). Direct links
//     carry direct messages for the edge.
//   - active connection: the connection in use (Uplink.conn). A candidate is an interior router that the edge tries to dial.
//   - switch: a planned move to a better interior router, while the old connection still works (failover.go).
//   - disconnected: without a connection for disconnectTimeout (3 s). The edge then serves its clients locally where it can. In
//     contrast, "partitioned" usually describes an interior router that has no quorum.
//
// Publishing:
//
//   - durable address: an address whose publishes must be stored. The glossary calls it a stored address.
//   - anycast address: an address whose distribution is balanced or closest, so that each message goes to one receiver.
//   - admission: the decision to pass a publish on, to deliver it only locally, to make it wait or to reject it ([Uplink.Admit]).
//   - status: how the interior router would admit a publish to an address (addressState). The edge needs the status before it
//     gives out local copies, because a copy cannot be recalled.
//   - publisher: as uplinkPublisher, the queue and the link for one user's messages to one address. The primary publisher of an
//     address serves the first user and maintains the status. Each further user gets a secondary publisher.
//   - pinned publisher: a publisher whose link to the interior router stays attached even when there is nothing to send. A
//     publisher is pinned while its address is another router's temporary address, and local clients have links to it.
//   - result: the answer that the edge reports for a publish. It comes from the interior router's outcome, or from a timeout.
//   - large message: a message that is sent while it is still arriving (largePublish). The head is the part that is in memory,
//     and the tail is the rest, which can be read only once.
//
// Receiving:
//
//   - subscription: as a type, the proxy for one local receiver on a durable subscription, a queue or an anycast address.
//   - lookup: in queues.go, a request that asks the interior router whether an address is a queue. Elsewhere, a link that finds
//     an existing subscription by name (store.SubscribeRequest.Lookup).
//   - joining receiver: a receiver that attached as if to a topic, and is about to be moved to the queue at its address.
//   - holder: the newest local link on a durable subscription. In a takeover, a new link replaces the holder, and attaches only
//     after its predecessors have ended (subscription_detach.go).
//   - revoke: to take back an unsettled delivery from a client whose link stays attached, for example after a failover.
//
// # Life of a connection
//
//  1. The edge dials the candidates, and attaches the control, packet and direct links.
//  2. The connection is ready when the policies have arrived.
//  3. The edge activates the connection: it sends the interest, and attaches the publishers and subscriptions.
//  4. The connection is lost, or is closed in a switch. The edge revokes the unsettled deliveries, and keeps the publishes that
//     have no result for the next connection.
package edge
