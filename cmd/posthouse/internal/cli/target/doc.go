// Package target selects the node and the login for a command, and connects to the node.
//
// [Flags] combines the flags, the environment and the saved contexts into a [Target], which opens the admin API or an AMQP
// connection. These rules hold throughout:
//
//   - No error or printed URL contains a password or a token.
//   - A context's login is sent only to the context's own nodes, or to peers whose certificates the context's CA has signed; see
//     flags.go and [Target.PeerURL].
//   - An admin request is never retried at another node unless the request is idempotent; see failover.go.
//
// # Terms
//
//   - protocol: one of the two ways to reach a node ([Protocol]): AMQP (--url) or the admin API (--api).
//   - address: the URL or HOST:PORT of a node, and not the name of a topic or queue as in the glossary.
//   - token: either an API token, which only the admin API accepts, or an issuer's token (a JWT), which both protocols accept.
//   - login: the credentials that a command presents: a user with a password, a token, or a client certificate.
//   - source: a place that supplies [Settings]: the flags, the environment or a context.
//   - target: the candidate nodes for one protocol, together with the login and the TLS settings ([Target]). It is not the target
//     of an AMQP link.
//   - own CA: a certificate authority that the user has configured, as opposed to the system's CAs. If a context applies, only
//     the context's CA counts (Target.hasOwnCA).
//   - peer: a node whose address one of the target's nodes has reported, as opposed to an address that the user gave.
//   - probe: the readiness request with which chooseNode picks one of the target's nodes.
package target
