// Package shard implements the replicated state machine of a shard: the stored messages, the cursors of durable subscriptions,
// and the routers' publish streams.
//
// The state changes only through commands. The shard's leader builds a [Command], Raft replicates the encoded command, and every
// replica passes it to [Machine.Apply]. Everything except messages and annotations is also held in memory.
//
// Apply is deterministic. It depends only on memory and the Raft entry, and reads neither a clock nor storage. All policy, such
// as which publish to refuse and which message a limit drops, belongs to the leader. Apply ignores stale operations, and reports
// an inconsistent operation as a [Fault]. A command from a newer version terminates the process, because skipping the command
// would make the replica diverge.
//
// DESIGN.md describes the data model, the invariants and the formats.
//
// # Terms
//
// Stored messages:
//
//   - seq: a sequence number from the shard's single counter. Every stored message has its own seq.
//   - elapsed time: the Raft group's monotonic time in milliseconds, which every entry carries. The timeline
//     (clustertime.Timeline) records the group's clock jumps, and relates elapsed time to the wall clock.
//   - view ([View]): an address, a pattern or a list of these, with an optional selector. A view is unfiltered if it selects
//     every message of a single address.
//   - feed ([Feed]): the ordered log of the messages that the shard stores for one view, with the head as its newest end.
//     Subscriptions with the same view share a feed, so a queue has a feed too, and one address can have several feeds.
//   - totals ([Totals]): a count of messages and their bytes. A [Position] is a seq with the feed's running totals at that seq,
//     and a [Range] lies between two positions, so the size of a range is a subtraction.
//   - trim ([Trim]): to delete messages that no subscription needs from a feed. A deletion at the front advances the feed's
//     trimmed position, and a deletion elsewhere leaves a hole.
//
// Subscriptions:
//
//   - cursor ([Cursor]): the shard's whole state for one subscription or queue, including its position in a feed. "Sub" is the
//     subscription's ID.
//   - settled: acknowledged or dropped by a cursor, which is not AMQP's sense of the word. Every message up to the cursor's
//     floor is settled, and the settled messages above the floor are kept as ranges (spans).
//   - high-water mark, or mark (Cursor.HighWaterMark): the seq up to which messages may have been delivered, so that a new leader
//     knows which messages to flag as redelivered. Each priority can have a further mark ([PriorityMarks]).
//   - generation: the number that meta gives to each attach to a subscription, which serves as a fencing token (Cursor.Gen). In
//     the context of seeks, a cursor's generation is instead the number of its seeks (Cursor.Seeks).
//   - holder ([Holder]): a link that may have deliveries in flight. For a shared subscription, one holder stands for all links
//     of a router.
//   - suspended ([SuspendCursor]): a suspended cursor keeps its backlog, but drops every new message until the cursor resumes. A
//     pause, in contrast, only stops deliveries.
//   - gap: the drops that the subscriber has not acknowledged yet, rather than the report about them. A cursor numbers its
//     drops, and these numbers are called versions.
//   - drop extent, or extent ([DropExtent]): a range of consecutive messages that one cursor has dropped for the same cause, and
//     that have the same [DropState]. To shrink a [DropLog], extents are folded into one sum per cause ([FoldedDrops]).
//   - copy ([Copy]): a recoverable message that [Redeliver] has appended to the feed again, for one subscription only.
//   - history: a cursor without a subscriber, whose backlog is the messages retained for replay (history.go). The "lost history"
//     is unrelated: it means the commands that a recovery or restore has lost.
//   - rebind: a change of a cursor's view. If other cursors share the feed, the cursor moves to a fork, which is a private
//     duplicate of the feed's records (rebind.go).
//
// Publishing:
//
//   - publish stream, or stream ([PublishStream]): the numbered publishes from one router incarnation to the shard. Apply accepts
//     only the next number, so a publish that is proposed twice takes effect once.
//   - decision ([Decision]): the leader's choice for one publish, such as to store or to refuse the message. A transaction's
//     decision is instead the record that the transaction has committed.
//   - tail: the bytes of a large message that follow its payload, which is only the start of such a message. Until the publish
//     arrives, the tail is an upload ([Upload]).
//   - part: either a chunk of an upload or a tail ([Part]), or the share of a transaction that belongs to one shard
//     (transactions.go). A prepared part ([PreparedPart]) is of the second kind, and waits for another shard's decision.
//   - source ([SourceTable]): a subscription in another cluster whose messages a forwarding rule sends here. A notice is a
//     publish without a message, which reports the source's drops. A [HistorySource] is unrelated.
//   - page: a batch of small items that are stored or deleted together: ranges (spanPage), message IDs for deduplication
//     (dedupPage), or a source's checksums (checksumPage).
package shard
