// Package clients serves the connections and links of AMQP clients. It also serves the links of edges and bridges.
//
// A [Server] holds the state that the connections of one router share. Each connection has a clientConn as its endpoint.Handler.
// The files follow the life of a connection:
//
//   - serve.go and local.go accept the connection, and conn.go handles its events.
//   - login*.go authenticate the client, and permissions.go authorizes links.
//   - limits.go charges connections and links to users, whose accounts are in accounts.go.
//   - attach*.go answer an attach, and decide which component serves the link.
//   - consumer.go, durable*.go and queues.go serve receivers. Senders are served by package publisher.
//   - drain*.go let the client finish its work before the router stops.
//   - inspect*.go list connections and links for the admin API.
//
// DESIGN.md describes the rules.
package clients
