// Package clients serves the connections of AMQP clients, and their links. The links of edges and bridges pass through it too.
//
// A [Server] holds what the connections of one router share. Each connection has a clientConn, which is its
// endpoint.Handler. The files follow the life of a connection:
//
//   - serve.go and local.go accept it, and conn.go receives its events.
//   - login*.go log it in, and permissions.go authorizes its links.
//   - limits.go charges connections and links to users, whose accounts are in accounts.go.
//   - attach*.go answer an attach, and decide what serves the link.
//   - consumer.go, durable*.go and queues.go are the receivers. Senders are served by package publisher.
//   - drain*.go let it finish its work before the router stops.
//   - inspect*.go list connections and links for the admin API.
//
// DESIGN.md describes the rules.
package clients
