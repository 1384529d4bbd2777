package table

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
)

// parent is an interior router's claim that an edge router is attached to it. An edge takes no part in routing and connects to
// one interior router at a time, so messages for the edge must go through that router.
//
// Several routers can claim one edge, because after a failover the previous router may not have noticed yet that the edge has
// left. The claim with the latest attach time wins.
type parent struct {
	node  string
	since uint64 // the attach time, by the edge's clock
}

// SetParent records an interior router's claim that an edge has been attached there since the given time. A time of 0 removes the
// claim.
func (t *Table) SetParent(edge, node string, since uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.setParentLocked(edge, node, since)
	t.redirectLocked(edge)
}

func (t *Table) setParentLocked(edge, node string, since uint64) {
	all := slices.DeleteFunc(slices.Clone(t.parents[edge]), func(p parent) bool { return p.node == node })
	if since != 0 {
		all = append(all, parent{node, since})
		slices.SortFunc(all, func(a, b parent) int { return cmp.Compare(a.since, b.since) })
	}
	t.parents[edge] = all
	if len(all) == 0 {
		delete(t.parents, edge)
	}
}

// SetEdgeLink records that an edge has been attached to this router since the given time. A time of 0 means that the edge has
// detached. This router's claim is then removed, and so is the link, unless a newer link has replaced it.
func (t *Table) SetEdgeLink(edge string, link *neighbor.Link, since uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.setParentLocked(edge, t.cfg.Node, since)
	if since != 0 {
		t.edges[edge] = link
	} else if t.edges[edge] == link {
		delete(t.edges, edge)
	}
	t.redirectLocked(edge)
}

// redirectLocked recomputes the routes to the temporary (reply) addresses that an edge has created, after the edge's parent may
// have changed.
func (t *Table) redirectLocked(edge string) {
	for a := range t.peerLinked {
		if a.TempOwner == edge {
			t.routeLocked(a)
		}
	}
}

// linkLocked returns the link to node, or to node's parent if node is an edge that is attached elsewhere. The result may be nil.
func (t *Table) linkLocked(node string) *neighbor.Link {
	return cmp.Or(t.cfg.Paths.Link(node), t.edges[node], t.cfg.Paths.Link(t.parentLocked(node)))
}

// ParentOf returns the interior router that an edge is attached to, or "" if none is known.
func (t *Table) ParentOf(edge string) string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.parentLocked(edge)
}

// EdgesByParent returns the sorted names of the network's edges, by interior router.
func (t *Table) EdgesByParent() map[string][]string {
	t.mu.Lock()
	defer t.mu.Unlock()
	by := map[string][]string{}
	for edge := range t.parents {
		node := t.parentLocked(edge)
		by[node] = append(by[node], edge)
	}
	for _, edges := range by {
		slices.Sort(edges)
	}
	return by
}

// DuplicateEdges maps each edge that several reachable routers claim to the names of these routers. Either the edge is failing
// over, or two edges have the same name.
func (t *Table) DuplicateEdges() map[string][]string {
	t.mu.Lock()
	defer t.mu.Unlock()
	all := map[string][]string{}
	for edge, parents := range t.parents {
		var nodes []string
		for _, p := range parents {
			if p.node == t.cfg.Node || t.cfg.Paths.Link(p.node) != nil {
				nodes = append(nodes, p.node)
			}
		}
		if len(nodes) > 1 {
			slices.Sort(nodes)
			all[edge] = nodes
		}
	}
	return all
}

func (t *Table) parentLocked(edge string) string {
	if all := t.parents[edge]; len(all) > 0 {
		return all[len(all)-1].node
	}
	return ""
}

// EdgeLink returns the link to an attached edge, or nil.
func (t *Table) EdgeLink(edge string) *neighbor.Link {
	if edge == "" {
		// Callers pass the owner of a temporary address, which is empty for an ordinary address. That common case skips the lock.
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.edges[edge]
}
