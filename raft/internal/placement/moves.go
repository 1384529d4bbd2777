package placement

import (
	"maps"
	"slices"
)

// Move takes one replica of a group from one node to another.
type Move struct {
	Group uint32
	From  string `json:",omitempty"` // "" if the group gains a replica
	To    string `json:",omitempty"` // "" if the group loses a replica
}

// Reverse returns the move that undoes m.
func (m Move) Reverse() Move { return Move{Group: m.Group, From: m.To, To: m.From} }

// After returns the layout that results from the moves.
func (l Layout) After(moves ...Move) Layout {
	next := maps.Clone(l)
	for _, m := range moves {
		nodes := without(next[m.Group], m.From)
		if m.To != "" {
			nodes = append(nodes, m.To)
		}
		slices.Sort(nodes)
		next[m.Group] = nodes
	}
	return next
}

// Moves returns the moves that turn current into target, ordered by group. nodes gives the zones.
func Moves(current, target Layout, nodes []Node) (moves []Move) {
	zones := map[string]string{}
	for _, n := range nodes {
		zones[n.Name] = n.Zone
	}
	for _, group := range target.groups() {
		sources := without(current[group], target[group]...)
		destinations := without(target[group], current[group]...)
		add := func(from, to string) {
			moves = append(moves, Move{Group: group, From: from, To: to})
			sources = without(sources, from)
			destinations = without(destinations, to)
		}
		// Pair sources and destinations in the same zone first. Otherwise a replica could arrive in a zone before a later move
		// takes the old replica out, and the group would have two replicas there meanwhile.
		for _, to := range destinations {
			sharesZone := func(from string) bool { return zones[to] != "" && zones[from] == zones[to] }
			if i := slices.IndexFunc(sources, sharesZone); i >= 0 {
				add(sources[i], to)
			}
		}
		for len(sources) > 0 || len(destinations) > 0 {
			add(first(sources), first(destinations))
		}
	}
	return moves
}

// Retarget finds another destination for an urgent move, such as a move off a leaving node, whose destination m.To is not usable
// now. The new destination must spread the group over the zones as well as m.To does. If there is none, m is returned unchanged.
// after is the layout with m already applied, and target is the layout that all planned moves lead to.
func Retarget(m Move, after, target Layout, nodes []Node, usable func(node string) bool) Move {
	domains := map[string]Node{}
	for _, n := range nodes {
		domains[n.Name] = n.failureDomain()
	}
	neighbors := map[Node]int{} // the group's other replicas, by failure domain
	for _, name := range without(after[m.Group], m.To) {
		neighbors[domains[name]]++
	}
	var candidates []string
	for _, n := range nodes {
		spreadsAsWell := neighbors[domains[n.Name]] <= neighbors[domains[m.To]]
		if spreadsAsWell && !slices.Contains(after[m.Group], n.Name) && usable(n.Name) {
			candidates = append(candidates, n.Name)
		}
	}
	if len(candidates) == 0 {
		return m
	}
	cost := func(name string) int {
		if slices.Contains(target[m.Group], name) {
			return -1 // prefer a node that will store the group in the final layout anyway
		}
		return after.replicasOn(name)
	}
	m.To = slices.MinFunc(candidates, func(a, b string) int { return cost(a) - cost(b) })
	return m
}

func (l Layout) replicasOn(node string) (count int) {
	for _, nodes := range l {
		if slices.Contains(nodes, node) {
			count++
		}
	}
	return count
}

// without returns a copy of names without the unwanted names.
func without(names []string, unwanted ...string) []string {
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(unwanted, name) })
}

// first returns the first name, or "" if there is none.
func first(names []string) string {
	if len(names) == 0 {
		return ""
	}
	return names[0]
}
