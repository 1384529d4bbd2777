// Package peering connects an interior router to the other interior routers. It is the control plane for package forward, and
// keeps the address table's links, paths and remote interest up to date.
//
// Every router dials every other router, and sends only on the connections that it dialed. So each router has an outbound and an
// inbound connection with each peer. Routers that are not neighbors connect through tunnels across the intermediate routers. A
// connection carries a control link, links for packets (see Terms), and links for direct messages, which are the messages that
// are routed without being stored. See DESIGN.md.
//
//   - peers.go, peer.go: the set of known routers, and the dial loop for each.
//   - outbound.go, inbound.go: the two connections with a router.
//   - control_send.go, control_receive.go: the state that routers exchange.
//   - routing.go: runs the link-state protocol of package mesh.
//   - tunnels.go: connections through other routers, with package tunnel.
//   - route.go: chooses the path of a connection, and when to change it.
//   - handover.go: moves a connection to another path, without reordering messages.
//
// # Terms
//
//   - peer: any other interior router that this router knows. The exported [Peer] is narrower: the name and address of a member.
//   - discovered router: a peer that is not listed as a member. Such a peer is forgotten after it has left the network.
//   - trusted router: a router that is exempt from grants, the permissions that limit which users and addresses a router outside
//     the cluster may serve (auth.Guard.Trusts).
//   - outbound, inbound: a connection that this router has dialed, and a connection that the peer has dialed.
//   - direct connection: a connection that passes through no other router, even if it uses a tunnel to the peer. The word
//     "direct" here is unrelated to direct messages.
//   - neighbor: a connected peer with a direct connection, or with a tunnel as a fallback. Only neighbors exchange routing messages.
//   - cost: the routing cost of the link to a neighbor, at least 1, or the sum of these costs along a path.
//   - control link: the link that carries a router's state (control). The first message holds the whole state, and later messages
//     hold changes.
//   - source: the newest inbound connection that has sent the peer's full state (peer.source). This is not an AMQP source.
//   - interest: the addresses that a router consumes or serves, which package mesh floods through the network.
//   - address table: package forward's record of the receivers of each address, and of the paths to other routers.
//   - copy: the instance of a direct message that is sent to another router.
//   - lane: one AMQP link of a neighbor.Link, with the copies that wait for that link. Each priority has a lane, and large copies
//     use separate bulk lanes.
//   - packet: a message between the waypoints of two nodes, which routers carry without interpreting it.
//   - advertise: to announce that this router serves an address, in a Raft term ([Peers.Advertise]). The highest term wins.
//   - claim: a router's timestamped announcement that one of its connections, the holder, has a client ID ([ClientIDs]).
//   - start time: the value that tells apart two processes with the same router name (wire.PropStart).
//   - handover: the replacement of an outbound connection with a connection on a cheaper path.
//
// # Life of an outbound connection
//
//  1. The peer's dial loop connects to the peer's address, or else through tunnels.
//  2. The other router identifies itself, and this router attaches the links.
//  3. When the links are attached, the connection is activated: it sends the full state, and then changes and messages.
//  4. After a handover, the waiting messages move to the new connection. If the connection is lost instead, the waiting messages
//     are released, and the dial loop retries with backoff.
package peering
