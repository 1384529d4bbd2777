package placement

import (
	"math"
	"slices"
)

// network finds the cheapest assignment of Raft groups to nodes, which the type assignment expresses as a flow problem. It
// computes a minimum-cost flow by successive shortest paths (Ahuja, Magnanti and Orlin, "Network Flows", sections 9.7 and 14.4).
// After each call of send, the flow is the cheapest way to route all units sent so far.
type network struct {
	vertices int
	edges    []*edge
}

type vertex int

const unlimited = math.MaxInt

// edge carries up to capacity units. The first unit costs firstCost, and each further unit costs costIncrease more than the
// previous unit.
type edge struct {
	from, to                vertex
	capacity, flow          int
	firstCost, costIncrease int64
}

// cost returns the cost of one more unit if the edge carries flow units.
func (e *edge) cost(flow int) int64 { return e.firstCost + int64(flow)*e.costIncrease }

func (n *network) addVertex() vertex {
	n.vertices++
	return vertex(n.vertices - 1)
}

func (n *network) addEdge(e *edge) { n.edges = append(n.edges, e) }

// send adds one unit on the cheapest path from source to sink, which must exist.
func (n *network) send(source, sink vertex) {
	lastEdge := n.cheapestPaths(source)
	for v := sink; v != source; {
		e := lastEdge[v]
		if e.to == v {
			e.flow++
			v = e.from
		} else {
			// The path uses this edge backwards, which reroutes an earlier unit.
			e.flow--
			v = e.to
		}
	}
}

// cheapestPaths returns the last edge of the cheapest path from source to each vertex. It uses the Bellman-Ford algorithm,
// because using an edge backwards has a negative cost.
func (n *network) cheapestPaths(source vertex) []*edge {
	const unreached = math.MaxInt64
	distance := slices.Repeat([]int64{unreached}, n.vertices)
	distance[source] = 0
	lastEdge := make([]*edge, n.vertices)
	improved := true
	relax := func(e *edge, from, to vertex, cost int64) {
		if distance[from] != unreached && distance[from]+cost < distance[to] {
			distance[to] = distance[from] + cost
			lastEdge[to] = e
			improved = true
		}
	}
	for improved {
		improved = false
		for _, e := range n.edges {
			if e.flow < e.capacity {
				relax(e, e.from, e.to, e.cost(e.flow))
			}
			if e.flow > 0 {
				relax(e, e.to, e.from, -e.cost(e.flow-1))
			}
		}
	}
	return lastEdge
}
