package membership

import (
	"cmp"
	"slices"
	"time"
)

// Inventory describes a data directory that no node is using. It is stored as JSON.
type Inventory struct {
	Cluster   string
	Formation string // its ID
	Directory string // "name/directory ID"
	// NextRun is the incarnation number that the directory has at its next start. Seen holds the latest one that it knows
	// of each other directory.
	NextRun uint64
	Seen    map[string]uint64 `json:",omitempty"`
	Roster  Roster
	// Copies holds the replicas that the node had when it stopped, by group. Replaced holds what a recovery has put in
	// their place since.
	Copies   map[uint32]Copy
	Replaced map[uint32]Copy `json:",omitempty"`
	// Commits holds the highest commit that another member has reported for each group.
	Commits map[uint32]Commit `json:",omitempty"`
}

// Commit is a commit index and the node that has reported it.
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

// Copy describes one replica. The zero value is an absent one.
type Copy struct {
	Replica     string    `json:",omitempty"` // server ID
	Term, Index uint64    `json:",omitempty"` // of the last entry
	LastWrite   time.Time `json:",omitzero"`  // when the leader wrote that entry; zero if unknown
	Voters      []string  `json:",omitempty"` // server IDs in the latest configuration, committed or not
	Damage      string    `json:",omitempty"` // what the replica has lost
}

// Usable reports whether the copy exists and is not damaged. It may still be partial or old.
func (c Copy) Usable() bool { return c.Index > 0 && c.Damage == "" }

// Newer reports whether c is more up to date than other, as in section 5.4.1 of the Raft paper. The term comes first,
// because a deposed leader can have a longer log that lacks committed entries.
func (c Copy) Newer(other Copy) bool {
	return cmp.Or(cmp.Compare(c.Term, other.Term), cmp.Compare(c.Index, other.Index)) > 0
}

// complete reports whether the replica was promoted, which happens only once it has caught up.
func (c Copy) complete() bool { return c.Usable() && slices.Contains(c.Voters, c.Replica) }
