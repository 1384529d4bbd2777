package cluster

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// changeEffect tells the operator what a change to the cluster's members or replicas will do. It compares the current cluster
// (before) with the result of the change's dry run (after).
type changeEffect struct {
	change memberChange
	before admin.Cluster
	after  admin.MemberChange
}

// String returns the lines that show the effect and the planned moves. It returns "" if only leaders and clients move.
func (e changeEffect) String() string {
	var b strings.Builder
	if e.change.resizes() || len(e.change.Move) > 0 {
		fmt.Fprintf(&b, "  members:             %s -> %s\n", strings.Join(memberNames(e.before), ", "),
			strings.Join(peerNames(e.after.Nodes), ", "))
	}
	if e.change.Replicas != nil {
		fmt.Fprintf(&b, "  replicas:            %s -> %s\n", replicasName(e.before.Replicas), replicasName(e.after.Replicas))
	}
	if b.Len() > 0 || len(e.moves()) > 0 {
		fmt.Fprintf(&b, "  failures tolerated:  %d -> %d\n", e.after.ToleratedBefore, e.after.ToleratedAfter)
	}
	printMoves(&b, e.before, e.moves())
	return b.String()
}

// moves returns the planned replica moves, which the command waits for. It returns nil for a change that cannot move replicas,
// such as a drain.
func (e changeEffect) moves() []admin.ReplicaMove {
	if !e.change.placesShards() {
		return nil
	}
	return e.after.Moves
}

func replicasName(replicas int) string {
	if replicas == 0 {
		return "all"
	}
	return fmt.Sprint(replicas)
}

// copies returns how many of the members store each shard. If replicas is 0, all members do.
func copies(replicas, members int) int { return min(cmp.Or(replicas, members), members) }

// warnings returns the weaknesses of the cluster after the change, and the side effects of the change.
func (e changeEffect) warnings() (warnings []string) {
	members := len(e.after.Nodes)
	storesAll := copies(e.after.Replicas, members) == members
	if e.change.resizes() && storesAll && members%2 == 0 {
		warnings = append(warnings, fmt.Sprintf("%d members tolerate no more failures than %d; use an odd number", members, members-1))
	}
	grows := len(e.change.Add) > len(e.change.Remove)
	if grows && members > 3 && e.after.Replicas == 0 {
		warnings = append(warnings, "every member stores every shard, so this adds no capacity; "+
			"`posthouse cluster rebalance --replicas 3` stores each shard on only three members")
	}
	if e.change.placesShards() {
		if e.after.Replicas > members {
			warnings = append(warnings, fmt.Sprintf("replicas is %d, but each shard has only %d until you add members", e.after.Replicas, members))
		}
		warnings = append(warnings, e.after.Warnings...)
	}
	return append(warnings, e.change.warnings(e.before)...)
}

// losses returns the harmful effects that the operator has to confirm. It omits the effects that an earlier run of the same
// command has already caused, such as a member that is already leaving, so that repeating the command does not ask again.
func (e changeEffect) losses() (losses []string) {
	if slices.ContainsFunc(e.before.Nodes, e.removesOrMoves) {
		// A lower failure tolerance needs no entry, because the text above the prompt already shows it.
		return []string{"removes or moves a member"}
	}
	before := copies(e.before.Replicas, len(e.after.Nodes))
	after := copies(e.after.Replicas, len(e.after.Nodes))
	if after < before {
		losses = append(losses, fmt.Sprintf("lowers the replicas of each shard from %d to %d", before, after))
	}
	addsMember := slices.ContainsFunc(e.change.Add, func(p admin.Peer) bool { return !slices.Contains(memberNames(e.before), p.Name) })
	isNew := addsMember || after != before || len(e.moves()) > len(e.before.Moves)
	if isNew && e.after.ToleratedAfter < e.after.ToleratedBefore {
		losses = append(losses, fmt.Sprintf("lowers the failures tolerated from %d to %d", e.after.ToleratedBefore, e.after.ToleratedAfter))
	}
	return losses
}

func (e changeEffect) removesOrMoves(m admin.Member) bool {
	removes := slices.Contains(e.change.Remove, m.Name) && m.State != admin.MemberLeaving
	return removes || slices.ContainsFunc(e.change.Move, func(p admin.Peer) bool { return p.Name == m.Name && p.Raft != m.Raft })
}
