package peering

import (
	"maps"
	"net"
	"slices"
	"strconv"

	"github.com/posthouse/posthouse/router/amqp"
)

// FailoverList lists the other nodes that are connected now and that clients can reach in the same way. There is no hostname in it: a client
// would ask each node for it as its virtual host, and there are none here.
func (m *Peers) FailoverList(scheme string) []any {
	var list []any
	all := m.all() // one may be forgotten meanwhile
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

// clientAddress is where clients reach the other node in a way, "" if they can't now.
func (n *peer) clientAddress(scheme string) string {
	n.mu.Lock()
	defer n.mu.Unlock()
	if !n.upLocked() {
		return ""
	}
	return n.clientAddresses[scheme]
}

// clientAddresses is where clients reach this node, by scheme: nowhere once it is stopping.
func (m *Peers) clientAddresses() map[string]string {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.draining || m.cfg.ClientAddresses == nil {
		return map[string]string{}
	}
	return m.cfg.ClientAddresses
}

// WithdrawClientAddresses has the other nodes send no clients here any more.
func (m *Peers) WithdrawClientAddresses() {
	m.mu.Lock()
	m.draining = true
	m.mu.Unlock()
	for _, n := range m.all() {
		n.mu.Lock()
		n.addressesDirty = true
		n.flushLocked(nil)
		n.mu.Unlock()
	}
}
