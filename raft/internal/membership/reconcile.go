package membership

import (
	"fmt"
	"maps"
	"reflect"
	"slices"

	"github.com/posthouse/posthouse/raft/internal/placement"
	"github.com/posthouse/posthouse/storage"
)

// An operator's change to the Roster (the replicated member list) only plans the work. This file decides how the leader of
// RosterGroup carries the plan out, one Roster version at a time. A move transfers one group's replica from the node Move.From to
// the node Move.To. It only adds a replica if From is "", and only removes one if To is "". Moves wait in Roster.Planned, and run
// in Roster.Moving; plan.go gives an example.

// NeedsReconcile reports whether Reconcile may change r. The check is cheap, because an idle leader makes it several times a
// second. groups holds the IDs of all groups. Only the Self and Zone fields of nodes are read.
func NeedsReconcile(r Roster, groups []uint32, nodes []*NodeStatus) bool {
	hasMoves := len(r.Moving)+len(r.Planned) > 0
	hasRemovals := len(r.staying()) < len(r.Nodes)
	hasNewZones := !slices.Equal(r.Nodes, withZones(r.Nodes, nodes))
	return hasMoves || hasRemovals || hasNewZones || r.lacksPlacement(groups)
}

// Reconcile returns the next Roster that the leader of RosterGroup should commit on its own initiative, or r itself if nothing
// needs to change. It records the members' zones, assigns a new cluster's groups to members, starts and finishes moves (see
// plan.go), and deletes leaving members that no group uses any more. nodes holds the statuses of the live members, the leader's
// first.
func Reconcile(r Roster, nodes []*NodeStatus) Roster {
	next := r.next()
	next.Nodes = withZones(next.Nodes, nodes)
	if groups := nodes[0].groupIDs(); r.lacksPlacement(groups) && allHaveOpened(groups, r, nodes) {
		// A new cluster starts with every group on all of its founding members, so that the founders need not agree on zones
		// beforehand. Placing the groups therefore only removes replicas, and needs no planned moves.
		next.Groups = groups
		return PlaceAtOnce(next, nodes)
	}
	next.Moving = slices.DeleteFunc(next.Moving, func(m placement.Move) bool { return hasFinished(m, r, nodes) })
	next.startMove(nodes)
	for _, p := range r.Nodes {
		if p.Leaving && hasDeparted(p.Name, r, nodes) {
			next.Nodes = slices.DeleteFunc(next.Nodes, func(q Peer) bool { return q.Name == p.Name })
			next.Removed = append(next.Removed, p.Name)
		}
	}
	slices.Sort(next.Removed)
	if next.placementIsRedundant() {
		next.clearPlacement()
	}
	if reflect.DeepEqual(next, r.next()) {
		return r
	}
	return next
}

// lacksPlacement reports whether any of the groups is still stored on all members, although the cluster has more members than
// r.Replicas. RosterGroup does not count.
func (r Roster) lacksPlacement(groups []uint32) bool {
	return r.needsPlacement() && slices.ContainsFunc(groups, func(id uint32) bool { return id != RosterGroup && !Placed(r, id) })
}

// allHaveOpened reports whether every member is live, and has exactly the given groups.
func allHaveOpened(groups []uint32, r Roster, nodes []*NodeStatus) bool {
	for _, p := range r.Nodes {
		if s := statusOf(p.Name, nodes); s == nil || !slices.Equal(s.groupIDs(), groups) {
			return false
		}
	}
	return true
}

// placementIsRedundant reports whether r.Placement puts every group on every member, and no moves remain.
func (r Roster) placementIsRedundant() bool {
	for nodes := range maps.Values(r.Placement) {
		if len(nodes) < len(r.Nodes) {
			return false
		}
	}
	return len(r.Moving)+len(r.Planned) == 0
}

