// Package node assembles a node from its configuration: listeners, storage, Raft, the waypoint, the router and the
// admin API. It opens them in dependency order and closes them in reverse.
//
// It also divides the process's resources among them: memory (memory.go, gc.go) and file descriptors (descriptors.go,
// sockets.go).
package node
