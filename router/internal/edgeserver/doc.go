// Package edgeserver serves the edge routers that attach to an interior router.
//
// Each edge has one [Conn]. It handles the edge's control, packet and direct links itself, and passes the links that the
// edge attaches for its clients to the router's ordinary client handler. Package edge is the other end, and package wire
// defines the protocol.
package edgeserver
