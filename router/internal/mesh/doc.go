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
//
// # Terms
//
//   - link: a connection to a neighbor ([Link]), not an AMQP link. That neighbor is the link's peer.
//   - flood: to send an update on every link except the link on which the update arrived.
//   - sequence number: a counter of one router's states, or of its interest updates. It is unrelated to stored messages.
//   - bump: a router's increase of its own incarnation, above a higher incarnation that the network remembers for its name.
//   - reachable: connected to this router by a path of links, each of which is listed in the states of both its ends.
//   - withheld router: a router that was left out of the response to a Hello because it was unreachable. The router's updates
//     are sent when it becomes reachable (sendWithheld).
//   - tombstone: the record that an address was withdrawn from a router's interest, kept for neighbors that missed the update.
package mesh
