package peering

import (
	"maps"
	"net"
	"slices"
	"strconv"

	"github.com/posthouse/posthouse/router/amqp"
)

// FailoverList returns the value of the failover-server-list property: the connected routers that accept clients with the given
// scheme. The entries omit the hostname field, because clients would send that value as a virtual host.
func (ps *Peers) FailoverList(scheme string) []any {
	var list []any
	all := ps.all() // one snapshot, since a peer may be removed concurrently
	for _, name := range slices.Sorted(maps.Keys(all)) {
		host, port, err := net.SplitHostPort(all[name].clientAddress(scheme))
		n, numErr := strconv.ParseUint(port, 10, 16)
		if err != nil || numErr != nil {
			continue
		}
		list = append(list, map[amqp.Symbol]any{"network-host": host, "port": int32(n), "scheme": scheme})
	}
	return list
}

// clientAddress returns the peer's host:port for a scheme, or "" if the peer has no such address or is not connected.
func (p *peer) clientAddress(scheme string) string {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.upLocked() {
		return ""
	}
	return p.clientAddresses[scheme]
}

// clientAddresses returns the addresses to advertise for this router. The map is empty while the router is drained or stopping.
func (ps *Peers) clientAddresses() map[string]string {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	if ps.draining || ps.cfg.ClientAddresses == nil {
		return map[string]string{}
	}
	return ps.cfg.ClientAddresses
}

// SetDraining removes this router from the other routers' failover lists, or adds the router again if draining is false.
func (ps *Peers) SetDraining(draining bool) {
	ps.mu.Lock()
	ps.draining = draining
	ps.mu.Unlock()
	ps.broadcast(func(p *peer) { p.addressesDirty = true })
}
