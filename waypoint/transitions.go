package waypoint

import (
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/raft"
)

// transitionTime is how long the peers' reports may take to agree again after a leader or a replica has moved.
const transitionTime = 2 * time.Second

// transitions keeps planned changes from looking like faults in a cluster that stores each shard on only some members.
//
// A member knows the state of a shard that it does not store only from its peers' reports, which have different ages. After a
// leadership transfer, the member may have heard that the old leader has stepped down, but not yet have heard from the new
// leader. Likewise, the member may learn that a move has finished before hearing that the new replica is a voter. In both cases,
// transitions keeps reporting the earlier state for transitionTime (2 s).
//
// The zero value is ready for use, and is safe for concurrent use. The remembered state stays current because the node's monitor
// calls DescribeCluster, and so maskPlannedChanges, twice per second.
type transitions struct {
	mu      sync.Mutex
	leaders map[uint32]lastLeader
	// incomingReplicas holds the time at which the roster (the member list) last included each move.
	incomingReplicas map[incomingReplica]time.Time
}

type lastLeader struct {
	node string
	at   time.Time
}

// incomingReplica is a replica that is moving to a node.
type incomingReplica struct {
	group uint32
	node  string
}

// maskPlannedChanges modifies groups in place, so that a group in a leadership transfer still shows its previous leader. It
// returns a copy of roster that lists the recently finished moves as still moving.
func (t *transitions) maskPlannedChanges(now time.Time, roster raft.Roster, groups []Group) raft.Roster {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.leaders == nil {
		t.leaders = map[uint32]lastLeader{}
		t.incomingReplicas = map[incomingReplica]time.Time{}
	}
	roster = t.withRecentMoves(now, roster)
	for i, g := range groups {
		if g.Status.LeaderNode != "" {
			t.leaders[g.ID] = lastLeader{g.Status.LeaderNode, now}
			continue
		}
		last := t.leaders[g.ID]
		if !usesPlacement(roster) || now.Sub(last.at) >= transitionTime {
			continue
		}
		// Show the previous leader only if that node is live and the group has a quorum. Otherwise the fault is real, and must
		// show at once. Liveness comes from meta's reports, which cover every member.
		isLive := slices.ContainsFunc(groups[MetaGroup].Reports, func(r raft.Report) bool { return r.Node == last.node && r.Live })
		if isLive && !lacksQuorum(groupView(g)) {
			groups[i].Status.LeaderNode = last.node
		}
	}
	return roster
}

// usesPlacement reports whether the cluster places its shards, or will do so once there are enough members.
func usesPlacement(roster raft.Roster) bool { return roster.Placement != nil || roster.Replicas != 0 }

func (t *transitions) withRecentMoves(now time.Time, roster raft.Roster) raft.Roster {
	// Remember the planned moves too, because a small replica can start and finish its move between two calls, and would then
	// never be seen in roster.Moving.
	unfinished := map[incomingReplica]bool{}
	for _, m := range slices.Concat(roster.Moving, roster.Planned) {
		unfinished[incomingReplica{m.Group, m.To}] = true
		t.incomingReplicas[incomingReplica{m.Group, m.To}] = now
	}
	roster.Moving = slices.Clone(roster.Moving)
	for a, seen := range t.incomingReplicas {
		if now.Sub(seen) >= transitionTime {
			delete(t.incomingReplicas, a)
		} else if !unfinished[a] {
			roster.Moving = append(roster.Moving, raft.RosterMove{Group: a.group, To: a.node})
		}
	}
	return roster
}
