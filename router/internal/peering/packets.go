package peering

import (
	"maps"

	"github.com/posthouse/posthouse/router/internal/wire"
)

// SendPacket hands a body on, that is this node's own or comes from an edge below it. False: there is no path now.
func (m *Peers) SendPacket(from, to string, body []byte) bool {
	if to == m.local.Node {
		m.cfg.Deliver(from, body)
		return true
	}
	if sent, attached := m.edges.SendPacket(from, to, body); attached {
		return sent
	}
	var way []byte
	n := m.find(to)
	if n == nil {
		n = m.find(m.fwd.Table.ParentOf(to))
	}
	if n == nil {
		return false
	}
	if n.cfg.Name != to || from != m.local.Node {
		way = wire.PacketHeader(from, to)
	}
	return n.sendPacket(way, body)
}

// handlePacket hands on a body that another node has sent, or an edge below it. One for an edge that has left this node is lost: nobody sends it round.
func (m *Peers) handlePacket(by string, payload []byte) error {
	body, from, to, err := wire.DecodePacket(payload)
	switch {
	case err != nil:
		return err
	case to == "":
		m.cfg.Deliver(by, body)
	case to == m.local.Node:
		m.cfg.Deliver(from, body)
	default:
		m.edges.SendPacket(from, to, body)
	}
	return nil
}

func (m *Peers) Advertise(address string, term uint64) {
	m.mu.Lock()
	if term == 0 {
		delete(m.serves, address)
	} else {
		m.serves[address] = term
	}
	m.mu.Unlock()
	for _, n := range m.all() {
		n.mu.Lock()
		n.servesDirty = true
		n.flushLocked(nil)
		n.mu.Unlock()
	}
	m.changed()
}

// served is what this node serves now.
func (m *Peers) served() map[string]uint64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	return maps.Clone(m.serves)
}

// services is who serves what, for edges.
func (m *Peers) services() map[string]string {
	all := m.served()
	for _, n := range m.all() {
		n.mu.Lock()
		for address := range n.services {
			all[address] = 0
		}
		n.mu.Unlock()
	}
	by := map[string]string{}
	for address := range all {
		if node, ok := m.Resolve(address); ok {
			by[address] = node
		}
	}
	return by
}

func (m *Peers) Resolve(address string) (node string, ok bool) {

	m.mu.Lock()
	newest := m.serves[address]
	m.mu.Unlock()
	if newest > 0 {
		node = m.local.Node
	}
	for name, n := range m.all() {
		n.mu.Lock()
		if term := n.services[address]; term > newest {
			newest, node = term, name
		}
		n.mu.Unlock()
	}
	return node, newest > 0
}

// View is what edges below this node are to know of the network.
func (m *Peers) View() *wire.NetworkView {
	x := &wire.NetworkView{Serves: m.services(), Nodes: []string{m.local.Node}}
	for name, up := range m.Connected() {
		if up {
			x.Nodes = append(x.Nodes, name)
		}
	}
	return x
}
