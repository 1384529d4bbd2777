package raft

import "slices"

// Raft has connections of its own. Those who use a group come to its leader by another network (Config.Reaches), which can
// fail alone: then the leader keeps its followers and serves nobody, and no election would ever end that. So each node tells in
// its status whom it misses there, and a voter that is in touch with no majority is stranded: see balance.go.

// unreached are the peers that this node has no way to, in the network of Config.Reaches.
func (n *Node) unreached() (names []string) {
	for _, name := range n.names {
		if name != n.Name() && !n.cfg.Reaches(name) {
			names = append(names, name)
		}
	}
	return names
}

// cuts is, by node, whom that one does not reach.
type cuts map[string][]string

// cuts is what this node sees, and what its live peers have told.
func (n *Node) cuts() cuts {
	c := cuts{n.Name(): n.unreached()}
	for _, name := range n.names {
		if s, _, _, live := n.heardOf(name); live {
			c[name] = s.Unreached
		}
	}
	return c
}

// stranded tells whether a node is in touch with no majority of voters, itself counted. Two are out of touch as soon as either says so:
// of a cut in one direction, only the one who hears nothing knows.
func (c cuts) stranded(node string, voters []string) bool {
	inTouch := 0
	for _, v := range voters {
		if !slices.Contains(c[node], v) && !slices.Contains(c[v], node) {
			inTouch++
		}
	}
	return inTouch <= len(voters)/2
}
