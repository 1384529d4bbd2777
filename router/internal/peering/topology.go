package peering

import "slices"

// NodeInfo describes an interior router as seen by this one.
type NodeInfo struct {
	Name      string
	Neighbors map[string]uint32 // link cost by neighbor
	Path      []string          // from this router to it, both included; nil if unreachable
	Cost      uint64            // of Path
	Connected bool              // this router has a connection to it
	Edges     []string          // the edges attached to it
}

// Nodes returns all interior routers, including this one, sorted by name. connected says which ones are connected.
func (ps *Peers) Nodes(connected map[string]bool) []NodeInfo {
	table := ps.routing.table.Load()
	edges := ps.fwd.Table.EdgesByParent()
	names := table.Routers()
	for name := range connected {
		if !slices.Contains(names, name) { // configured, but never seen
			names = append(names, name)
		}
	}
	slices.Sort(names)
	all := make([]NodeInfo, 0, len(names))
	for _, name := range names {
		n := NodeInfo{Name: name, Neighbors: table.Neighbors(name), Path: table.Path(ps.local.Node, name),
			Connected: connected[name] || name == ps.local.Node, Edges: edges[name]}
		_, n.Cost, _ = table.Next(name)
		all = append(all, n)
	}
	return all
}

// Path returns the routers between two routers, both included, and the cost. It returns nil if no path is known. The
// path from an edge is that of its interior router with one more hop.
func (ps *Peers) Path(from, to string) (path []string, cost uint64) {
	if parent := ps.fwd.Table.ParentOf(from); parent != "" && from != to {
		if path, cost = ps.Path(parent, to); path == nil {
			return nil, 0
		}
		return append([]string{from}, path...), cost + 1
	}
	table := ps.routing.table.Load()
	path = table.Path(from, to)
	for i := 1; i < len(path); i++ {
		cost += uint64(table.Neighbors(path[i-1])[path[i]])
	}
	return path, cost
}

// Traffic calls visit for each neighbor, with the direct messages and the bytes sent to it on the current connections.
func (ps *Peers) Traffic(visit func(node string, messages, bytes uint64)) {
	for name, n := range ps.all() {
		if messages, bytes := n.traffic(); bytes > 0 {
			visit(name, messages, bytes)
		}
	}
}
