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
// DESIGN.md gives the reasoning.
//
// # Terms
//
// The cluster and its routers:
//
//   - elapsed time: the Raft group's monotonic time in milliseconds, which every log entry carries; see package clustertime.
//   - slot ([Slots]): one of the 256 values that a namespace hashes to. Meta assigns each slot to a shard.
//   - stopped shard: a shard that is placed on only some members, and has had no leader for several seconds while another group
//     had a leader (rpc.ShardWatch). Requests that need a stopped shard fail instead of waiting.
//   - interest: an address or pattern has an interest while some subscription needs the messages that are published there.
//     These are the glossary's stored addresses.
//   - epoch: the index of the last log entry that changed an interest, the policy or the users. A router acknowledges an epoch
//     with each lease renewal.
//   - lost: a router is lost once the expiry of its lease is committed, until the router registers again.
//   - partition loss, or loss (Subscription.Losses): an upper bound on the publishes that routers without a lease accepted and
//     did not store for a subscription. A loss is unknown until the router has made its final report.
//
// Subscriptions and queues:
//
//   - subscription ([Subscription]): unlike in the glossary, anything that has a cursor in a shard. That includes a queue, and a
//     history, which is a hidden subscription that retains messages for replay.
//   - volatile: non-durable, and ending with the last link. A reader is the volatile subscription of a single link that has a
//     start position.
//   - explicit name (hasExplicitName): a name that an operator or posthouse:subscription has given. Any other name is derived
//     from a link's name, and a link with another address or selector then replaces the subscription, as JMS requires.
//   - open, lookup: a router's requests on behalf of a link. An open finds or creates the subscription and attaches the link,
//     whereas a lookup only finds the subscription, usually so that a JMS client can unsubscribe.
//   - generation: the number of an attach to one subscription, which serves as a fencing token.
//   - view: the address, pattern or list of a subscription, together with the selector. A rebind is an edit that changes the
//     view.
//   - declared queue: a queue at an address to which the policy gives the type queue. An auto-created queue is at an address
//     without a type, where a client expects a queue. A client's declaration, as in RabbitMQ, does not make a queue declared.
//   - retire: to remove a queue only if the shard finds the queue unused. A queue in use returns to service, or stays as an
//     orphan if the policy no longer allows the queue.
//   - tombstone: a temporary marker at the address of a removed queue, which makes routers reject publishes to the address.
//   - ended: in the state [Deleted], from which an undelete can restore the subscription, or [Removing], which is final. Every
//     other subscription is live. To purge is to move a subscription from Deleted to Removing.
//
// Quotas:
//
//   - payer (Subscription.payer): the user that a subscription is charged to. That is the user whose client caused a queue's
//     creation, if recorded, and otherwise the owner. The owner of every queue that is not bound is [Operator].
//   - ledger (quotaLedger): what each user holds, plus what pending operations have reserved. The ledger may count an operation
//     twice while its command is in flight, and is exact only between two commands.
//   - admission: the check that a new subscription fits into the payer's caps and the cluster's bounds. Admission may evict an
//     ended subscription, which means purging it early to make room.
//   - claim: in admission, a request for an amount of one resource (account.Claim). For an exclusive queue, the claim
//     (Identity.Claim) instead names the connection that owns the queue.
//
// The controller:
//
//   - loop: the single goroutine on which all components of the controller run.
//   - step: one action in the creation, edit or removal of a subscription, which lifecycle.advance derives from the state. A
//     parked request waits for the subscription's next step. An iteration of the loop (controller.Step) is also called a step.
//
// # The life cycle of a subscription
//
//  1. [Creating]: the shard starts the cursor, meta adds the interest, and every router with a lease acknowledges the epoch.
//  2. [Active]: links can attach, each with a new generation.
//  3. [Deleted]: the name is free, but the backlog and the interest stay for the undelete window. Some removals, such as that
//     of a queue or a volatile subscription, skip this state; see applyContext.softDelete.
//  4. [Removing]: meta removes the interest, the routers acknowledge, the shard ends the cursor, and meta deletes the record.
package meta
