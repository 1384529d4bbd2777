package forward

import (
	"cmp"
	"slices"
)

// parent is a node that says that an edge is below it.
type parent struct {
	node  string
	since uint64 // by the edge's clock: the latest is right, and the others have not noticed yet that it has left
}

// SetParent notes that an edge is below another node since then; 0: it is not.
func (t *Table) SetParent(edge, node string, since uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.setParentLocked(edge, node, since)
	t.redirectLocked(edge)
}

func (t *Table) setParentLocked(edge, node string, since uint64) {
	all := slices.DeleteFunc(slices.Clone(t.parents[edge]), func(h parent) bool { return h.node == node })
	if since != 0 {
		all = append(all, parent{node, since})
		slices.SortFunc(all, func(a, b parent) int { return cmp.Compare(a.since, b.since) })
	}
	if t.parents[edge] = all; len(all) == 0 {
		delete(t.parents, edge)
	}
}

// SetEdgeQueue sets the link to an edge below this node since then; 0: it is no longer there, but there may be another one under its name.
func (t *Table) SetEdgeQueue(edge string, link *SendQueue, since uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.setParentLocked(edge, t.node, since)
	if since != 0 {
		t.queues[edge] = link
	} else if t.queues[edge] == link {
		delete(t.queues, edge)
	}
	t.redirectLocked(edge)
}

// redirectLocked finds anew where temporary addresses of an edge are.
func (t *Table) redirectLocked(edge string) {
	for _, a := range t.addresses {
		if a.tempOwner == edge {
			t.routeLocked(a)
		}
	}
}

// queueLocked is the link to another node, or to the node that it is below; nil: there is none.
func (t *Table) queueLocked(node string) *SendQueue {
	if o := t.queues[node]; o != nil {
		return o
	}
	return t.queues[t.parentLocked(node)]
}

// ParentOf is the node that an edge is below; "": there is none, as far as is known.
func (t *Table) ParentOf(edge string) string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.parentLocked(edge)
}

// EdgesByParent lists the edges of the network, by the node that each is below, in order.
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

// DuplicateEdges lists edges that are below several nodes, all of which can be reached from here: they are moving at this moment, or two of them have one name.
func (t *Table) DuplicateEdges() map[string][]string {
	t.mu.Lock()
	defer t.mu.Unlock()
	all := map[string][]string{}
	for edge, homes := range t.parents {
		var nodes []string
		for _, h := range homes {
			if h.node == t.node || t.queues[h.node] != nil {
				nodes = append(nodes, h.node)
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

// edgeQueueFor is the link to the edge below this node at which a temporary address was made; nil: it is none of these.
func (t *Table) edgeQueueFor(name string) *SendQueue {
	edge := TemporaryOwner(name)
	if edge == "" {
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if o := t.queues[edge]; o != nil && o.Edge {
		return o
	}
	return nil
}
