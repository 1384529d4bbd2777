// Package ingest receives publishes and transactions, and decides which messages are stored.
//
// Each router numbers its publishes to a shard consecutively; that sequence is the router's publish stream. The command that
// stores the messages also records each stream's last number and unacknowledged refusals. A session starts with a Welcome that
// reports both, and the router resends the remaining publishes in order. A leader change therefore neither loses, duplicates nor
// reorders a publish (G3, G4). For example, if a router has sent publishes 1 to 10 and the old leader has committed 1 to 7, the
// new leader's Welcome reports 7, and the router resends 8 to 10.
//
// ingest.go has the streams. publish.go collects publishes into a batch, decide.go admits or refuses each publish, and applied.go
// acknowledges the results. upload.go handles large messages, part.go the admission of transactions, and transactions.go the
// two-phase commit.
//
// Ingest sees subscribers only through the interfaces in config.go. All methods must be called on the leader's loop, unless
// documented otherwise.
//
// # Terms
//
// The Terms of package leader define epoch, loop, tick, batch, seq, view, feed, rebind, totals, head, tail, session, locked and
// move.
//
//   - upload: the tail of a large message, which the router sends ahead of the publish.
//   - part: has two meanings. An upload's part is a piece of the tail (upload.go). A transaction's part consists of the
//     transaction's publishes and outcomes in one shard (part.go).
//   - item: one numbered element of a publish stream (rpc.PublishItem), usually a publish or a transaction's part.
//   - publisher: a user, or a single client that has no login (rpc.Publisher). The publishers of a stream take turns.
//   - unfiltered feed: the feed of an address without a selector or pattern. The address's other feeds are filtered.
//   - admission, refusal: admission decides whether a publish is stored. A refusal (pb.Refusal) tells the router why not.
//   - unmatched: no subscription takes the message, so the router's non-durable receivers determine the outcome.
//   - work, wide: work is the estimated processor time of an item; see package work. A transaction's part is wide if its work
//     reaches work.LongCommand.
//   - deferred: refused for now, together with the publisher's later items. The router resends these items in order.
//   - projection: the position that an admitted message is predicted to get in each feed (Ingest.project).
//   - quota: a subscription's backlog as counted during admission, which includes the batch's earlier publishes.
//   - targeted: meant for only some subscriptions of a feed, as a requeued dead letter is (limiter.TargetedMessage).
//   - key, page: a deduplication key is a producer and a message ID. Keys are stored, and later deleted, in groups called pages.
//     A last-value key is unrelated; see package lastvalue.
//   - disk limit, disk share: while disk space is low, the bound on a large backlog, and on the user who stores the most; see
//     package disk.
//   - source, origin: a source is a subscription in another cluster that forwards messages to this cluster. Each forwarded
//     message has an origin (model.Origin), which names the source.
//   - notice: an item that only reports the state of a source, and has no message.
//   - echo: a forwarded message in the backlog that would forward the message back to its own cluster (echo.go).
//   - settlement: the replicated form of an outcome in a transaction.
//   - prepared, reservation: a prepared part is stored, but takes effect only if the transaction commits. Until then, the part's
//     reservations count its messages toward the limits of the feeds.
//   - decider, participant: if a transaction has several parts, each participant is a shard that prepares its part. The decider
//     is the shard whose commit then commits the whole transaction. The decider's record of that commit is the decision.
//   - fence: to record at the decider that a transaction can never commit. This is not the glossary's fencing of a node.
//
// # The life of a publish
//
//  1. Queued: the item waits in its session's Stream.
//  2. Taken: the item joins the batch, and is matched to the feeds that would store the message.
//  3. Offered: the message counts toward the possible growth of these feeds, which shows the subscriptions that may reach a
//     limit.
//  4. Decided: Ingest.decide admits or refuses the publish, or finds that the publish is a duplicate or unmatched.
//  5. Applied: the router gets the acknowledgment, and dispatch gets the message.
package ingest
