package node

import (
	"net"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// advertisedAddresses returns the addresses at which clients can reach this node, by URL scheme. The host comes from
// amqp.advertise, or else from the listener's configured address. A host name is not replaced by its IP address, because clients
// may need the name to verify the node's certificate. A listener's loopback address is useless on other machines, so it is
// included only if all nodes run on one machine.
func (n *Node) advertisedAddresses() map[string]string {
	a := &n.cfg.AMQP
	host, _, _ := net.SplitHostPort(a.Advertise)
	addresses := map[string]string{}
	for _, l := range []struct {
		scheme, configured string
		listener           net.Listener
	}{
		{router.SchemeAMQP, a.Listen, n.clientListener},
		{router.SchemeAMQPS, a.TLS.Listen, n.tlsListener},
		{n.webSocketScheme(), a.WebSocket.Listen, n.webListener},
	} {
		if l.listener == nil {
			continue
		}
		address := advertisedAddress(host, l.configured, l.listener.Addr().String())
		if address != "" && (host != "" || !config.IsLoopback(address) || n.cfg.Cluster.OnOneMachine()) {
			addresses[l.scheme] = address
		}
	}
	if a.Advertise != "" {
		addresses[router.SchemeAMQP] = a.Advertise
	}
	if host != "" && !config.IsLoopback(a.Advertise) && config.IsLoopback(a.Listen) && n.tlsListener != nil {
		delete(addresses, router.SchemeAMQP) // other machines can reach only the TLS listener
	}
	return addresses
}

// advertisedAddress returns the host:port that clients use for a listener. The host defaults to the one in the configured
// address. The result is "" for a wildcard host, such as 0.0.0.0.
func advertisedAddress(host, configured, listening string) string {
	_, port, _ := net.SplitHostPort(listening) // the configured port may be 0
	if host == "" {
		host, _, _ = net.SplitHostPort(configured)
	}
	if config.IsWildcard(host) {
		return ""
	}
	return net.JoinHostPort(host, port)
}

// consoleURL returns the URL of the web console. If admin.listen is a wildcard address, the URL uses localhost.
func (n *Node) consoleURL() string {
	scheme := "http"
	if n.adminCerts != nil {
		scheme = "https"
	}
	address := advertisedAddress("", n.cfg.Admin.Listen, n.AdminAddress())
	if address == "" {
		address = advertisedAddress("localhost", n.cfg.Admin.Listen, n.AdminAddress())
	}
	return scheme + "://" + address + admin.PathConsole
}
