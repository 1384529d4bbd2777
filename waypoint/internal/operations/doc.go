// Package operations implements the admin API's operations on the store: subscriptions, messages, the policy, users,
// brokers and backups. Package waypoint exports [Admin] as waypoint.Admin.
//
// Any node can serve any operation but a backup, which needs replicas. A typical one validates the request, asks meta's
// leader to resolve the subscription, sends a request to the leader of its shard, and converts the response to the
// types of package admin. Both calls are retried across leader changes until the context is done.
//
// # Invariants
//
//   - An operation changes the store only through a request to a leader. It never writes to this node's replicas.
//   - Every error of an Admin's method is an *admin.Error (see Admin.translate).
//   - The caller has checked the operator's role. An operation that also depends on an address takes the caller's
//     permissions, and checks them itself.
//
// The only state is the index that Search caches, the turn of Apply, and the node's [Backups].
package operations
