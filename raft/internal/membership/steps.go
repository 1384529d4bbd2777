package membership

import (
	"maps"
	"slices"
)

// Each leader moves its group's configuration towards the Roster, one step at a time: it adds a replica as a non-voter,
// promotes it once it has caught up, and removes those that the Roster no longer wants.
//
// A replica's identity is its data directory and log generation. When a member appears with a new identity, the leader
// removes the old server and adds the new one. The new replica must not reuse the old ID, because it does not have the
// entries and votes that the old one acknowledged.
//
// No step costs the quorum. Only running replicas are promoted, and removing a voter that does not run cannot lower
// the share of those that do. A running voter is removed only if the intact ones that remain are a quorum.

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

// StepKind says what a Step does. Its value is for the log.
type StepKind string

// The kinds of Step.
const (
	RemoveServer StepKind = "remove"
	AddNonvoter  StepKind = "add non-voter"
	AddVoter     StepKind = "promote to voter"
	StepDown     StepKind = "hand over" // the leader is the next to be removed
)

// Candidate is a live node's replica of the group, as that node reports it.
type Candidate struct {
	Server   string
	Last     uint64
	MemberAt uint64 // see GroupStatus.MemberAt
	Running  bool   // Raft is running, perhaps as a witness
	Intact   bool   // the replica is not about to be discarded, for damage or for disk space
	Current  bool   // the node has reported the leader's term and Roster version
	Copying  bool   // the node is too far behind for a promotion in some group that it hosts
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

// NextStep returns the next step towards one voter for each node that hosts the group, or false if none is possible now.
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
		// Between the promotion and the removal, one zone may have half of the voters. Another leader can take the two
		// steps without a pause.
		return Step{StepDown, leader.Replica}, true
	}
	return step, true
}

func (v GroupView) surplus(m Member) bool { return Surplus(v.Roster, v.Group, m.Node) }

// canRemoveImmediately reports whether a member adds nothing to the quorum, and need not wait for a successor.
func (v GroupView) canRemoveImmediately(m Member) bool {
	move, isMoving := v.Roster.startedMove(v.Group)
	switch {
	case !m.Voter:
		return v.surplus(m)
	case v.replica(m).Running || !Departing(v.Roster, m.Node):
		return false
	case isMoving:
		// A copy can take hours, and the node may only be restarting. But a group that shrinks gets no new voter, and can
		// remove a running one only after those that are down.
		return move.To == ""
	}
	return v.surplus(m) && !v.awaitsMoves(m)
}

// awaitsMoves reports whether a surplus voter must stay until some moves have finished.
func (v GroupView) awaitsMoves(m Member) bool {
	if v.Group == RosterGroup {
		// The node's other replicas need this one.
		return v.Roster.hasMovesFrom(m.Node)
	}
	// A recovered node has surplus replicas. Each stands in for hosts that never came back, until those are replaced.
	move, _ := v.Roster.startedMove(v.Group)
	isSubstitute := m.Node != move.From && !Departing(v.Roster, m.Node)
	return isSubstitute && v.Roster.hasMovesOf(v.Group)
}

// movingLeader returns the leader if its own replica is moving away, and another voter can take over.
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

// confirmed reports whether a quorum of the voters has the leader's Roster, and had no newer one when it entered the
// leader's term. That quorum overlaps the one behind the previous step, so no step follows an older Roster than the
// step before. Otherwise a leader could remove a node that was added again, or add one that has left.
func (v GroupView) confirmed() bool {
	return v.hasQuorum("", func(c Candidate) bool { return c.Current })
}

// replica returns the report of a member, which is empty unless that very replica is live.
func (v GroupView) replica(m Member) Candidate {
	if c := v.Candidates[m.Node]; c.Server == m.Replica {
		return c
	}
	return Candidate{}
}

// hasQuorum reports whether a quorum of the voters, without the given replica, satisfies ok.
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

// nextAddition returns the next step that makes a voter of the live replica of a node that hosts the group.
func (v GroupView) nextAddition() (Step, bool) {
	var ready []string
	behind := 0
	// Two voters stop if either fails. So a sole voter waits until it can promote two replicas in a row, and until their
	// nodes have copied all groups. It promotes a single replica if no other live, intact one is catching up.
	sole := len(v.Members) > 0 && !slices.ContainsFunc(v.Members, func(m Member) bool { return m.Voter && !m.Self })
	for _, node := range slices.Sorted(maps.Keys(v.Candidates)) {
		c := v.Candidates[node]
		i := slices.IndexFunc(v.Members, func(m Member) bool { return m.Replica == c.Server })
		wasRemoved := i < 0 && c.MemberAt != 0 && c.MemberAt < v.Config
		if !v.Roster.Hosts(v.Group, node) || wasRemoved {
			continue // a removed replica never rejoins under the same ID; its node stops or discards it
		}
		for _, m := range v.Members {
			if m.Node == node && m.Replica != c.Server {
				// The node has a new directory or log generation. Its old replica goes before the new one is added.
				return Step{RemoveServer, m.Replica}, true
			}
		}
		switch {
		case i < 0:
			return Step{AddNonvoter, c.Server}, true
		case v.Members[i].Voter:
		case c.Running && c.Last >= v.MinIndex && c.Last > 0 && !(sole && c.Copying):
			// The replica has caught up. An empty log never has, even while MinIndex is still 0.
			ready = append(ready, c.Server)
		case c.Intact:
			// The replica can still catch up, so a sole voter waits for it.
			behind++
		}
	}
	// With placement, the other replica may be behind for lack of disk space. The move that cures that waits for this one.
	awaitsSecondCandidate := sole && len(ready) == 1 && behind > 0 && v.Roster.Placement == nil
	if len(ready) == 0 || awaitsSecondCandidate {
		return Step{}, false
	}
	return Step{AddVoter, ready[0]}, true
}

// nextRemoval returns the next step that removes a surplus voter. That waits until every node that stays and hosts the
// group has a voter. In a group that every member stores, a live one must vote in all such groups. The leader goes last.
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
			// The Roster wants this voter, or an unfinished move needs it.
		case !v.hasQuorum(m.Replica, func(c Candidate) bool { return c.Running && c.Intact }):
			// The running and intact voters would be no quorum without it.
		case m.Self:
			// Keep looking: the leader hands over only if it can remove no other member.
			change, ok = Step{StepDown, m.Replica}, true
		default:
			return Step{RemoveServer, m.Replica}, true
		}
	}
	return change, ok
}