// hasFinished reports whether the group's leader knows r, and has committed the configuration that the move leads to.
func hasFinished(m placement.Move, r Roster, nodes []*NodeStatus) bool {
	s, leader := GroupLeader(m.Group, nodes)
	if s == nil || s.RosterVersion != r.Version || includesNode(leader.Members, m.From) {
		return false
	}
	if m.To == "" {
		return true
	}
	if to := statusOf(m.To, nodes); to != nil && to.Group(m.Group) != nil && !to.Group(m.Group).CaughtUp {
		// Wait for the new replica to catch up. If the move were deleted from r.Moving now, the lagging replica would make the
		// node m.To count as not ready.
		return false
	}
	return includesNode(leader.Members, m.To) && !includesNode(leader.Nonvoters, m.To)
}

// hasDeparted reports whether the leader of every group knows r, and has committed a configuration without the node.
func hasDeparted(name string, r Roster, nodes []*NodeStatus) bool {
	for _, id := range r.Groups {
		s, leader := GroupLeader(id, nodes)
		if s == nil || s.RosterVersion != r.Version || includesNode(leader.Members, name) {
			return false
		}
	}
	return !r.hasMovesFrom(name)
}

// startMove starts the first planned move that can proceed, unless another move is proceeding.
func (r *Roster) startMove(nodes []*NodeStatus) {
	moves := DescribeMoves(*r, nodes)
	i := slices.IndexFunc(moves, func(m MoveStatus) bool { return m.Obstacle == "" })
	if i < 0 || moves[i].Started {
		return
	}
	m := moves[i].Move
	position := i - len(r.Moving)
	r.Planned = slices.Delete(r.Planned, position, position+1)
	if overtaken, ok := r.startedMove(m.Group); ok {
		// m overtakes a started move of the same group that is blocked. A group may have only one started move, so undo the
		// blocked move and plan it again.
		r.undo(overtaken)
		r.Planned = slices.Insert(r.Planned, 0, overtaken)
	}
	r.Placement = r.Placement.After(m)
	r.Moving = append(r.Moving, m)
}

// canOvertake reports whether the planned move m can start although an earlier move of the same group is blocked. If the earlier
// move has started, m may overtake it only if that move's destination cannot receive its copy of the group. m is then judged as
// if that move had been undone.
func canOvertake(m placement.Move, r Roster, nodes []*NodeStatus) bool {
	if !r.isRepair(m) || m.To == "" {
		// Only a repair (a move off a leaving node) with a destination may overtake. Other moves stay in order, because the order
		// preserves the group's replica count and spread over the zones.
		return false
	}
	if started, ok := r.startedMove(m.Group); ok {
		if !cannotCopy(m.Group, started.To, nodes) {
			return false
		}
		r.undo(started)
	}
	// m cannot start if its destination still stores the group, because an earlier move must remove that replica first.
	return !r.Hosts(m.Group, m.To) && obstacle(m, r, nodes) == ""
}

// cannotCopy reports whether a node needs a copy of a group to become a voter, but cannot receive the copy now. name may be "".
func cannotCopy(group uint32, name string, nodes []*NodeStatus) bool {
	leader := leaderOrLongestLog(group, nodes)
	needsCopy := name != "" && leader != nil && !includesNode(leader.Voters, name)
	return needsCopy && hostProblem(name, leader, nodes, 0) != ""
}

// obstacle describes why a move cannot proceed, or returns "".
func obstacle(m placement.Move, r Roster, nodes []*NodeStatus) string {
	leader := leaderOrLongestLog(m.Group, nodes)
	if leader == nil {
		return "no replica of the shard is running"
	}
	running := runningVoters(leader, nodes)
	if len(running) <= len(leader.Voters)/2 {
		return "the shard has no quorum"
	}
	started := slices.Contains(r.Moving, m)
	// shrinks means that m has yet to start, and would remove a running voter without adding a replacement. That is safe only if
	// all remaining replicas are running, so the loop below then checks each of them.
	shrinks := !started && m.To == "" && includesNode(running, m.From)
	// Before the group's leader removes a voter, it makes voters of all nodes that should store the group. So if m.From votes,
	// any of these nodes that cannot join blocks the move, even if that node is not m.To. If m.From does not vote, as with a lost
	// node after a recovery, the leader removes m.From without waiting for these nodes.
	removesVoter := includesNode(leader.Voters, m.From)
	for _, name := range append([]string{m.To}, r.Placement[m.Group]...) {
		remains := name != m.From && Staying(r, name)
		mustJoin := removesVoter && !includesNode(leader.Voters, name)
		isNeeded := remains && (name == m.To || mustJoin || shrinks)
		if !isNeeded {
			continue
		}
		if problem := hostProblem(name, leader, nodes, r.otherIncomingBytes(name, m.Group, nodes)); problem != "" {
			return problem
		}
	}
	return ""
}

