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
// The package uses these terms:
//
//   - A seq is a sequence number from the shard's single counter. Every stored message has its own seq.
//   - A feed ([Feed]) is the ordered log of the messages that the shard stores for one [View], which is an address or a pattern
//     with an optional selector. Subscriptions with the same view share a feed. A feed is not a topic: a queue has a feed too,
//     and one address has several feeds if its subscriptions use different selectors.
//   - A cursor ([Cursor]) is a subscription's position in a feed. A message is settled for a cursor once the message is
//     acknowledged or dropped. Every message up to the cursor's floor is settled.
//   - A drop extent, or extent ([DropExtent]), is a range of consecutive messages of a feed that one cursor has dropped for the
//     same cause, and that have the same [DropState]. Extents are the entries of the cursor's [DropLog].
//   - Elapsed time is the Raft group's monotonic time in milliseconds, which every entry carries; see package clustertime.
//
// DESIGN.md describes the data model, the invariants and the formats.
package shard
