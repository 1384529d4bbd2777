// Package storeclient is the store client, which implements store.Store for a node's router. The client sends durable publishes
// to the shard leaders, attaches subscriber links to subscriptions, and holds the lease that tells the router which addresses are
// durable. To the client, a message is an address and opaque bytes.
//
// The main types are:
//
//   - lease, the session with meta, which maintains the addressTable (lease.go, table.go, persist.go);
//   - shard, the session with one shard's leader, which owns a publishStream and the uploads of large messages (shard.go,
//     stream.go, upload.go);
//   - subscription, the router's end of one subscriber link (subscription.go), whose state is split into parts such as
//     consumerCredit, leaderSession and linkDeliveries;
//   - transaction, one commit of a local transaction (transaction.go).
//
// # Invariants
//
//   - A publish is numbered when first sent, and keeps that number. After a leader change, the new leader reports the numbers
//     that are committed, and the client resends the unanswered publishes in order. A leader change therefore never duplicates,
//     reorders or loses a message.
//   - A publish stream is bounded in messages and bytes. When the stream is full, Admit makes publishers wait.
//   - The address table is replaced and persisted before the table's epoch is acknowledged, so every publish that starts after
//     the acknowledgment uses the new table.
//   - A lease runs from the moment that the renewal was sent, on a clock that includes system sleep, and is checked for every
//     publish. A process that was suspended therefore never acts on an expired lease.
//   - A queue that the policy declares is created before the first publish to the queue is routed. Without a lease, the queue is
//     assumed to exist.
//   - An outcome is retained, even after the link ends, until a leader reports that the outcome is committed.
//   - Consumers, receipts and callbacks are never called under a lock. One goroutine per shard makes the calls, so each consumer
//     sees the calls in order.
package storeclient
