// Package operations implements the admin API's operations on the store: subscriptions, messages, the policy, users, brokers and
// backups. Package waypoint exports [Admin] as waypoint.Admin.
//
// Any node can serve any operation except a backup, which needs replicas. A typical operation validates the request, asks meta's
// leader to resolve the subscription, sends a request to the leader of the subscription's shard, and converts the response to the
// types of package admin. Both calls are retried across leader changes until the context is done.
//
// # Invariants
//
//   - An operation changes the store only through a request to a leader, and never writes to this node's replicas.
//   - Every error that a method of Admin returns is an *admin.Error (see Admin.translate).
//   - The caller has checked the operator's role. An operation that also needs a permission on an address takes the caller's
//     permissions, and makes that check itself.
//
// The only state is the index that Search caches, the semaphores that serialize Apply and listAll, and the node's [Backups].
package operations
