package membership

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/raft/internal/placement"
)

// A cluster with more members than Roster.Replicas stores each Raft group on only some members, so replicas must move when
// members come and go. A move passes through three versions of the Roster, the cluster's member list:
//
//  1. An operator's change adds the move to Roster.Planned. A node that is down never causes a plan, because the node may return
//     sooner than its replicas could be copied.
//  2. When the move can start (reconcile.go), it goes to Roster.Moving and is applied to Roster.Placement. The group's leader
//     then adds the new replica, promotes it, and removes the old replica (steps.go).
//  3. Once the group has committed these changes, the move is deleted.
//
// For example, shard 1 is on a, b and c, and the operator replaces c with d. Version 8 plans the move from c to d, version 9
// places the shard on a, b and d, and version 10 deletes the move.
//
// The groups therefore know nothing of plans. Each group only follows Placement, and a new plan can replace Planned at any time.
//
// A repair is a move off a leaving node. That node may be dead, in which case one more failure could cost its groups the quorum.
// So repairs come first in a plan, and avoid destinations that cannot receive a copy of the group now. If a started move is stuck
// on such a destination and delays a repair, replan undoes that move.

// ValidReplicas reports whether n is a valid Roster.Replicas. An even number is invalid, because it would tolerate no more
// failures than n-1.
func ValidReplicas(n int) bool { return n == 0 || n == 3 || n == 5 }

// needsPlacement reports whether there are more members than each group needs.
func (r Roster) needsPlacement() bool { return r.Replicas != 0 && len(r.staying()) > r.Replicas }

// Final returns r as it will be once all planned moves have started.
func (r Roster) Final() Roster {
	r.Placement = r.Placement.After(r.Planned...)
	r.Planned = nil
	return r
}

// PlaceAtOnce returns r with a new Placement for r.Groups. No moves are planned, so all groups change their replicas at the same
// time. PlaceAtOnce is for a cluster that has just formed, or was recovered or restored. The zones in nodes override the zones in
// r.
func PlaceAtOnce(r Roster, nodes []*NodeStatus) Roster {
	r.Nodes = withZones(r.Nodes, nodes)
	r.clearPlacement()
	if r.needsPlacement() {
		r.Placement = r.chooseLayout(r.fullLayout(r.Groups))
		r.chooseLeaders()
	}
	return r
}

func (r *Roster) clearPlacement() {
	r.Placement = nil
	r.Moving = nil
	r.Planned = nil
	r.Leaders = nil
}

// fullLayout returns the layout in which every member that is not leaving stores all the given groups. RosterGroup is left out,
// because all members always store it.
func (r Roster) fullLayout(groups []uint32) placement.Layout {
	l := placement.Layout{}
	for _, id := range groups {
		if id != RosterGroup {
			l[id] = Names(Roster{Nodes: r.staying()})
		}
	}
	return l
}

// chooseLayout returns the best layout on the members that stay.
func (r Roster) chooseLayout(current placement.Layout) placement.Layout {
	nodes := placementNodes(r.staying())
	return placement.Plan(current, nodes, cmp.Or(r.Replicas, len(nodes)))
}

func (r *Roster) chooseLeaders() {
	l := r.Final().Placement
	l[RosterGroup] = Names(Roster{Nodes: r.staying()})
	r.Leaders = placement.Leaders(l)
}

func placementNodes(peers []Peer) (nodes []placement.Node) {
	for _, p := range peers {
		nodes = append(nodes, placement.Node{Name: p.Name, Zone: p.Zone})
	}
	return nodes
}

// withZones returns a copy of peers with the zones that the nodes report.
func withZones(peers []Peer, nodes []*NodeStatus) []Peer {
	peers = slices.Clone(peers)
	for i, p := range peers {
		if s := statusOf(p.Name, nodes); s != nil {
			peers[i].Zone = s.Zone
		}
	}
	return peers
}

// isRepair reports whether m takes a replica off a leaving node.
func (r Roster) isRepair(m placement.Move) bool { return Departing(r, m.From) }

// needsRepair reports whether the given move is a repair, or its group has another replica on a leaving node.
func (r Roster) needsRepair(started placement.Move) bool {
	isLeaving := func(name string) bool { return Departing(r, name) }
	return r.isRepair(started) || slices.ContainsFunc(r.Placement[started.Group], isLeaving)
}

