// Package stream carries all connections between two nodes: those of every group, and of every Kind, on one listener.
//
//   - No byte reaches a handler before the handshake has named the cluster, the group and the exact replica (handshake.go).
//   - A silent or slow connection delays no other (Mux).
//   - All connections of a replica can be closed at once, without blocking on a peer (Set).
//
// The package decides nothing about who may connect. Package raft does, in the function that it passes to NewMux.
package stream
