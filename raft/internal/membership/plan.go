package membership

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/raft/internal/placement"
)

// A cluster with more members than Roster.Replicas stores each group on only some of them. A move passes through three
// versions of the Roster:
//
//  1. An operator's change puts it into Planned. A node that is down never causes a plan, because it may return
//     sooner than its replicas could be copied.
//  2. When its turn comes (reconcile.go), it goes to Moving and is applied to Placement. The group's leader then adds the
//     new replica, promotes it, and removes the old one (steps.go).
//  3. Once that is committed, it is deleted.
//
// So the groups know nothing of plans. Each only follows Placement, and a new plan can replace Planned at any time.
//
// A repair is a move off a leaving node. That node may be dead, which leaves its groups one failure from a standstill. So
// repairs come first in a plan, avoid the nodes that cannot take a copy, and overtake the moves that are blocked.

// ValidReplicas reports whether n is a possible Roster.Replicas. An even number would tolerate no more failures than
// the odd one below it.
func ValidReplicas(n int) bool { return n == 0 || n == 3 || n == 5 }

// needsPlacement reports whether there are more members than each group needs.
func (r Roster) needsPlacement() bool { return r.Replicas != 0 && len(r.staying()) > r.Replicas }

// Final returns r as it will be once all planned moves have started.
func (r Roster) Final() Roster {
	r.Placement = r.Placement.After(r.Planned...)
	r.Planned = nil
	return r
}

// PlaceAtOnce returns r with a new Placement for r.Groups, which all groups approach at the same time, without moves.
// It is for a cluster that has just formed, or that was recovered or restored. nodes gives newer zones than those in r.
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

// fullLayout returns the layout in which every member that stays has each of the groups, except for RosterGroup.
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

// needsRepair reports whether the group of a started move has a replica on a leaving node.
func (r Roster) needsRepair(started placement.Move) bool {
	isLeaving := func(name string) bool { return Departing(r, name) }
	return r.isRepair(started) || slices.ContainsFunc(r.Placement[started.Group], isLeaving)
}

// undo takes back a started move. The group's leader then removes the new replica.
func (r *Roster) undo(m placement.Move) {
	r.Placement = r.Placement.After(m.Reverse())
	r.Moving = slices.DeleteFunc(slices.Clone(r.Moving), func(other placement.Move) bool { return other == m })
}

// replan replaces the planned moves. r must have a Placement. nodes holds the statuses of the live members, and added
// those of the new ones, which do not report their replicas yet.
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

// startedMove returns the group's move in Moving, or false if it has none.
func (r Roster) startedMove(group uint32) (placement.Move, bool) {
	for _, m := range r.Moving {
		if m.Group == group {
			return m, true
		}
	}
	return placement.Move{}, false
}

// plan plans the moves that a change to the Roster old needs.
func (k *changeCheck) plan(old Roster, c RosterChange) error {
	if c.Replicas != nil {
		if !ValidReplicas(*c.Replicas) {
			return refuse("replicas is %d; use 3, 5, or 0 to store every shard on every member", *c.Replicas)
		}
		k.next.Replicas = *c.Replicas
	}
	// A member that returns from maintenance gets its leaders back. That must not start to copy data.
	spreadsReplicas := c.Rebalance && len(c.Resume) == 0
	affectsPlacement := len(k.added) > 0 || len(k.removed) > 0 || spreadsReplicas || k.next.Replicas != old.Replicas
	usesPlacement := old.Placement != nil || k.next.needsPlacement()
	// checkRemovals refuses a change that leaves no member.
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
		// A removal may be urgent, and needs only its repairs.
		isNeeded := len(k.removed) == 0 || k.next.isRepair(m)
		if isNew && isNeeded && k.live(m.To) == nil {
			return refuse("a replica of shard %d would move to %s, which is down; start that node, or remove it too", m.Group, m.To)
		}
	}
	return nil
}
