package forward

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/internal/naming"
)

// parent is an interior router that claims an edge.
type parent struct {
	node  string
	since uint64 // attach time by the edge's clock; routers with earlier claims have not noticed yet that it left
}

// SetParent records that an edge attached to another router at since. If since is 0, it removes that router's claim.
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

// SetEdgeQueue records that an edge attached to this router at since, with its send queue. If since is 0, it
// removes this router's claim, and the queue unless another has since been registered under that name.
func (t *Table) SetEdgeQueue(edge string, queue *SendQueue, since uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.setParentLocked(edge, t.node, since)
	if since != 0 {
		t.queues[edge] = queue
	} else if t.queues[edge] == queue {
		delete(t.queues, edge)
	}
	t.redirectLocked(edge)
}

// redirectLocked reroutes the temporary addresses of an edge.
func (t *Table) redirectLocked(edge string) {
	for _, a := range t.addresses {
		if a.tempOwner == edge {
			t.routeLocked(a)
		}
	}
}

// queueLocked returns the queue to a router, or to its parent if it is an edge attached elsewhere. It may return nil.
func (t *Table) queueLocked(node string) *SendQueue {
	return cmp.Or(t.queues[node], t.queues[t.parentLocked(node)])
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

// DuplicateEdges returns the edges that several reachable routers claim, with those routers. Either the edge is failing
// over, or two edges have the same name.
func (t *Table) DuplicateEdges() map[string][]string {
	t.mu.Lock()
	defer t.mu.Unlock()
	all := map[string][]string{}
	for edge, parents := range t.parents {
		var nodes []string
		for _, p := range parents {
			if p.node == t.node || t.queues[p.node] != nil {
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

// edgeQueueFor returns the queue to the attached edge that created a temporary address, or nil.
func (t *Table) edgeQueueFor(name string) *SendQueue {
	edge := naming.TemporaryOwner(name)
	if edge == "" {
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if q := t.queues[edge]; q != nil && q.Edge {
		return q
	}
	return nil
}
