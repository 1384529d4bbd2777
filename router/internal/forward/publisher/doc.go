// Package publisher serves the links on which clients and edge routers publish.
//
// A [Publisher] checks each message, and passes the message to the store, which keeps it for queues and durable subscriptions,
// and to the address table, which finds the non-durable receivers. The result comes back through message.Settle, which answers
// the sender and returns a credit to the link.
//
// # Terms
//
// Package delivery defines copy, part, reference, distributor, taken, paced, bundle and stream.
//
//   - publisher: the router's end of one link on which messages arrive ([Publisher]).
//   - sender: the other end of that link ([Sender]): a client, an edge, a bridge from an external broker, or a forwarding rule.
//   - anonymous link: a link without a target address. Each message names an address, and is "relayed" there (relay.go).
//   - anycast address: a balanced or closest address (package anycast).
//   - route: the state that carries one publisher's messages to one address, in order. A route is not a path between routers.
//   - store: the router's interface to replicated storage (store.Store). At an edge, the store is the uplink, which is the
//     connection to an interior router.
//   - admission: the store's decision about a message, before any copy is made (store.Admission): deliver the message without
//     storing it (Direct), store it (Durable), Wait or Reject.
//   - blocked: a message is blocked while it waits in its route for admission (route.blocked). The message keeps its credit.
//   - turn: one chance for a route to send blocked messages, up to turnBytes. Users get turns round-robin (admissionQueue).
//   - window: the number of messages that a link may have without an outcome (Config.LinkCredit). Two other windows limit each
//     user's bytes instead: one for an edge's uplink (uplinkWindow), and one for transaction commits (Posting.reserve).
//   - pressure: a shortage of memory or disk space, at the level warn, low or full (store.Pressure). At low and full, the
//     window shrinks.
//   - stuck: on an anonymous link, an address is stuck if its messages get no outcome for stuckTimeout. Messages to that address
//     may then occupy only a quarter of the link's window (windowShare).
//   - outage: a period in which the store cannot take messages, for example for lack of a quorum. A message that waits for an
//     outage to end is "held" (outage.go).
//   - backlog: unlike in the glossary, usually messages in this router's memory. They wait for an anycast consumer (backlog.go)
//     or for a busy store (route.reportBacklogLocked).
//   - live subscriber: a connected non-durable subscriber, also called a direct subscriber.
//   - unrouted: a message is unrouted if nothing stores it and it has no receiver ([Manager.Unrouted]).
//   - large message: a stream, or a message above delivery.MaxInline. The store gets a large message in two pieces: the "head"
//     has every section that the store must parse, and the "tail" is the rest (large.go).
//   - posting: the messages of one transaction, which stay in memory until the transaction ends ([Posting]).
//   - presumptive outcome: the outcome that a transaction's message gets on arrival, and that applies only if the commit
//     succeeds.
//   - notice: a forwarding rule's report about its subscription, such as drops. A notice goes only to the store (rule.go).
//   - charge: to count memory against a user's endpoint.Budget.
//   - lingering: a publisher lingers if its link is gone while deliveries still refer to the publisher. The publisher's memory
//     stays charged.
//
// # Life of a message
//
//  1. [Publisher.Delivered] validates the message on the connection's reader goroutine, and finds the route.
//  2. The route asks for admission. On Wait the message is blocked, and [Manager.Run] retries the message.
//  3. route.send rejects the message, or passes it to the address table and, if the admission is Durable, to the store.
//  4. message.Settle sends the outcome. The credit normally returns with the outcome. A paced message keeps its credit longer,
//     while it waits for a subscriber, which slows the sender down.
package publisher
