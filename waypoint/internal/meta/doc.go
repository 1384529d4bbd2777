// Package meta holds the state that the whole cluster must agree on: durable subscriptions and queues, the addresses
// whose publishes must be stored, the policy, the routers, and the shard of each address. It is Raft group 0. It knows
// nothing of messages, cursors or links.
//
// Machine is the replicated state machine. Its commands and records are defined in meta.proto in package pb; see
// command.go, apply*.go and record.go.
//
// Leader runs a controller while the replica leads the group. The controller grants leases to routers (lease.go), takes
// subscriptions through creation and removal (lifecycle.go), charges users (admission.go), and handles the requests of
// routers (links.go, queues.go, loss.go) and operators (admin_service.go, policy.go).
//
// An address has an interest while some subscription needs its publishes. The epoch is the index of the last log entry
// that added or removed an interest or changed the policy; routers acknowledge it when they renew their leases.
// DESIGN.md gives the reasoning.
package meta
