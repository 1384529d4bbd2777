package membership

import (
	"cmp"
	"slices"
	"time"
)

// Inventory describes the data directory of a stopped node. When a cluster has lost its quorum, raft.Recover compares the
// inventories of the surviving directories to find the best copy of each Raft group. An Inventory is stored as JSON.
type Inventory struct {
	Cluster   string
	Formation string // identifies one lifetime of the cluster; each recovery or restore starts a new formation
	Directory string // "name/directory ID"
	// NextRun is the incarnation number (the count of starts) that the directory will have at its next start. Seen holds the
	// latest incarnation number that this node knows for each other directory.
	NextRun uint64
	Seen    map[string]uint64 `json:",omitempty"`
	Roster  Roster
	// Copies describes the replicas that the node had when it stopped, by group. If a recovery has since overwritten a replica
	// with another node's copy, Replaced describes that copy.
	Copies   map[uint32]Copy
	Replaced map[uint32]Copy `json:",omitempty"`
	// Commits holds the highest commit index that another member has reported for each group.
	Commits map[uint32]Commit `json:",omitempty"`
}

// Commit is a commit index and the node that reported the index.
type Commit struct {
	Index uint64
	Node  string
}

// Node returns the name of the directory's node.
func (v Inventory) Node() string { return NodeOf(v.Directory) }

// CurrentCopy returns the copy of a group that the directory holds now.
func (v Inventory) CurrentCopy(group uint32) Copy {
	if c, ok := v.Replaced[group]; ok {
		return c
	}
	return v.Copies[group]
}

// Copy describes one replica. The zero value means that the replica is absent.
type Copy struct {
	Replica     string    `json:",omitempty"` // server ID
	Term, Index uint64    `json:",omitempty"` // of the last log entry
	LastWrite   time.Time `json:",omitzero"`  // when the leader wrote that entry; zero if unknown
	Voters      []string  `json:",omitempty"` // server IDs in the latest configuration, committed or not
	Damage      string    `json:",omitempty"` // describes what the replica has lost, or ""
}

// Usable reports whether the copy exists and is not damaged. A usable copy may still be outdated, or may never have caught up.
func (c Copy) Usable() bool { return c.Index > 0 && c.Damage == "" }

// Newer reports whether c is more up to date than other, as in section 5.4.1 of the Raft paper. The term comes first,
// because a deposed leader can have a longer log that lacks committed entries.
func (c Copy) Newer(other Copy) bool {
	return cmp.Or(cmp.Compare(c.Term, other.Term), cmp.Compare(c.Index, other.Index)) > 0
}

// complete reports whether the replica was promoted to a voter, which proves that it had caught up with its leader.
func (c Copy) complete() bool { return c.Usable() && slices.Contains(c.Voters, c.Replica) }
