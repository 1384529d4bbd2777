package raft

// Formation identifies one life of a cluster: from its first start, a recovery or a restore, until the next.
type Formation struct {
	ID string
	// Generation is 0 for a cluster that formed from empty directories. Recover sets it above that of every
	// predecessor, to the first term of the new formation.
	Generation uint64
	// Predecessors holds the IDs of the formations that this one has replaced, oldest first. It must not be modified.
	Predecessors []string
}

// Formation returns the formation that this node belongs to. The ID is empty until it has formed or joined a cluster.
func (n *Node) Formation() Formation { return n.record().Membership.formation() }

func (m membership) formation() Formation {
	return Formation{ID: m.Formation, Generation: m.Generation, Predecessors: m.Predecessors}
}