// otherIncomingBytes returns the total size of the groups that are planned to move to a node, apart from the given group.
func (r Roster) otherIncomingBytes(name string, except uint32, nodes []*NodeStatus) (bytes int64) {
	for _, m := range r.Planned {
		if m.To != name || m.Group == except {
			continue
		}
		if leader := leaderOrLongestLog(m.Group, nodes); leader != nil {
			bytes += leader.Size
		}
	}
	return bytes
}

// hostProblem describes why the named node cannot be a running voter of the leader's group, or returns "". otherBytes is the size
// of the other groups that will move to the node. otherBytes does not affect the check. It is only added to the free space that
// the description asks for, so that the operator enlarges the volume only once.
func hostProblem(name string, leader *GroupStatus, nodes []*NodeStatus, otherBytes int64) string {
	s := statusOf(name, nodes)
	switch {
	case s == nil || s.Group(leader.ID) == nil:
		return fmt.Sprintf("node %s is down; start it, or remove it", name)
	case s.Group(leader.ID).Problem != "":
		return fmt.Sprintf("the replica on %s is damaged or has stopped", name)
	case !includesNode(leader.Voters, name) && !hasRoom(s, leader):
		// The message does not suggest removing the node, because the other members may have no room for its existing replicas.
		const mib = 1 << 20
		return fmt.Sprintf("node %s has too little disk space for the shard, and needs %dMiB free; enlarge its volume, or run "+
			"`posthouse cluster replace %[1]s NEW=HOST`", name, (leader.Size+otherBytes+s.LowSpace+mib-1)/mib)
	}
	return ""
}

// hasRoom reports whether a node has the disk space to start or continue a copy of the leader's replica.
func hasRoom(s *NodeStatus, leader *GroupStatus) bool {
	replica := s.Group(leader.ID)
	if hasPartialCopy := replica.Applied > 0 || replica.Transfer.Received > 0; hasPartialCopy {
		// An unknown part of the copy is already on disk, so the space that is still needed cannot be calculated. Only require
		// that the disk is not full.
		return s.Level < storage.SpaceFull
	}
	sizeIsUnknown := s.Total == 0
	return sizeIsUnknown || s.Free-leader.Size >= s.LowSpace
}

// MoveStatus describes a move that has not finished.
type MoveStatus struct {
	placement.Move
	Started  bool
	Size     int64  // disk space of the leader's replica in bytes, or 0 if it is unknown
	Obstacle string // why the move cannot proceed, with the remedy; or ""
}

// DescribeMoves returns the moves of r, started moves first. nodes holds the statuses of the live members. A blocked move delays
// only the later moves of the same group.
func DescribeMoves(r Roster, nodes []*NodeStatus) (moves []MoveStatus) {
	blocked := map[uint32]string{} // the first obstacle of each group
	for i, m := range slices.Concat(r.Moving, r.Planned) {
		status := MoveStatus{Move: m, Started: i < len(r.Moving), Obstacle: obstacle(m, r, nodes)}
		switch earlier := blocked[m.Group]; {
		case earlier == "":
			blocked[m.Group] = status.Obstacle
		case canOvertake(m, r, nodes):
			status.Obstacle = ""
		case status.Obstacle == "":
			status.Obstacle = "an earlier move of the shard is blocked: " + earlier
		}
		if leader := leaderOrLongestLog(m.Group, nodes); leader != nil {
			status.Size = leader.Size
		}
		moves = append(moves, status)
	}
	return moves
}

// includesNode reports whether any of the server IDs in replicas belongs to the named node.
func includesNode(replicas []string, name string) bool {
	return slices.ContainsFunc(replicas, func(id string) bool { return NodeOf(id) == name })
}
