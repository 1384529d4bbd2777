package membership

import (
	"cmp"
	"slices"

	hraft "github.com/hashicorp/raft"
)

// This file prevents a split brain after an operator has rebuilt a cluster, either by a recovery (from one surviving node's data
// directory) or by a restore (from a backup). The rebuilt cluster uses the old addresses, and the old members may return.
//
// Each lifetime of a cluster, begun by the first start, a recovery or a restore, is called a formation. Replicas of different
// formations never exchange entries or votes (see package stream), but both formations could still accept messages from clients.
// So when two formations meet, one supersedes the other, and the loser's members yield (stop serving):
//
//   - A recovered formation supersedes its predecessors, the formations that it was recovered from.
//   - Two formations are rivals if they have a common predecessor, or if a recovery or a restore has given both a member with the
//     same name and address. If peers have joined only one of two recovered rivals, that rival wins. Otherwise the later rival
//     wins. A formation that started from empty directories never wins against a recovered formation.
//
// Two rules protect a working cluster from a mistaken recovery:
//
//   - A recovered node is pending until it has polled the members in its Roster (member list), and has waited for calls from
//     members that the Roster lacks. All nodes ignore a pending node. If the pending node finds a predecessor that still has a
//     leader, the pending node yields. A node writes to disk that it is no longer pending before it tells any peer. Otherwise a
//     crash could make the node pending again, and each formation could yield to the other.
//   - An operator may recover from an obsolete directory, whose node had been removed or had got a new directory. A node that
//     knows this never yields to the recovered formation. Instead, if that node has a leader, the recovered formation's members
//     yield.
//
// A superseded directory is fenced: it never serves again, but retains its files. A directory without data joins the winner
// instead.
//
// For example, nodes b and c fail, and the operator recovers a. If b and c return after a has stopped being pending, they are
// fenced. If b and c were only cut off and a reaches their leader while still pending, a is fenced.
//
// A node yields only on the basis of a response from a peer's address, or of a request on an authenticated connection.

// Survivor describes the directory that a formation was recovered from.
type Survivor struct {
	Directory string // "name/directory ID"
	Since     uint64 `json:",omitempty"` // the Roster version that added the node; 0 for a founder
	Config    uint64 `json:",omitempty"` // the log index of the directory's latest Raft configuration of RosterGroup
}

// RemovedIn reports whether r shows that the survivor's node was removed, even if the name has been added again.
func (s Survivor) RemovedIn(r Roster) bool {
	if p, ok := r.Node(NodeOf(s.Directory)); ok {
		// The name is listed. A higher Since means that the node was removed and then added again.
		return p.Since > s.Since
	}
	// The name is not listed. Trust r.Removed only if r is newer than the survivor's addition, because an older Roster may record
	// the removal of an earlier node with the same name.
	return r.Version > s.Since && slices.Contains(r.Removed, NodeOf(s.Directory))
}

// ReplacedIn reports whether the survivor's directory is obsolete because its node got another directory. That is the case if c,
// a Raft configuration of RosterGroup at the given log index, is newer than the survivor's and lists the node with a different
// directory.
func (s Survivor) ReplacedIn(c hraft.Configuration, index uint64) bool {
	return index > s.Config && slices.ContainsFunc(c.Servers, func(server hraft.Server) bool {
		directory := DirectoryOf(string(server.ID))
		return directory != s.Directory && NodeOf(directory) == NodeOf(s.Directory)
	})
}

// Fork finds the recovery at which the history of m diverged from the history of other. It returns the ID of the newest formation
// that both histories contain, and the directory of that formation on which the recovery that led to m ran. ok is false if there
// is no such recovery.
func (m Membership) Fork(other Membership) (formation string, s Survivor, ok bool) {
	if m.Formation == other.Formation || other.Succeeds(m) {
		// other is m or descends from m, so m has not diverged.
		return "", Survivor{}, false
	}
	// The histories diverge at the newest formation that both contain.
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

// SharesPredecessor reports whether m and other descend from a common formation.
func (m Membership) SharesPredecessor(other Membership) bool {
	return slices.ContainsFunc(m.Predecessors, func(id string) bool { return slices.Contains(other.Predecessors, id) })
}

// Supersedes reports whether a node of the formation other must yield to m. claimed means that m's Roster lists that node's name
// and address. Two formations never supersede each other.
func (m Membership) Supersedes(other Membership, claimed bool) bool {
	switch {
	case m.Pending:
		// m may be a mistaken recovery, so m fences no node while pending.
		return false
	case m.Succeeds(other):
		return true
	case other.Succeeds(m):
		return false
	case !m.SharesPredecessor(other) && (!claimed || m.Generation == other.Generation):
		// Unrelated formations are rivals only if m lists the other node's name and address, and their generations differ. Only a
		// recovery or a restore raises a generation above 0.
		return false
	case m.NoPeerJoined != other.NoPeerJoined && m.Generation > 0 && other.Generation > 0:
		// Both rivals were recovered or restored. The rival that other nodes have joined wins, even if it is older.
		return other.NoPeerJoined
	}
	// The later rival wins. The ID breaks a tie, so that both sides reach the same result.
	return cmp.Or(cmp.Compare(m.Generation, other.Generation), cmp.Compare(m.Formation, other.Formation)) > 0
}
