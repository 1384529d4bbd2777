// Package node assembles a node from its configuration: listeners, storage, Raft, the waypoint, the router and the admin API.
// Open starts these components in dependency order, and Node.Close closes them in reverse order.
//
// The package also divides the process's resources among the components: memory (memory.go, gc.go) and file descriptors
// (descriptors.go, sockets.go).
package node
