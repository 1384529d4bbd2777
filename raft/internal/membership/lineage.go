package membership

import (
	"cmp"
	"slices"

	hraft "github.com/hashicorp/raft"
)

// Recovery and restore create new formations at the addresses of old ones, whose members may return. Replicas of two
// formations never exchange entries or votes (see package stream). That is not enough, because both could accept
// messages. So when two formations meet, one supersedes the other:
//
//   - A recovered formation supersedes its predecessors.
//   - Two formations are rivals if they have a common predecessor, or if a recovery or a restore has given both a member
//     with the same name and address. A recovered node that no other has joined yields to a rival that others have joined.
//     Otherwise the later one wins. A formation that started from empty directories never wins against a recovered one.
//
// Two rules protect a working cluster from a mistaken recovery:
//
//   - A recovered node is pending until it has polled its peers and listened for strangers, and all nodes ignore it. If a
//     predecessor still has a leader, the recovered node yields instead. Since it reports the end of this state only after
//     it has synced it, the two never yield to each other.
//   - A node disowns a formation that was recovered from a directory that it knows to be removed or replaced. It never
//     yields to that formation, whose members yield to it instead while it has a leader.
//
// A superseded directory is fenced: it is excluded for good, and retains its files. If it has no data, it follows the
// winner instead.
//
// Only a response from a peer's address can supersede a node, or a request on an authenticated connection.

// Survivor describes the directory that a formation was recovered from.
type Survivor struct {
	Directory string // "name/directory ID"
	Since     uint64 `json:",omitempty"` // see Peer.Since
	Config    uint64 `json:",omitempty"` // the index of the latest configuration that it had of RosterGroup
}

// RemovedIn reports whether the survivor's node was removed in r, even if its name has been added again.
func (s Survivor) RemovedIn(r Roster) bool {
	if p, ok := r.Node(NodeOf(s.Directory)); ok {
		// The name is listed. A higher Since means that it was removed and then added again.
		return p.Since > s.Since
	}
	// A Roster from before the survivor was added may record the removal of an earlier node with that name.
	return r.Version > s.Since && slices.Contains(r.Removed, NodeOf(s.Directory))
}

// ReplacedIn reports whether the configuration at index is newer than the survivor's, and has another directory in its
// place.
func (s Survivor) ReplacedIn(c hraft.Configuration, index uint64) bool {
	return index > s.Config && slices.ContainsFunc(c.Servers, func(server hraft.Server) bool {
		directory := DirectoryOf(string(server.ID))
		return directory != s.Directory && NodeOf(directory) == NodeOf(s.Directory)
	})
}

// Fork returns the recovery by which m has left the history of other: the formation that was recovered, and the
// directory.
func (m Membership) Fork(other Membership) (formation string, s Survivor, ok bool) {
	if m.Formation == other.Formation || other.Succeeds(m) {
		// other is m or descends from it, so m has not left its history.
		return "", Survivor{}, false
	}
	// The histories part at the newest formation that both contain.
	for i, id := range slices.Backward(m.Predecessors) {
		if i < len(m.Survivors) && (id == other.Formation || slices.Contains(other.Predecessors, id)) {
			return id, m.Survivors[i], true
		}
	}
	return "", Survivor{}, false
}

// Succeeds reports whether m was recovered from old, directly or not.
func (m Membership) Succeeds(old Membership) bool {
	return slices.Contains(m.Predecessors, old.Formation)
}

// SharesPredecessor reports whether both formations descend from the same one.
func (m Membership) SharesPredecessor(other Membership) bool {
	return slices.ContainsFunc(m.Predecessors, func(id string) bool { return slices.Contains(other.Predecessors, id) })
}

// Supersedes reports whether a member of another formation must yield to m. claimed means that m's Roster has the name
// and address of that member. Two formations never supersede each other.
func (m Membership) Supersedes(other Membership, claimed bool) bool {
	switch {
	case m.Pending:
		// m may be a mistaken recovery, so it fences no node until it is confirmed.
		return false
	case m.Succeeds(other):
		return true
	case other.Succeeds(m):
		return false
	case !m.SharesPredecessor(other) && (!claimed || m.Generation == other.Generation):
		// Formations without a common history are rivals only if m claims the member's name and address, and a recovery
		// or a restore has made one of them later. Two that formed from empty directories both have generation 0.
		return false
	case m.NoPeerJoined != other.NoPeerJoined && m.Generation > 0 && other.Generation > 0:
		// Both rivals were recovered or restored. The one that other nodes have joined wins, even if it is the earlier.
		return other.NoPeerJoined
	}
	// The later rival wins. The ID breaks a tie, so that both sides reach the same result.
	return cmp.Or(cmp.Compare(m.Generation, other.Generation), cmp.Compare(m.Formation, other.Formation)) > 0
}
