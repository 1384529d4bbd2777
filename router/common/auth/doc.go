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
//
// # Terms
//
//   - principal: the user or router whose rights a [Permissions] describes.
//   - action, level: an [Action] is something that a user does with an address, such as sending. A [Level] is a degree of access
//     to the admin API.
//   - list: several addresses or patterns in one string (model.Elements). An action must be permitted on every element.
//   - trusted router: a router that needs no grant ([Guard.Trusts]). Members are trusted, and so is every router if routers do
//     not prove their names with certificates.
//   - payer: the user who is charged for a router's request. That is [Anonymous] unless the router's grant allows the user whom
//     the request names ([Grant.Payer]).
//   - API token, JWT: an API token ([Token]) is a random secret that the cluster has generated. A JWT is signed by an issuer.
//   - binding: a claim and a value that let the holder of a JWT log in as a user ([Binding]). It is unrelated to exchanges.
//   - decoy: a verifier that matches no password. A decoy stands in for a missing verifier, so that a login does not reveal which
//     users exist.
//   - source: the IPv4 address or IPv6 /64 from which a client connects ([Source]). Members.Source is unrelated.
//   - failing: a user name has exceeded its allowance of failed logins at a source, so its logins from there are delayed.
//   - slot, line: a slot is a permit from an account.Slots, and a line is the callers that wait for a slot under one name. A
//     login needs a slot to hash a password or verify a JWT (Guard.hashing), and a slot of its source to serve a delay.
//   - watcher: a function that is called when the State, the members or the revocation lists change ([Guard.Watch]).
//
// # Life cycle of a login
//
//  1. [Guard.LoginContext] begins the [Login].
//  2. The caller checks one credential, for example with [Login.Password] or [Login.JWT].
//  3. [Login.Finish] applies any delay, counts and logs a failure, and returns the result for the client.
//  4. When the State changes, [Login.Revoked] tells the caller whether the credential is still valid.
package auth
