// Package clients serves the connections and links of AMQP clients. It also serves the links of edges and bridges.
//
// A [Server] holds the state that the connections of one router share. Each connection has a clientConn as its endpoint.Handler.
// The files follow the life of a connection:
//
//   - serve.go and local.go accept the connection, and conn.go handles its events.
//   - login*.go authenticate the client, and permissions.go authorizes links.
//   - limits.go charges connections and links to users, whose accounts are in accounts.go.
//   - attach*.go answer an attach, and decide which component serves the link.
//   - consumer.go, durable*.go and queues.go serve receivers. Senders are served by package publisher.
//   - drain*.go let the client finish its work before the router stops.
//   - inspect*.go list connections and links for the admin API.
//
// DESIGN.md describes the rules.
//
// # Terms
//
// Connections:
//
//   - reader goroutine: the goroutine that reads a connection's frames and calls the connection's endpoint.Handler.
//   - store: the router's interface to storage (store.Store). At an edge, the uplink acts as the store.
//   - ledger: the record of the connections, links and memory that each user holds at this node (account.Ledger). One user's
//     entry is an account, and to charge a resource is to add it to an account.
//   - admission: for a connection, the check of its limits (admit). For a publish, the store's decision to store the message, to
//     send it only directly, to make it wait or to reject it (store.Admission).
//   - pressure: a shortage of memory or disk space, because of which publishers are warned or throttled (store.Pressure).
//   - borrowed window: extra session window that a busy session gets while memory is free (endpoint.Config.WidenWindow).
//   - outage: a time in which the store cannot serve a request, for example for lack of a quorum. Requests wait for the outage
//     to end, unless the client has asked for errors (propOutage).
//   - $quorum: an address without messages. The router ends the links to $quorum when it has lost its quorum or drains the
//     connection, so that clients can look for another node (quorumWatch).
//   - retired key: a signing key that a token's issuer has withdrawn. The method retire is unrelated: it passes an outcome to a
//     transaction (see package txn).
//
// Addresses:
//
//   - canonical address: the router's own form of an address, into which the clients' different spellings are parsed.
//   - anycast address: a balanced or closest address.
//   - waypoint address: an address whose messages pass through an external broker on the way to its consumers (bridges.go). The
//     term has nothing to do with the waypoint that stores messages.
//
// Links and deliveries:
//
//   - consumer: as a type, a non-durable receiver. Such a receiver gets copies, which are instances of direct messages.
//   - durable link: a receiver that the store serves, from a subscription or a queue (durableLink).
//   - lookup: a link without a source, which finds an existing subscription by name. JMS unsubscribes by closing such a link.
//   - join: to move a receiver to a queue while the client's link stays attached, because the receiver's topic has become a
//     queue (joinQueue) or a bound queue has replaced its queue (joinBoundQueue).
//   - head, tail: the first bytes of an encoded message, which the router may rewrite, and the remaining bytes. The tail of a
//     large message is streamed from the store (store.DeliveryTail).
//   - mode second: AMQP's receiver settle mode in which the client waits for the router to settle. The router settles a stored
//     message once the client's outcome is committed.
//   - revoked delivery: a delivery that the store has taken back from an attached link, after the ack-timeout or an edge's
//     failover (durableLink.Overdue).
//   - abandoned delivery: a delivery that is unsettled when the client ends or loses its link. Only the oldest is reported as
//     store.Abandoned, because the client was presumably processing that message.
//   - stale delivery: a delivery that a frozen or partitioned router still holds, while the cluster may have redelivered the
//     message to another consumer (staleDetector).
//   - job: a stored message or a message from an anycast address, which a consumer should finish before it is disconnected.
//   - drain: of a link, AMQP's request to use up the credit (2.6.7). Of a connection or a node, the orderly end in which each
//     connection passes through the stages serving, finishing, sealed and closing (drain_work.go).
package clients
