package clients

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// URL schemes of the client transports, as Qpid JMS and other clients spell them.
const (
	SchemeAMQP            = "amqp"
	SchemeAMQPS           = "amqps"
	SchemeWebSocket       = "amqpws"
	SchemeSecureWebSocket = "amqpwss"
)

// propFailover is the open property that lists the other nodes. Qpid JMS replaces its own server list with this list.
const propFailover amqp.Symbol = "failover-server-list"

// openProperties returns the properties of the open frame for a client that connected with the given scheme.
func (srv *Server) openProperties(scheme string) map[amqp.Symbol]any {
	p := wire.WithVersions(map[amqp.Symbol]any{"product": "Posthouse", "version": srv.cfg.Version, wire.PropNode: srv.cfg.Node})
	if formation := srv.cfg.Guard.Formation(); formation != "" {
		p[wire.PropFormation] = formation
	}
	if list := srv.peers.FailoverList(scheme); len(list) > 0 {
		p[propFailover] = list
	}
	return p
}