// undo reverts a started move. The group's leader then removes the new replica.
func (r *Roster) undo(m placement.Move) {
	r.Placement = r.Placement.After(m.Reverse())
	r.Moving = slices.DeleteFunc(slices.Clone(r.Moving), func(other placement.Move) bool { return other == m })
}

// replan replaces the planned moves. r must have a Placement. nodes holds the statuses of the live members. added holds the
// statuses of the new members, which do not report their replicas yet.
func (r *Roster) replan(nodes, added []*NodeStatus) {
	for _, m := range r.Moving {
		mayNeverFinish := Departing(*r, m.To)
		delaysRepair := r.needsRepair(m) && cannotCopy(m.Group, m.To, nodes)
		if mayNeverFinish || delaysRepair {
			r.undo(m)
		}
	}
	target := r.chooseLayout(r.Placement)
	all := placementNodes(r.Nodes)
	repairs := slices.DeleteFunc(placement.Moves(r.Placement, target, all), func(m placement.Move) bool { return !r.isRepair(m) })
	for i, m := range repairs {
		usable := func(name string) bool { return statusOf(name, added) != nil || !cannotCopy(m.Group, name, nodes) }
		if !usable(m.To) {
			repairs[i] = placement.Retarget(m, r.Placement.After(repairs...), target, placementNodes(r.staying()), usable)
		}
	}
	r.Planned = slices.Concat(repairs, placement.Moves(r.Placement.After(repairs...), target, all))
	r.chooseLeaders()
}

// hasMovesFrom reports whether a replica has yet to move away from the node.
func (r Roster) hasMovesFrom(name string) bool {
	return slices.ContainsFunc(slices.Concat(r.Moving, r.Planned), func(m placement.Move) bool { return m.From == name })
}

// hasMovesOf reports whether a replica of the group has yet to move.
func (r Roster) hasMovesOf(group uint32) bool {
	return slices.ContainsFunc(slices.Concat(r.Moving, r.Planned), func(m placement.Move) bool { return m.Group == group })
}

// startedMove returns the group's move in r.Moving, or false if there is none.
func (r Roster) startedMove(group uint32) (placement.Move, bool) {
	for _, m := range r.Moving {
		if m.Group == group {
			return m, true
		}
	}
	return placement.Move{}, false
}

// plan adds to k.next the moves that the change c requires. old is the Roster before the change.
func (k *changeCheck) plan(old Roster, c RosterChange) error {
	if c.Replicas != nil {
		if !ValidReplicas(*c.Replicas) {
			return refuse("replicas is %d; use 3, 5, or 0 to store every shard on every member", *c.Replicas)
		}
		k.next.Replicas = *c.Replicas
	}
	// An operator combines Rebalance with Resume when a member returns from maintenance, so that the member leads its share of
	// the groups again. That combination must not move replicas.
	spreadsReplicas := c.Rebalance && len(c.Resume) == 0
	affectsPlacement := len(k.added) > 0 || len(k.removed) > 0 || spreadsReplicas || k.next.Replicas != old.Replicas
	usesPlacement := old.Placement != nil || k.next.needsPlacement()
	// If no member stays, there is nothing to plan. checkRemovals refuses such a change afterwards.
	if !affectsPlacement || !usesPlacement || len(k.next.staying()) == 0 {
		return nil
	}
	if old.Placement == nil {
		k.next.Placement = old.fullLayout(k.groups())
	}
	k.next.Nodes = withZones(k.next.Nodes, slices.Concat(k.nodes, k.added))
	k.next.replan(k.nodes, k.added)
	for _, m := range k.next.Planned {
		isNew := m.To != "" && !old.Final().Hosts(m.Group, m.To)
		// The destinations of new moves must be live. If the change removes a node, which may be urgent, only the destinations of
		// the repairs must be live.
		isNeeded := len(k.removed) == 0 || k.next.isRepair(m)
		if isNew && isNeeded && k.live(m.To) == nil {
			return refuse("a replica of shard %d would move to %s, which is down; start that node, or remove it too", m.Group, m.To)
		}
	}
	return nil
}
