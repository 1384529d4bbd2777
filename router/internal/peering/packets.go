package peering

import (
	"bytes"
	"fmt"
	"maps"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// SendPacket routes a packet from this router or an attached edge. A packet is a message between the waypoints (the storage
// components) of two nodes. The packet is copied. SendPacket returns false if there is no path.
func (ps *Peers) SendPacket(from, to string, group uint32, packet []byte) bool {
	if to == ps.local.Node {
		ps.cfg.Deliver(from, bytes.Clone(packet))
		return true
	}
	if sent, attached := ps.edges.SendPacket(from, to, packet); attached {
		return sent
	}
	var header []byte
	n := ps.find(to)
	if n == nil {
		// The destination may be an edge of another router, which then relays the packet.
		n = ps.find(ps.fwd.Table.ParentOf(to))
	}
	if n == nil {
		return false
	}
	if n.name != to || from != ps.local.Node {
		// Without a header, the receiver assumes that the two ends of the connection are the sender and the destination.
		header = wire.PacketHeader(from, to)
	}
	return n.sendPacket(group, header, packet)
}

// handlePacket delivers a packet received from the router named sender. A packet for an edge that has left this router
// is dropped, not rerouted.
func (ps *Peers) handlePacket(sender string, payload []byte) error {
	packet, from, to, err := wire.DecodePacket(payload)
	switch {
	case err != nil:
		return err
	case to == "":
		// The packet has no header, so it is from the sender itself and for this router.
		ps.cfg.Deliver(sender, packet)
	case from != sender && !ps.mayRelay(sender, from):
		// The sender may not relay for that node. Drop the packet, but keep the connection, because the packet is well formed.
		ps.local.Guard.Denied(auth.Actor{Via: auth.ViaRouter, Router: sender},
			fmt.Errorf("router %s may not send packets in the name of %.100q, which is not an edge", sender, from))
	case to == ps.local.Node:
		ps.cfg.Deliver(from, packet)
	default:
		ps.edges.SendPacket(from, to, packet)
	}
	return nil
}

// mayRelay reports whether the router sender may send packets in the name of the node from. A trusted router always may. Any
// other router could forge packets, so it may relay only for edges. Forging an edge's packets gains the router nothing, because
// the cluster's members trust an edge less than they trust that router.
func (ps *Peers) mayRelay(sender, from string) bool {
	grant := ps.local.Guard.Grant(from)
	return ps.local.Guard.Trusts(sender) || (grant != nil && !grant.Interior)
}

// Advertise announces that this router serves an address in the given Raft term. If several routers advertise an address, the
// highest term wins. Term 0 withdraws the announcement.
func (ps *Peers) Advertise(address string, term uint64) {
	ps.mu.Lock()
	if term == 0 {
		delete(ps.serves, address)
	} else {
		ps.serves[address] = term
	}
	ps.mu.Unlock()
	ps.broadcast(func(p *peer) { p.servesDirty = true })
	ps.changed()
}

// served returns a copy of the addresses that this router advertises.
func (ps *Peers) served() map[string]uint64 {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	return maps.Clone(ps.serves)
}

// services maps every advertised address to the router that serves it.
func (ps *Peers) services() map[string]string {
	all := ps.served()
	for _, n := range ps.all() {
		n.mu.Lock()
		for address := range n.services {
			all[address] = 0
		}
		n.mu.Unlock()
	}
	by := map[string]string{}
	for address := range all {
		if node, ok := ps.Resolve(address); ok {
			by[address] = node
		}
	}
	return by
}

// Resolve returns the router that advertises an address with the highest term.
func (ps *Peers) Resolve(address string) (node string, ok bool) {

	ps.mu.Lock()
	newest := ps.serves[address]
	ps.mu.Unlock()
	if newest > 0 {
		node = ps.local.Node
	}
	for name, n := range ps.all() {
		n.mu.Lock()
		if term := n.services[address]; term > newest {
			newest, node = term, name
		}
		n.mu.Unlock()
	}
	return node, newest > 0
}

// View returns what this router tells its edges about the network: the connected routers, and who serves each advertised address.
func (ps *Peers) View() *wire.NetworkView {
	x := &wire.NetworkView{Serves: ps.services(), Nodes: []string{ps.local.Node}}
	for name, up := range ps.Connected() {
		if up {
			x.Nodes = append(x.Nodes, name)
		}
	}
	return x
}
