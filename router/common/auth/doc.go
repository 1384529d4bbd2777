// Package auth decides who may connect to a node, and what each client or router may do (G13).
//
// [State] holds the cluster's users, roles, API tokens and router grants. The State is a single document that the meta group
// replicates and every router persists, so decisions are local and need no quorum. A router that is not a cluster member receives
// only the users that the router's [Grant] allows.
//
// Each node has one [Guard], which holds the node's copy of the State. The router, the waypoint and the admin API ask the Guard
// for [Permissions], and report logins and denials to the Guard. The Guard notifies these components when the State changes.
//
// The Guard also knows the cluster's [Members], which are trusted without a grant. A member reads the member list from its own
// replicas. Any other node starts with the list in its configuration, and learns of changes from a member or, if the node is an
// edge, from the interior router.
//
// A request passes up to three checks:
//
//  1. The client's router checks the user's permissions.
//  2. If the client's router is an edge, the interior router checks the edge's Grant.
//  3. If the interior router is not a member, the members check the interior router's Grant.
//
// A compromised router can therefore act only as the users, and only on the addresses, that its Grant allows.
package auth
