package node

import (
	"net"

	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/router"
)

// entrance is where clients reach this node, by scheme, as far as that is known: amqp.advertise says it, or the address that it listens
// on, as it stands in the configuration, since certificates may name that. On another machine a loopback address is that machine's own: it is
// none unless all nodes live on one.
func (n *Node) entrance() map[string]string {
	a := &n.cfg.AMQP
	host, _, _ := net.SplitHostPort(a.Advertise)
	at := map[string]string{}
	for _, way := range []struct {
		scheme, configured string
		listener           net.Listener
	}{
		{router.SchemeAMQP, a.Listen, n.clients},
		{router.SchemeAMQPS, a.TLS.Listen, n.secureClients},
		{n.webSocketScheme(), a.WebSocket.Listen, n.webClients},
	} {
		if way.listener == nil {
			continue
		}
		address := entranceAt(host, way.configured, way.listener.Addr().String())
		if address != "" && (host != "" || !config.IsLoopback(address) || n.cfg.Cluster.OnOneMachine()) {
			at[way.scheme] = address
		}
	}
	if a.Advertise != "" {
		at[router.SchemeAMQP] = a.Advertise
	}
	return at
}

// entranceAt is the address of a listener as clients know it; "" if nobody knows its host.
func entranceAt(host, configured, listening string) string {
	_, port, _ := net.SplitHostPort(listening) // the configuration may have said 0
	if host == "" {
		host, _, _ = net.SplitHostPort(configured)
	}
	if config.IsWildcard(host) {
		return ""
	}
	return net.JoinHostPort(host, port)
}
