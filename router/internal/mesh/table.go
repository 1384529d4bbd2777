package mesh

import (
	"container/heap"
	"maps"
	"slices"
	"sync/atomic"
)

// Table is the shortest ways between routers, as one of them sees them at a moment. It never changes. Routers that have heard the same have the same
// trees: the shortest ways from a router to all others, and of several that are equally short those by the neighbours whose names come first.
type Table struct {
	self  int
	names []string // sorted
	index map[string]int
	edges [][]edge
	trees []atomic.Pointer[tree] // by root, made when they are asked for
}

type edge struct {
	to   int
	cost uint32
}

// tree is the shortest ways from one router.
type tree struct {
	parent []int // -1: the root, or not reached
	cost   []uint64
	next   []int // where this router sends on what is for another one; -1: it is not on the way
}

func newTable(self string, routers map[string]*router) *Table {
	t := &Table{names: slices.Sorted(maps.Keys(routers)), index: make(map[string]int, len(routers))}
	for i, name := range t.names {
		t.index[name] = i
	}
	t.self = t.index[self]
	t.edges, t.trees = make([][]edge, len(t.names)), make([]atomic.Pointer[tree], len(t.names))
	for i, name := range t.names {
		for peer, cost := range routers[name].state.Neighbours {
			other, known := t.index[peer]
			if !known {
				continue
			}
			if _, both := routers[peer].state.Neighbours[name]; both {
				t.edges[i] = append(t.edges[i], edge{other, max(cost, 1)})
			}
		}
	}
	return t
}

// Reaches tells whether there is a way to a router.
func (t *Table) Reaches(router string) bool {
	_, _, ok := t.Next(router)
	return ok
}

// Reached is all routers that there is a way to, sorted.
func (t *Table) Reached() []string {
	var all []string
	for i, next := range t.tree(t.self).next {
		if next >= 0 {
			all = append(all, t.names[i])
		}
	}
	return all
}

// Routers is all that are known, reached or not, this one too, sorted.
func (t *Table) Routers() []string { return slices.Clone(t.names) }

// Knows tells whether a router has been heard of, reached or not.
func (t *Table) Knows(router string) bool {
	_, known := t.index[router]
	return known
}

// Neighbours is a router's, with what it says that the way to each costs.
func (t *Table) Neighbours(router string) map[string]uint32 {
	all := map[string]uint32{}
	if i, ok := t.index[router]; ok {
		for _, e := range t.edges[i] {
			all[t.names[e.to]] = e.cost
		}
	}
	return all
}

// Next is the neighbour by whom a router is reached, and what the way costs in all.
func (t *Table) Next(router string) (neighbour string, cost uint64, ok bool) {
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

// Path is the way from one router to another, both included; nil: there is none.
func (t *Table) Path(from, to string) []string {
	i, ok := t.index[from]
	j, also := t.index[to]
	if !ok || !also {
		return nil
	}
	path, tree := []string{to}, t.tree(i)
	for ; j != i; path = append(path, t.names[j]) {
		if j = tree.parent[j]; j < 0 {
			return nil
		}
	}
	slices.Reverse(path)
	return path
}

// Branch is a router on a message's way, and where that goes on from there.
type Branch struct {
	Router string
	For    bool // the message is for this one, and does not only pass it
	Next   []Branch
}

// Spread says how a message goes from this router to others: one copy to each neighbour by whom some are reached, with its whole way. Whoever hands a copy on keeps to that,
// whatever he believes of the ways himself: so nobody is in two copies, none runs in a circle, and all that go to one router stay behind each other until this one says otherwise.
func (t *Table) Spread(to []string) (next []Branch, lost []string) {
	tree, root := t.tree(t.self), &Branch{}
	for _, name := range to {
		if i, ok := t.index[name]; ok && tree.next[i] >= 0 {
			t.branch(root, tree, i).For = true
		} else {
			lost = append(lost, name)
		}
	}
	return root.Next, lost
}

// branch finds a router's, or makes it, with all in front of it.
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

// tree finds the shortest ways from a router. Two goroutines may both do it, and find the same.
func (t *Table) tree(root int) *tree {
	if known := t.trees[root].Load(); known != nil {
		return known
	}
	x := t.newTree(root)
	t.trees[root].Store(x)
	return x
}

func (t *Table) newTree(root int) *tree {
	n := len(t.names)
	x := &tree{parent: make([]int, n), cost: make([]uint64, n), next: make([]int, n)}
	for i := range n {
		x.parent[i], x.cost[i], x.next[i] = -1, far, -1
	}
	x.cost[root] = 0
	done := make([]bool, n)
	for q := (&queue{{root, 0}}); q.Len() > 0; {
		at := heap.Pop(q).(place)
		if done[at.router] {
			continue
		}
		done[at.router] = true
		switch parent := x.parent[at.router]; {
		case parent == t.self:
			x.next[at.router] = at.router
		case parent >= 0:
			x.next[at.router] = x.next[parent]
		}
		for _, e := range t.edges[at.router] {
			cost := at.cost + uint64(e.cost)
			if cost < x.cost[e.to] || cost == x.cost[e.to] && at.router < x.parent[e.to] {
				if cost < x.cost[e.to] {
					heap.Push(q, place{e.to, cost})
				}
				x.cost[e.to], x.parent[e.to] = cost, at.router
			}
		}
	}
	return x
}

const far = 1<<64 - 1

// queue is routers to go on from, the nearest first.
type queue []place

type place struct {
	router int
	cost   uint64
}

func (q queue) Len() int           { return len(q) }
func (q queue) Less(i, j int) bool { return q[i].cost < q[j].cost }
func (q queue) Swap(i, j int)      { q[i], q[j] = q[j], q[i] }
func (q *queue) Push(x any)        { *q = append(*q, x.(place)) }
func (q *queue) Pop() any {
	old := *q
	x := old[len(old)-1]
	*q = old[:len(old)-1]
	return x
}
