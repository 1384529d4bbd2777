package router

import (
	"crypto/tls"
	"net"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Schemes of the ways in which clients connect, as Qpid JMS and others write them in URLs.
const (
	SchemeAMQP            = "amqp"
	SchemeAMQPS           = "amqps"
	SchemeWebSocket       = "amqpws"
	SchemeSecureWebSocket = "amqpwss"
)

// propFailover is a property of the open to clients: where else the same can be had. Qpid JMS replaces its own list of servers with it.
const propFailover amqp.Symbol = "failover-server-list"

// openProperties are what a client is told in our open that came in a way.
func (r *Router) openProperties(scheme string) map[amqp.Symbol]any {
	p := map[amqp.Symbol]any{"product": "Posthouse", "version": r.cfg.Version, wire.PropNode: r.cfg.Node}
	if list := r.peers.FailoverList(scheme); len(list) > 0 {
		p[propFailover] = list
	}
	return p
}

// webSocketScheme is how a client has come that came by WebSocket.
func webSocketScheme(nc net.Conn) string {
	if _, secure := nc.(interface{ ConnectionState() tls.ConnectionState }); secure {
		return SchemeSecureWebSocket
	}
	return SchemeWebSocket
}
