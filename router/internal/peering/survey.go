package peering

import "slices"

// NodeInfo is a node of the network, as this one knows it.
type NodeInfo struct {
	Name       string
	Neighbours map[string]uint32 // by name, with the cost of the way to each
	Path       []string          // from this node to it, both included; nil: there is no way now
	Cost       uint64            // of the path
	Connected  bool              // this node and it speak with each other
	Edges      []string          // that are below it
}

// Nodes is all nodes of the network, this one too, by name.
func (m *Peers) Nodes(connected map[string]bool) []NodeInfo {
	table := m.routing.table.Load()
	edges := m.fwd.Table.EdgesByParent()
	names := table.Routers()
	for name := range connected {
		if !slices.Contains(names, name) { // of the configuration, and never heard
			names = append(names, name)
		}
	}
	slices.Sort(names)
	all := make([]NodeInfo, 0, len(names))
	for _, name := range names {
		n := NodeInfo{Name: name, Neighbours: table.Neighbors(name), Path: table.Path(m.local.Node, name), Connected: connected[name] || name == m.local.Node, Edges: edges[name]}
		_, n.Cost, _ = table.Next(name)
		all = append(all, n)
	}
	return all
}

// Path is the way of a message from one node to another, both included, and what it costs; nil: there is none, as far as this node knows.
// From an edge it is the way of the node above it, with a step more.
func (m *Peers) Path(from, to string) (path []string, cost uint64) {
	if home := m.fwd.Table.ParentOf(from); home != "" && from != to {
		if path, cost = m.Path(home, to); path == nil {
			return nil, 0
		}
		return append([]string{from}, path...), cost + 1
	}
	table := m.routing.table.Load()
	path = table.Path(from, to)
	for i := 1; i < len(path); i++ {
		cost += uint64(table.Neighbors(path[i-1])[path[i]])
	}
	return path, cost
}

// Traffic calls visit for each neighbor, with the direct messages and the bytes sent to it on the current connections.
func (m *Peers) Traffic(visit func(node string, messages, bytes uint64)) {
	for name, n := range m.all() {
		if messages, bytes := n.traffic(); bytes > 0 {
			visit(name, messages, bytes)
		}
	}
}
