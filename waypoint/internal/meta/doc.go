// Package meta holds the state that the whole cluster must agree on: durable subscriptions and queues, the addresses whose
// publishes must be stored, the policy, the users, the routers, and the shard of each address. Meta is Raft group 0. Messages,
// cursors and the delivery to links belong to the shards.
//
// Machine is the replicated state machine. Its commands and records are defined in meta.proto in package pb; see command.go,
// apply*.go and record.go.
//
// Leader runs a controller while the replica leads the group. The controller grants leases to routers (lease.go), takes
// subscriptions through creation and removal (lifecycle.go), enforces users' quotas (admission.go), and handles the requests of
// routers (links.go, queues.go, loss.go) and operators (admin_service.go, policy.go).
//
// The package uses these terms:
//   - An address has an interest while some subscription needs the messages that are published there.
//   - The epoch is the index of the last log entry that changed an interest, the policy or the users. A router acknowledges an
//     epoch with each lease renewal.
//   - A router is lost once the expiry of its lease is committed, until the router registers again.
//   - A generation numbers the attaches to one subscription, and serves as a fencing token.
//   - A volatile subscription is non-durable, and ends with its last link.
//
// DESIGN.md gives the reasoning.
package meta
