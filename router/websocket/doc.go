// Package websocket accepts AMQP over WebSocket (OASIS AMQP WebSocket Binding 1.0). A Listener is both an http.Handler and a
// net.Listener. The accepted connections are byte streams, like TCP connections.
//
// The package handles the upgrade, the origin check, message framing and the close handshake. It does not parse AMQP, so an AMQP
// frame may span WebSocket messages. Listening and connection limits are left to the HTTP server and the router.
package websocket
