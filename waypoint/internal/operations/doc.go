// Package operations implements the admin API's operations on the store: subscriptions, messages, the policy, users, brokers and
// backups. Package waypoint exports [Admin] as waypoint.Admin.
//
// Any node can serve any operation except a backup, which needs replicas. A typical operation validates the request, asks meta's
// leader to resolve the subscription, sends a request to the leader of the subscription's shard, and converts the response to the
// types of package admin. Both calls are retried across leader changes until the context is done.
//
// # Terms
//
//   - store: the shards, which are the Raft groups that hold the messages, and meta, the Raft group that holds the subscriptions'
//     definitions, the policy and the users.
//   - backlog: usually the unacknowledged messages of a subscription or queue. Here it is also short for "subscription or queue".
//   - history: a hidden subscription that retains messages for replay. [Admin.BacklogHistory] is unrelated, and returns a
//     backlog's recent sizes.
//   - operator's limits: the limits that an operator has set on one backlog. They override the limits that a client requests,
//     and the policy's defaults and caps then determine the limits in force.
//   - user's caps: the policy's maximums for everything that one user holds, such as the sum of max-bytes.
//   - claim: a request claims a cap if it uses more of that cap. Unrelated to that, an exclusive queue's claim names the
//     connection that owns the queue.
//   - deleted: a deleted subscription keeps its backlog, and can be restored until meta purges the subscription. [Admin.Purge]
//     is different: it drops messages from a backlog, and keeps the subscription.
//   - declared queue: a queue at an address to which the policy gives the type queue. A client also "declares" a queue, as in
//     RabbitMQ, when it asks for the queue to exist with certain limits.
//   - refusal: a leader's error response to a request. In a diagnosis, a refusal is the record of a refused publish.
//   - visible ([OwnerView]): a user's own subscriptions, and the queues that the user may receive from. The user needs no role
//     to read these.
//   - access, or auth state: the users, roles, issuers, router grants and brokers, which meta stores as one versioned document.
//   - prepared policy: a policy on which model.Policy.Prepare has been called, so that an address's rule can be looked up.
//   - broker rule, bridge: a broker rule moves messages between an address and an external broker, like a shovel in RabbitMQ. The
//     bridge is the running code that moves the rule's messages.
//   - feed, fill: a backlog feeds a broker rule if the rule sends the backlog's messages to the broker. A rule fills a backlog if
//     the backlog stores the messages that the rule gets from the broker. The verb is unrelated to shard.Feed.
//   - draft (meta.Draft): a local simulation of meta's checks, on which requests are tried without changing the cluster.
//   - plan: the work that [Admin.Apply] derives from a manifest. A step of the plan is one request to the cluster. The steps are
//     grouped into stages, which run one after another (apply.go).
//   - prune: to delete the objects that a manifest does not list.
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
