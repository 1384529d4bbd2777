package membership

import (
	"maps"
	"slices"
)

// This file decides how a Raft group follows changes to the Roster, the cluster's member list, which also says which nodes should
// store each group. The leader changes the group's configuration (Raft's list of replicas) one step at a time. It adds a replica
// as a non-voter, promotes the replica once it has caught up, and removes surplus replicas, which the Roster no longer wants. For
// example, replacing the running voter c of {a, b, c} with d takes three steps: add d, promote d, and remove c. Such a relocation
// of one replica is called a move; see plan.go.
//
// A replica's identity is its data directory and its log generation, which counts how often the group's log was discarded there.
// When a member appears with a new identity, the leader removes the old replica and adds the new replica. The new replica must
// not reuse the old ID, because it lacks the entries and votes that were acknowledged under that ID.
//
// No step costs the quorum. Only running replicas are promoted, and removing a stopped voter cannot lower the share of running
// voters. A running voter is removed only if the remaining intact voters are a quorum.

// Member is a replica in the group's latest configuration.
type Member struct {
	Replica string // server ID: node name, directory ID and log generation; never reused
	Node    string
	Voter   bool
	Self    bool
}

// Step is a single change to a group's configuration.
type Step struct {
	Kind   StepKind
	Server string
}

// StepKind says what a Step does. The value appears in log messages.
type StepKind string

// The kinds of Step.
const (
	RemoveServer StepKind = "remove"
	AddNonvoter  StepKind = "add non-voter"
	AddVoter     StepKind = "promote to voter"
	StepDown     StepKind = "hand over" // the leader hands over, because its own replica is to be removed
)

// Candidate is a live node's replica of the group, according to that node's status.
type Candidate struct {
	Server   string // the replica's server ID, as in Member.Replica
	Last     uint64 // the last index in the replica's log
	MemberAt uint64 // the index of the latest committed configuration known to include the replica, or 0
	Running  bool   // Raft is running, perhaps only as a witness (a damaged replica that still votes).
	Intact   bool   // the replica is not about to be discarded, for damage or for disk space
	Current  bool   // the node has reported the leader's term and Roster version
	Copying  bool   // The node's replica of some group, not necessarily this group, is too far behind for a promotion.
	Joining  bool   // the node does not vote in some group that every member stores
}

// GroupView is what a leader knows about its group.
type GroupView struct {
	Group      uint32
	Roster     Roster
	Members    []Member             // the latest configuration
	Config     uint64               // the index of the committed configuration
	Candidates map[string]Candidate // by node name
	MinIndex   uint64               // the log index that a replica needs for promotion
}

// NextStep returns the next step, or false if none is possible now. The goal is one voter on each node that hosts the group.
func (v GroupView) NextStep() (Step, bool) {
	if !v.confirmed() {
		return Step{}, false
	}
	for _, m := range v.Members {
		if v.canRemoveImmediately(m) {
			return Step{RemoveServer, m.Replica}, true
		}
	}
	step, ok := v.nextAddition()
	if !ok {
		return v.nextRemoval()
	}
	if leader, moves := v.movingLeader(); moves && step.Kind == AddVoter {
		// The leader's own replica is moving away, so hand over the leadership before promoting the replacement. Between the
		// promotion and the removal of the old replica, the group has an extra voter, and one zone may hold half of the voters. A
		// handover at that point would prolong the risk, whereas the next leader can take both steps without a pause.
		return Step{StepDown, leader.Replica}, true
	}
	return step, true
}

func (v GroupView) surplus(m Member) bool { return Surplus(v.Roster, v.Group, m.Node) }

// canRemoveImmediately reports whether m is an unwanted replica that adds nothing to the quorum, and so can be removed before a
// replacement votes.
func (v GroupView) canRemoveImmediately(m Member) bool {
	move, isMoving := v.Roster.startedMove(v.Group)
	switch {
	case !m.Voter:
		return v.surplus(m)
	case v.replica(m).Running || !Departing(v.Roster, m.Node):
		return false
	case isMoving:
		// m is a stopped voter on a node that is leaving or was removed, and a move of the group has started. If the move has a
		// target node (move.To), keep m, because copying the replica to the target can take hours, and m's node may only be
		// restarting. A move without a target only shrinks the group, so no new voter will come. Then remove m now, because
		// stopped voters must be removed before running voters.
		return move.To == ""
	}
	return v.surplus(m) && !v.awaitsMoves(m)
}

// awaitsMoves reports whether a surplus voter must stay until some moves have finished.
func (v GroupView) awaitsMoves(m Member) bool {
	if v.Group == RosterGroup {
		// A node keeps its replica of RosterGroup until its other replicas have moved away, because they depend on that replica.
		return v.Roster.hasMovesFrom(m.Node)
	}
	// After a recovery, the recovered node has a replica of every group, even of groups that the Roster assigns to the lost
	// nodes. Such a replica is surplus although its node is neither departing nor the source of the move. It substitutes for the
	// lost replicas, so keep it until the group's moves have finished.
	move, _ := v.Roster.startedMove(v.Group)
	isSubstitute := m.Node != move.From && !Departing(v.Roster, m.Node)
	return isSubstitute && v.Roster.hasMovesOf(v.Group)
}

