// Package storeclient is the store client: it implements store.Store for a node's router. It sends durable publishes
// to the shard leaders, attaches subscriber links to their subscriptions, and holds the lease that tells the router
// which addresses are durable. To the client, a message is an address and opaque bytes.
//
// The main types are:
//
//   - lease, the session with meta, which maintains the addressTable (lease.go, table.go, persist.go);
//   - shard, the session with one shard's leader, which owns a publishStream and the uploads of large messages
//     (shard.go, stream.go, upload.go);
//   - subscription, the router's end of one subscriber link (subscription.go), whose state is in parts such as
//     consumerCredit, leaderSession and linkDeliveries;
//   - transaction, one commit of a local transaction (transaction.go).
//
// # Invariants
//
//   - A publish gets its sequence number when it is first sent, and keeps it. Unanswered publishes are resent in order
//     to the next leader, which first reports what it has committed. So a leader change never duplicates, reorders or
//     loses a message.
//   - A publish stream is bounded in messages and bytes. When it is full, Admit makes publishers wait.
//   - The address table is replaced and persisted before its epoch is acknowledged, so every publish that starts after
//     the acknowledgment uses it.
//   - A lease runs from the moment its renewal was sent, on a clock that includes system sleep, and is checked for
//     every publish. A process that was suspended never acts on an expired lease.
//   - A queue declared by policy is created before the first publish to it goes anywhere. Without a lease it is assumed
//     to exist.
//   - An outcome is retained, even after its link ends, until a leader reports it committed.
//   - Consumers, receipts and callbacks are never called under a lock. One goroutine per shard makes the calls, so each
//     consumer sees them in order.
package storeclient
