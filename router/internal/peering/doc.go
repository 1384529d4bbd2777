// Package peering connects an interior router to the other interior routers. It is the control plane for package forward, and
// keeps the address table's links, paths and remote interest up to date.
//
// Every router dials every other router, and sends only on the connections that it dialed. So each router has an outbound and an
// inbound connection with each peer. Routers that are not neighbors connect through tunnels across the intermediate routers. A
// connection carries a control link, links for waypoint packets, and links for direct messages. See DESIGN.md.
//
//   - peers.go, peer.go: the set of known routers, and the dial loop for each.
//   - outbound.go, inbound.go: the two connections with a router.
//   - control_send.go, control_receive.go: the state that routers exchange.
//   - routing.go: runs the link-state protocol of package mesh.
//   - tunnels.go: connections through other routers, with package tunnel.
//   - handover.go: replaces a tunneled connection with a direct connection, without reordering messages.
package peering
