// Package edgeserver serves the edge routers that attach to an interior router.
//
// Each edge has one [Conn], which handles the edge's control, packet and direct links. The links that the edge attaches on behalf
// of clients are passed to the router's ordinary client handler. Package edge is the other end of the connection, and package
// wire defines the protocol.
package edgeserver
