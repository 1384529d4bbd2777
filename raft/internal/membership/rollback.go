package membership

import (
	"errors"
	"maps"
)

// A data directory can be rolled back to an older copy, for example by reverting a virtual machine. The directory's replicas then
// forget entries that they have acknowledged, and votes that they have cast, so committed entries may survive on only one disk.
// Peers distinguish a rollback from a restart in two ways:
//
//   - Each open of a directory increments its incarnation number, and peers persist the highest number seen. A copy taken while
//     the node was stopped comes back with a number that was already used.
//   - Each replica reports the durable term and last index that it had when opened. A copy taken while the node was running comes
//     back with the next incarnation number, like a restart, but with a lower term or a shorter log than the peers have observed.
//     For example, a replica that reported commit index 900 reopens with a log that ends at 700.
//
// A rollback goes unnoticed if it loses only entries that the replica did not yet know to be committed, or if the peers have lost
// their observations. A node persists its observations of a peer on losing contact with that peer.

// DurableState is the state of a replica on disk.
type DurableState struct {
	Term uint64
	Last uint64 // the last index of the log or of the snapshot
}

// Observation is the highest term and commit index that a replica has reported. Neither may ever decrease.
type Observation struct {
	Replica string
	Term    uint64
	Commit  uint64
}

// Observations holds the observations of one directory, by group.
type Observations map[uint32]Observation

var (
	// ErrRolledBack means that a directory was rolled back. The text is part of the protocol and must not change, because a
	// refused node recognizes the error by its text.
	ErrRolledBack = errors.New("this data directory is an older copy, and has lost entries that it acknowledged: " +
		"move it away and start with an empty directory")
	// ErrUnverified means that a status does not show yet whether the directory was rolled back. This text is part of the
	// protocol too.
	ErrUnverified = errors.New("the restarted node has not reported all of its groups yet")
)

// Check compares the status of a new incarnation with the observations of its directory. It returns nil,
// ErrRolledBack or ErrUnverified. reported is nil if there is no status yet. shards is this node's raft.Config.Shards.
func (k Observations) Check(reported *NodeStatus, shards uint32) error {
	if reported == nil && len(k) > 0 {
		return ErrUnverified
	}
	for group, known := range k {
		g := reported.Group(group)
		isSurplus := shards != 0 && reported.Shards == shards && group > shards
		switch {
		case g == nil && isSurplus:
			// An earlier run of the peer had too many shards. Both nodes agree that this group does not exist, so do not wait for
			// a report. The observation is kept in case the group reappears.
		case g == nil:
			return ErrUnverified
		case g.Replica != known.Replica || g.Opened == nil: // a new or damaged replica, so there is nothing to compare
		case g.Opened.Term < known.Term || g.Opened.Last < known.Commit:
			// The log is compared with the observed commit index, not with an earlier last index, because uncommitted entries may
			// legitimately be truncated.
			return ErrRolledBack
		}
	}
	return nil
}

// With returns a copy of k that includes the terms and commit indexes in a status of the directory.
func (k Observations) With(s *NodeStatus) Observations {
	next := make(Observations, len(k))
	maps.Copy(next, k)
	for _, g := range s.Groups {
		current := Observation{Replica: g.Replica, Term: g.Term, Commit: g.Commit}
		if previous := next[g.ID]; previous.Replica == current.Replica {
			current.Term = max(current.Term, previous.Term)
			current.Commit = max(current.Commit, previous.Commit)
		}
		next[g.ID] = current
	}
	return next
}
