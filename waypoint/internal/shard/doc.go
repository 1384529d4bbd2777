// Package shard implements the replicated state machine of a shard: topics and their messages, the cursors of durable
// subscriptions, and the routers' publish streams.
//
// The state changes only through commands. The shard's leader builds a [Command], Raft replicates its encoding, and
// every replica passes it to [Machine.Apply]. Everything except messages and annotations is also held in memory.
//
// Apply is deterministic. It depends only on memory and the entry: it reads no clock and no storage. All policy, such
// as which publish to refuse and which message a limit drops, belongs to the leader. Apply ignores stale operations,
// and reports inconsistent ones as a [Fault]. A command from a newer version terminates the process, because skipping
// it would make the replica diverge.
//
// DESIGN.md describes the data model, the invariants and the formats.
package shard
