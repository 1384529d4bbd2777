// Package store defines the contract between a router and the storage behind queues and durable subscriptions. The router handles
// links and messages, but stores nothing. A Store stores messages, but knows nothing about links.
//
// For each incoming message the router calls Store.Admit, and then Store.Publish if the admission is Durable. For each link on a
// queue or durable subscription the router calls Store.Subscribe, and then exchanges deliveries and outcomes through a Consumer
// and a Subscription.
//
// There are three implementations of Store. Package storeclient uses a replicated cluster, an edge router uses links to its
// interior router, and NoStore serves a router that has neither.
//
// # Terms
//
// Two types differ from the glossary's words. A [Subscription] is the store's side of one subscriber link, and not the backlog
// itself. A [Consumer] is the router's side of the same link, and not the client.
//
//   - live subscriber: a non-durable subscriber, which gets its messages from a router and not from the store.
//   - admission: the store's decision about a publish before anything is stored ([Admission]). The message goes only to live
//     subscribers (Direct), is stored (Durable), waits or is rejected.
//   - committed: stored on a quorum of disks. A [Receipt] receives this or another [Result] of a publish.
//   - head, tail: the two parts of a large message. The head is in memory, and the [Tail] is read as its bytes arrive.
//   - paced, taken: a paced message is not stored, and holds one unit of its publisher's credit until a subscriber has taken the
//     message or none is left to wait for. See router/internal/forward/delivery/pacing.go.
//   - pressure: a shortage of disk or memory in the store, because of which publishers are warned, get less credit or can store
//     nothing ([Pressure]). It differs from the pressure on a router's endpoint.Budget.
//   - outage: a lack of quorum, uplink, memory or disk, so that a refusal is not the request's fault ([IsOutage]).
//   - partition loss: the number of publishes that bypassed a subscription at partitioned routers.
//   - version, span: a subscription numbers its drops 1, 2, 3 and so on. These numbers are versions, and a [GapSpan] is a range
//     of versions.
//   - lookup: an attach with a null source, which finds an existing subscription but creates and delivers nothing.
//   - displace, steal: a new link takes over a subscription that is not shared, and the store ends the earlier link.
//   - claim: a number that identifies the connection to which an exclusive queue belongs (QueueRequest.Claim). It is unrelated to
//     account.Claim.
//   - abandoned: the outcome of the delivery that a client was presumably processing when its link ended ([Abandoned]).
//   - overdue: the store wants a delivery back, because of the ack-timeout or an edge's failover (Consumer.Overdue).
//   - unconfirmed: an outcome may have had no effect, so the message may be redelivered (Consumer.Unconfirmed).
//
// # Life cycle of a subscriber link
//
//  1. The router calls Store.Subscribe, and the store answers with Consumer.Attached or Consumer.Refused.
//  2. The router calls Subscription.Credit, and the store passes messages to Consumer.Deliver.
//  3. The router reports each outcome with Subscription.Outcome. Consumer.Settled follows once the outcome is committed.
//  4. The router ends the link with Subscription.Detach, or the store ends the link with Consumer.Ended.
package store
