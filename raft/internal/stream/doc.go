// Package stream carries all connections between two nodes, for every group and every Kind, on one listener.
//
//   - No byte reaches a handler before the handshake has named the cluster, the group and the exact replica (handshake.go).
//   - A silent or slow connection delays no other connection (Mux).
//   - All connections of a replica can be closed at once, without blocking on a peer (Set).
//
// The package does not decide who may connect. Package raft decides that, in the route function passed to NewMux.
package stream
