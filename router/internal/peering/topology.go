package peering

import "slices"

// NodeInfo describes an interior router as seen by the local router.
type NodeInfo struct {
	Name      string
	Neighbors map[string]uint32 // link cost by neighbor
	Path      []string          // from the local router to Name, both included; nil if unreachable
	Cost      uint64            // total cost of Path
	Connected bool              // the local router has a connection to Name
	Edges     []string          // the edges attached to Name
}

// Nodes returns all interior routers, including the local router, sorted by name. connected must be the result of
// Peers.Connected.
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

// Path returns the routers on the path between two routers, both included, and the path's cost. It returns nil if no path is
// known. The path from an edge is the path from the edge's interior router, plus one hop.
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

// Traffic calls visit for each neighbor, with what this router has sent to the neighbor on the current connections: the number of
// direct messages (those that are forwarded without being stored), and the bytes of all traffic.
func (ps *Peers) Traffic(visit func(node string, messages, bytes uint64)) {
	for name, n := range ps.all() {
		if messages, bytes := n.traffic(); bytes > 0 {
			visit(name, messages, bytes)
		}
	}
}
