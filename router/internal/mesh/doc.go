// Package mesh is a link-state routing protocol. Each router floods two things through the network: its state, which lists its
// neighbors and the link costs, and its interest, which lists the addresses that the router consumes or serves. From the states,
// all routers compute the same shortest-path trees.
//
// The package does no I/O and has no clock. The caller reports connections, messages and time, and collects the output:
//
//	router --Up, Down, Receive, Tick, Set--> Mesh --Take--> messages to send, changes
//	                                           '----Table-> paths, for any goroutine
//
// A router's state has a [Version], which consists of the router's incarnation and a sequence number. Each update is flooded
// once. To repair losses, neighbors exchange a [Hello] every 5 s, which lists the versions that the sender has. For example, if
// b's Hello lists sequence number 7 for router c, and a has sequence number 9 of the same incarnation, a sends c's state to b.
package mesh
