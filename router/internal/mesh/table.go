package mesh

import (
	"container/heap"
	"maps"
	"slices"
	"sync/atomic"
)

// Table is an immutable snapshot of the shortest paths between routers. Ties are broken by router name, so routers with
// the same link state compute the same trees.
type Table struct {
	self  int
	names []string // sorted
	index map[string]int
	edges [][]edge
	trees []atomic.Pointer[tree] // by the index of the root router in names; computed on demand
}

type edge struct {
	to   int
	cost uint32
}

// tree holds the shortest paths from one router, the root. The slices are indexed like Table.names.
type tree struct {
	parent []int // -1 for the root and for unreachable routers
	cost   []uint64
	next   []int // the next hop from the local router, by destination; -1 if the local router is not on the path
}

func newTable(self string, routers map[string]*router) *Table {
	t := &Table{names: slices.Sorted(maps.Keys(routers)), index: make(map[string]int, len(routers))}
	for i, name := range t.names {
		t.index[name] = i
	}
	t.self = t.index[self]
	t.edges = make([][]edge, len(t.names))
	t.trees = make([]atomic.Pointer[tree], len(t.names))
	for i, name := range t.names {
		for peer, cost := range routers[name].state.Neighbors {
			other, known := t.index[peer]
			if !known {
				continue
			}
			// A link counts only if both ends list each other, because the last state of a dead router still lists neighbors.
			if _, both := routers[peer].state.Neighbors[name]; both {
				t.edges[i] = append(t.edges[i], edge{other, max(cost, 1)})
			}
		}
	}
	return t
}

// Reaches reports whether there is a path to a router.
func (t *Table) Reaches(router string) bool {
	_, _, ok := t.Next(router)
	return ok
}

// Reachable returns the reachable routers, sorted.
func (t *Table) Reachable() []string {
	var all []string
	for i, next := range t.tree(t.self).next {
		if next >= 0 {
			all = append(all, t.names[i])
		}
	}
	return all
}

// Routers returns all known routers, sorted. The list includes this router and unreachable routers.
func (t *Table) Routers() []string { return slices.Clone(t.names) }

// Knows reports whether a router is known, reachable or not.
func (t *Table) Knows(router string) bool {
	_, known := t.index[router]
	return known
}

// Neighbors returns a router's neighbors and the cost of the link to each.
func (t *Table) Neighbors(router string) map[string]uint32 {
	all := map[string]uint32{}
	if i, ok := t.index[router]; ok {
		for _, e := range t.edges[i] {
			all[t.names[e.to]] = e.cost
		}
	}
	return all
}

// Next returns the next hop to a router and the total cost of the path.
func (t *Table) Next(router string) (neighbor string, cost uint64, ok bool) {
	i, known := t.index[router]
	if !known || i == t.self {
		return "", 0, false
	}
	own := t.tree(t.self)
	if own.next[i] < 0 {
		return "", 0, false
	}
	return t.names[own.next[i]], own.cost[i], true
}

// Path returns the path between two routers, including both, or nil if there is none.
func (t *Table) Path(from, to string) []string {
	i, ok := t.index[from]
	j, also := t.index[to]
	if !ok || !also {
		return nil
	}
	path := []string{to}
	tree := t.tree(i)
	for ; j != i; path = append(path, t.names[j]) {
		if j = tree.parent[j]; j < 0 {
			return nil
		}
	}
	slices.Reverse(path)
	return path
}

// Branch is a node of a message's multicast tree.
type Branch struct {
	Router    string
	Recipient bool // the router is a recipient, not only a transit router
	Next      []Branch
}

// MulticastTree returns the tree from this router to the recipients, with one branch per neighbor, and the recipients that are
// unreachable.
//
// Each copy of a message carries a Branch, which transit routers follow instead of consulting their own tables. So even while the
// tables disagree, no recipient gets two copies, no copy loops, and all copies to one recipient take the same path.
func (t *Table) MulticastTree(to []string) (next []Branch, unreachable []string) {
	tree := t.tree(t.self)
	root := &Branch{}
	for _, name := range to {
		if i, ok := t.index[name]; ok && tree.next[i] >= 0 {
			t.branch(root, tree, i).Recipient = true
		} else {
			unreachable = append(unreachable, name)
		}
	}
	return root.Next, unreachable
}

// branch returns a router's branch, creating the branch and any missing ancestors.
func (t *Table) branch(root *Branch, x *tree, router int) *Branch {
	if router == t.self {
		return root
	}
	from := t.branch(root, x, x.parent[router])
	for i := range from.Next {
		if from.Next[i].Router == t.names[router] {
			return &from.Next[i]
		}
	}
	from.Next = append(from.Next, Branch{Router: t.names[router]})
	return &from.Next[len(from.Next)-1]
}

// tree returns the shortest paths from root, computing the tree on first use. Concurrent callers may each compute the same tree.
func (t *Table) tree(root int) *tree {
	if known := t.trees[root].Load(); known != nil {
		return known
	}
	x := t.newTree(root)
	t.trees[root].Store(x)
	return x
}

// newTree runs Dijkstra's algorithm from root.
func (t *Table) newTree(root int) *tree {
	n := len(t.names)
	x := &tree{parent: make([]int, n), cost: make([]uint64, n), next: make([]int, n)}
	for i := range n {
		x.parent[i] = -1
		x.cost[i] = infiniteCost
		x.next[i] = -1
	}
	x.cost[root] = 0
	done := make([]bool, n)
	for q := (&queue{{root, 0}}); q.Len() > 0; {
		at := heap.Pop(q).(queueItem)
		if done[at.router] {
			// This item is outdated, because the router was queued again with a lower cost.
			continue
		}
		done[at.router] = true
		// Find the local router's next hop to at.router. If at.router is a child of the local router in the tree, the next hop is
		// at.router itself. Otherwise the next hop is the same as for the parent.
		switch parent := x.parent[at.router]; {
		case parent == t.self:
			x.next[at.router] = at.router
		case parent >= 0:
			x.next[at.router] = x.next[parent]
		}
		for _, e := range t.edges[at.router] {
			cost := at.cost + uint64(e.cost)
			shorter := cost < x.cost[e.to]
			// Of two equally short paths, choose the parent with the lower index. Indexes are in order of name, so every router
			// makes the same choice.
			winsTie := cost == x.cost[e.to] && at.router < x.parent[e.to]
			if shorter || winsTie {
				if shorter {
					heap.Push(q, queueItem{e.to, cost})
				}
				x.cost[e.to] = cost
				x.parent[e.to] = at.router
			}
		}
	}
	return x
}

const infiniteCost = 1<<64 - 1

// queue is the priority queue of Dijkstra's algorithm.
type queue []queueItem

type queueItem struct {
	router int
	cost   uint64
}

func (q queue) Len() int           { return len(q) }
func (q queue) Less(i, j int) bool { return q[i].cost < q[j].cost }
func (q queue) Swap(i, j int)      { q[i], q[j] = q[j], q[i] }
func (q *queue) Push(x any)        { *q = append(*q, x.(queueItem)) }
func (q *queue) Pop() any {
	old := *q
	x := old[len(old)-1]
	*q = old[:len(old)-1]
	return x
}
