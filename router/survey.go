package router

import (
	"slices"
	"time"
)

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
func (r *Router) Nodes() []NodeInfo {
	table := r.nodes.ways.table.Load()
	connected, edges := r.Connected(), r.table.edgesByHome()
	names := table.Routers()
	for name := range connected {
		if !slices.Contains(names, name) { // of the configuration, and never heard
			names = append(names, name)
		}
	}
	slices.Sort(names)
	all := make([]NodeInfo, 0, len(names))
	for _, name := range names {
		n := NodeInfo{Name: name, Neighbours: table.Neighbors(name), Path: table.Path(r.cfg.Node, name), Connected: connected[name] || name == r.cfg.Node, Edges: edges[name]}
		_, n.Cost, _ = table.Next(name)
		all = append(all, n)
	}
	return all
}

// Edges are those of the whole network.
func (r *Router) Edges() (all []string) {
	for _, edges := range r.table.edgesByHome() {
		all = append(all, edges...)
	}
	return all
}

// Alone is since when there is no node above this edge, or none that is in touch with the cluster; zero: there is one, or it is no edge.
func (r *Router) Alone() time.Time {
	if r.uplink == nil {
		return time.Time{}
	}
	if a := r.uplink.above.Load(); a != nil {
		if since := a.cut.Load(); since > 0 {
			return time.UnixMilli(since)
		}
	}
	x := &r.uplink.alone
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.since
}

// Told is what the last node above this edge has told of the cluster's policies; nil: nothing, or it is no edge.
func (r *Router) Told() Policies {
	if r.uplink == nil {
		return nil
	}
	if p := r.uplink.policies.Load(); p != nil {
		return *p
	}
	return nil
}

// Above is the node that this edge is below; "": there is none now, or it is no edge.
func (r *Router) Above() string {
	if r.uplink == nil {
		return ""
	}
	if a := r.uplink.above.Load(); a != nil {
		return a.name
	}
	return ""
}

// Path is the way of a message from one node to another, both included, and what it costs; nil: there is none, as far as this node knows.
// From an edge it is the way of the node above it, with a step more.
func (r *Router) Path(from, to string) (path []string, cost uint64) {
	if home := r.table.homeOf(from); home != "" && from != to {
		if path, cost = r.Path(home, to); path == nil {
			return nil, 0
		}
		return append([]string{from}, path...), cost + 1
	}
	table := r.nodes.ways.table.Load()
	path = table.Path(from, to)
	for i := 1; i < len(path); i++ {
		cost += uint64(table.Neighbors(path[i-1])[path[i]])
	}
	return path, cost
}

// Receivers are the nodes whose clients receive from an address now, and how many of this one's do.
func (r *Router) Receivers(address string) (nodes []string, here int) {
	t := r.table
	t.mu.Lock()
	defer t.mu.Unlock()
	a := t.addresses[address]
	if a == nil {
		return nil, 0
	}
	nodes = slices.Clone(a.others.all())
	if here = len(a.clients); here > 0 {
		nodes = append(nodes, t.node)
	}
	slices.Sort(nodes)
	return nodes, here
}
