// Package auth decides who may connect to a node and what they may do (G13).
//
// [State] holds the cluster's users, roles, API tokens and router grants. It is one document, which meta replicates and
// every router persists, so decisions are local and need no quorum. A router that is not a cluster member receives only
// the users that are granted to it.
//
// Each node has one [Guard], which holds the node's copy of the State. The router, the waypoint and the admin API ask it
// for [Permissions], report logins and denials to it, and are notified when the State changes.
//
// The Guard also knows the cluster's [Members], which it trusts without a grant. A member takes them from its replicas. Other
// nodes start from their configuration, and learn the changes from a member or, on an edge, from the interior router.
//
// A request passes up to three checks. The client's router checks the user's permissions. If that router is an edge, its
// interior router checks the edge's [Grant]. If the interior router is not a member, the members check its Grant. So a
// compromised router can act as its own users on its own addresses, and no further.
package auth
