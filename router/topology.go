package router

import "time"

// Edges returns the names of all edge routers in the network.
func (r *Router) Edges() (all []string) {
	for _, edges := range r.fwd.Table.EdgesByParent() {
		all = append(all, edges...)
	}
	return all
}

// DuplicateEdges returns the edges that appear to be connected to several interior routers, each with the names of these routers.
// That is normal for a few seconds during a failover. If it persists, two edges have the same name.
func (r *Router) DuplicateEdges() map[string][]string { return r.fwd.Table.DuplicateEdges() }

// Receivers returns the routers whose clients receive from an address, and the number of local receivers.
func (r *Router) Receivers(address string) (nodes []string, open int) {
	return r.fwd.Table.Receivers(address)
}

// Nodes returns all interior routers of the network, including this one, sorted by name.
func (r *Router) Nodes() []NodeInfo { return r.peers.Nodes(r.Connected()) }

// Path returns the routers on a message's way between the two named routers, including both ends, and the path's cost. It returns
// nil if no path is known.
func (r *Router) Path(from, to string) (path []string, cost uint64) { return r.peers.Path(from, to) }

// PartitionedSince returns the time since which this edge has been disconnected, or connected to an interior router without a
// quorum. It returns the zero time if neither is the case, or if the router is not an edge.
func (r *Router) PartitionedSince() time.Time {
	if r.uplink == nil {
		return time.Time{}
	}
	return r.uplink.PartitionedSince()
}

// EdgePolicies returns the policies that this edge last received from the cluster. It returns nil if there are none, or if the
// router is not an edge.
func (r *Router) EdgePolicies() Policies {
	if r.uplink == nil {
		return nil
	}
	return r.uplink.CurrentPolicies()
}

// Parent returns the name of this edge's interior router. It returns "" if the edge is disconnected, or if the router is not
// an edge.
func (r *Router) Parent() string {
	if r.uplink == nil {
		return ""
	}
	return r.uplink.Parent()
}

// Connected maps the name of every other known interior router to whether that router is currently reachable.
func (r *Router) Connected() map[string]bool {
	up := r.peers.Connected()
	if r.uplink != nil {
		for _, name := range r.uplink.Reachable() {
			up[name] = true
		}
	}
	return up
}
