// Package mesh is a link-state routing protocol. Each router floods its neighbors with their costs, and its interest:
// the addresses that it consumes or serves. From that, all routers compute the same shortest-path trees.
//
// The package does no I/O and has no clock. The caller reports connections, messages and time, and collects the output:
//
//	router --Up, Down, Receive, Tick, Set--> Mesh --Take--> messages to send, changes
//	                                           '----Table-> paths, for any goroutine
//
// A router's state has a version that consists of its incarnation and a sequence number. Each update is flooded once.
// The periodic Hello lists the versions that its sender has, so that the receiver can resend anything that was lost.
package mesh