// movingLeader returns the leader's Member and true if the group's started move takes the replica off the leader's node, and
// another voter can take over the leadership.
func (v GroupView) movingLeader() (Member, bool) {
	canLead := func(m Member) bool {
		return m.Voter && v.replica(m).Running && v.replica(m).Intact && ShouldLead(v.Roster, v.Group, m.Node)
	}
	move, _ := v.Roster.startedMove(v.Group)
	for _, m := range v.Members {
		if m.Self && m.Node == move.From {
			return m, slices.ContainsFunc(v.Members, canLead)
		}
	}
	return Member{}, false
}

// confirmed reports whether the leader's Roster is recent enough to act on. An outdated Roster could remove a node that was added
// again, or add a node that has left. So a quorum of the voters must have reported both the leader's term and its Roster version.
// Any two quorums overlap, so no step uses an older Roster than the previous step.
func (v GroupView) confirmed() bool {
	return v.hasQuorum("", func(c Candidate) bool { return c.Current })
}

// replica returns the Candidate for a member, or the zero value unless that exact replica is live.
func (v GroupView) replica(m Member) Candidate {
	if c := v.Candidates[m.Node]; c.Server == m.Replica {
		return c
	}
	return Candidate{}
}

// hasQuorum reports whether a majority of the voters satisfy ok. If the argument without is a replica's ID, the voters are
// counted as if that replica had been removed. Pass "" to count all voters.
func (v GroupView) hasQuorum(without string, ok func(Candidate) bool) bool {
	voters, count := 0, 0
	for _, m := range v.Members {
		if m.Voter && m.Replica != without {
			voters++
			if ok(v.replica(m)) {
				count++
			}
		}
	}
	return count > voters/2
}

// nextAddition returns the next step towards making the live replica of each hosting node a voter.
func (v GroupView) nextAddition() (Step, bool) {
	var ready []string
	behind := 0
	// A group of two voters stops if either fails, so a leader that is the sole voter tries to go straight to three. It promotes
	// nobody until two replicas are ready, which means that they have caught up, and that their nodes have also caught up in the
	// other groups (Candidate.Copying is false). But if one replica is ready and no second live, intact replica is catching up,
	// the sole voter promotes the ready replica.
	sole := len(v.Members) > 0 && !slices.ContainsFunc(v.Members, func(m Member) bool { return m.Voter && !m.Self })
	for _, node := range slices.Sorted(maps.Keys(v.Candidates)) {
		c := v.Candidates[node]
		i := slices.IndexFunc(v.Members, func(m Member) bool { return m.Replica == c.Server })
		// The replica was removed if an earlier configuration included it, and the latest configuration does not.
		wasRemoved := i < 0 && c.MemberAt != 0 && c.MemberAt < v.Config
		if !v.Roster.Hosts(v.Group, node) || wasRemoved {
			continue // A removed replica never rejoins under the same ID. Its node stops or discards the replica.
		}
		for _, m := range v.Members {
			if m.Node == node && m.Replica != c.Server {
				// The node has a new directory or log generation. Remove the old replica before adding the new replica.
				return Step{RemoveServer, m.Replica}, true
			}
		}
		switch {
		case i < 0:
			return Step{AddNonvoter, c.Server}, true
		case v.Members[i].Voter:
		case c.Running && c.Last >= v.MinIndex && c.Last > 0 && !(sole && c.Copying):
			// The replica has caught up. An empty log never counts as caught up, even while MinIndex is still 0.
			ready = append(ready, c.Server)
		case c.Intact:
			// The replica is behind but can still catch up, so a sole voter waits for it before promoting another replica.
			behind++
		}
	}
	// Do not wait for a second replica if groups are stored on only some members (Roster.Placement), because that could deadlock.
	// The second replica may lack disk space, and the move that would free the space cannot start until the current move has
	// finished.
	awaitsSecondCandidate := sole && len(ready) == 1 && behind > 0 && v.Roster.Placement == nil
	if len(ready) == 0 || awaitsSecondCandidate {
		return Step{}, false
	}
	return Step{AddVoter, ready[0]}, true
}

// nextRemoval returns the next step that removes a surplus voter. The leader is removed last. Removals wait until:
//
//   - every node that should store the group has a voter in it, and
//   - if every member stores the group, no live member that stays is still Candidate.Joining.
func (v GroupView) nextRemoval() (change Step, ok bool) {
	for _, p := range v.Roster.staying() {
		votes := slices.ContainsFunc(v.Members, func(m Member) bool { return m.Node == p.Name && m.Voter })
		isJoining := !Placed(v.Roster, v.Group) && v.Candidates[p.Name].Joining
		if v.Roster.Hosts(v.Group, p.Name) && (!votes || isJoining) {
			return Step{}, false
		}
	}
	for _, m := range v.Members {
		switch {
		case !v.surplus(m) || v.awaitsMoves(m):
			// The Roster wants this voter, or an unfinished move needs the voter.
		case !v.hasQuorum(m.Replica, func(c Candidate) bool { return c.Running && c.Intact }):
			// Without this voter, the running and intact voters would not be a quorum.
		case m.Self:
			// Keep looking, because the leader hands over only if no other member can be removed.
			change, ok = Step{StepDown, m.Replica}, true
		default:
			return Step{RemoveServer, m.Replica}, true
		}
	}
	return change, ok
}
