// Package peering connects an interior router to the other interior routers. It is the control plane for package forward:
// it keeps the address table's links, paths and remote interest up to date.
//
// Every router dials every other one and sends only on the connections that it dialed, so each pair has an outbound and an
// inbound connection. Routers that are not neighbors connect through tunnels across the routers between them. A connection
// carries a control link, a link for waypoint packets, and links for direct messages.
//
//   - peers.go, peer.go: the set of known routers, and the dial loop for each.
//   - outbound.go, inbound.go: the two connections with a router.
//   - control_send.go, control_receive.go: the state that routers exchange.
//   - routing.go: runs the link-state protocol of package mesh.
//   - tunnels.go: connections through other routers, with package tunnel.
//   - handover.go: replaces a tunneled connection with a direct one without reordering.
package peering
