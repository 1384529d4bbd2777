// Package stream carries all connections between two nodes, for every group and every Kind, on one listener.
//
//   - No byte reaches a handler before the handshake has named the cluster, the group and the exact replica (handshake.go).
//   - A silent or slow connection delays no other connection (Mux).
//   - All connections of a replica can be closed at once, without blocking on a peer (Set).
//
// The package does not decide who may connect. Package raft decides that, in the route function passed to NewMux.
//
// # Terms
//
//   - stream: one connection between two nodes, which carries one [Kind] of protocol. A control stream carries the nodes' reports
//     about themselves, and belongs to no group.
//   - server ID: the name of one replica, which is never reused (membership.ServerID).
//   - formation: one lifetime of the cluster. A recovery or a restore begins a new formation.
//   - preamble: the dialer's first message, which names both ends and the Kind ([Preamble]).
//   - route: to choose the handler for a preamble, or refuse the connection. This has nothing to do with routing messages.
//   - suspended: the watchdog of package raft has closed a replica's streams, and new streams are refused ([Set.Suspend]).
//     [Set.Disconnect] does the same for other reasons, and the two are undone independently.
package stream
