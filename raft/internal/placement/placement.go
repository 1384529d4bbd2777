// Package placement decides which nodes store each Raft group, and which node leads the group. The functions are pure: the same
// arguments give the same result, and no argument is modified.
//
// # Terms
//
//   - layout: the nodes that store each group ([Layout]).
//   - move: one replica's change of node ([Move]). Here, merely adding or merely removing a replica also counts as a move.
//   - failure domain: a node's zone, or the node alone if it has no zone.
//   - network: the graph of a minimum-cost flow problem (flow.go), not a network of routers. One unit of flow stands for one
//     replica or one leader.
package placement

import (
	"cmp"
	"maps"
	"slices"
)

// Node is a member that can store replicas.
type Node struct {
	Name string
	Zone string // "" if the node fails independently of all others
}

// failureDomain returns a key that is equal for nodes that may fail together.
func (n Node) failureDomain() Node {
	if n.Zone == "" {
		return n
	}
	return Node{Zone: n.Zone}
}

// Layout holds the sorted names of the nodes that store each group, by group ID.
type Layout map[uint32][]string

// groups returns the sorted IDs of the groups.
func (l Layout) groups() []uint32 { return slices.Sorted(maps.Keys(l)) }

// The costs that Plan and Leaders minimize. Each cost exceeds any possible sum of the smaller costs, for up to 4,096 groups on 15
// nodes, so the goals have a strict priority.
const (
	changeCost = 1       // for copying a replica, or choosing a leader other than the default
	loadCost   = 1 << 16 // A replica or leader costs this much for each one already on its node.
	zoneCost   = 1 << 48 // A replica costs this much for each replica of its group already in its zone.
)

// Plan returns the best layout that puts each group of current on the given number of nodes, or on all nodes if there are fewer.
// current may also name nodes that are not in nodes. The goals are, in this order:
//
//  1. The replicas of a group are spread over the zones as evenly as possible.
//  2. The replicas of all groups are spread over the nodes as evenly as possible.
//  3. As few replicas as possible are copied.
//
// For example, 4 groups with 3 replicas each are on 3 nodes without zones. When a fourth node is added, Plan moves one replica
// off each old node, so that every node has 3.
//
// Placing one group at a time on the emptiest nodes would be simpler, but can miss the last two goals: the emptiest node may
// already have a replica of the group, and cannot take a second. So Plan solves a minimum-cost flow, in which a unit is a
// replica:
//
//	group --> the group's share of a zone --> node --> sink
func Plan(current Layout, nodes []Node, replicas int) Layout {
	nodes = slices.SortedFunc(slices.Values(nodes), func(a, b Node) int { return cmp.Compare(a.Name, b.Name) })
	a := newAssignment()
	for _, group := range current.groups() {
		source := a.addVertex()
		shares := map[Node]vertex{}
		for _, node := range nodes {
			domain := node.failureDomain()
			if _, ok := shares[domain]; !ok {
				shares[domain] = a.addVertex()
				a.addEdge(&edge{from: source, to: shares[domain], capacity: replicas, costIncrease: zoneCost})
			}
			a.offer(group, shares[domain], node.Name, slices.Contains(current[group], node.Name))
		}
		for range min(replicas, len(nodes)) {
			a.send(source, a.sink)
		}
	}
	return a.result()
}

// Leaders chooses a leader for each group among the group's nodes, so that the leaders are spread as evenly as possible. Where
// that leaves a choice, a group gets its DefaultLeader. Every group must have a node.
func Leaders(l Layout) map[uint32]string {
	a := newAssignment()
	for _, group := range l.groups() {
		source := a.addVertex()
		for _, node := range l[group] {
			a.offer(group, source, node, node == DefaultLeader(group, l[group]))
		}
		a.send(source, a.sink)
	}
	leaders := map[uint32]string{}
	for group, nodes := range a.result() {
		leaders[group] = nodes[0]
	}
	return leaders
}

// DefaultLeader assigns leaders round-robin by group ID, which spreads the leaders evenly if all groups have the same sorted
// nodes.
func DefaultLeader(group uint32, nodes []string) string { return nodes[group%uint32(len(nodes))] }

// assignment is a flow network in which groups choose nodes, and each choice of a node makes that node more expensive.
type assignment struct {
	network
	sink    vertex
	nodes   map[string]vertex
	choices []choice
}

// choice is an edge that carries a unit if the group has chosen the node.
type choice struct {
	group uint32
	node  string
	edge  *edge
}

func newAssignment() *assignment {
	a := &assignment{nodes: map[string]vertex{}}
	a.sink = a.addVertex()
	return a
}

// offer adds an edge that lets a group choose a node at most once. The choice costs changeCost unless it is preferred.
func (a *assignment) offer(group uint32, from vertex, node string, preferred bool) {
	if _, ok := a.nodes[node]; !ok {
		a.nodes[node] = a.addVertex()
		a.addEdge(&edge{from: a.nodes[node], to: a.sink, capacity: unlimited, costIncrease: loadCost})
	}
	e := &edge{from: from, to: a.nodes[node], capacity: 1}
	if !preferred {
		e.firstCost = changeCost
	}
	a.addEdge(e)
	a.choices = append(a.choices, choice{group, node, e})
}

// result returns the chosen nodes of each group, in the order of the calls of offer.
func (a *assignment) result() Layout {
	l := Layout{}
	for _, c := range a.choices {
		if c.edge.flow > 0 {
			l[c.group] = append(l[c.group], c.node)
		}
	}
	return l
}
