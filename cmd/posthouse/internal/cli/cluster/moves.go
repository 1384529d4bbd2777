package cluster

import (
	"fmt"
	"io"
	"slices"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// movesSummary formats the number of moves (transfers of a replica between members) and the total size to copy.
func movesSummary(moves []admin.ReplicaMove) string {
	var bytes int64
	for _, m := range moves {
		if m.To != "" {
			bytes += m.Bytes
		}
	}
	if bytes == 0 {
		return human.Plural(len(moves), "move")
	}
	return fmt.Sprintf("%s, about %s to copy", human.Plural(len(moves), "move"), config.FormatSize(bytes))
}

// printMoves prints a table of the moves, if there are any. The progress of each move comes from view, the cluster's status.
func printMoves(w io.Writer, view admin.Cluster, moves []admin.ReplicaMove) {
	if len(moves) == 0 {
		return
	}
	fmt.Fprintf(w, "\n%s:\n", movesSummary(moves))
	t := output.NewTable(w, "SHARD", "FROM", "TO", "SIZE", "STATE")
	for _, m := range moves {
		t.Row(m.Shard, m.From, m.To, config.FormatSize(m.Bytes), moveState(view, m))
	}
	t.Flush()
}

func moveName(m admin.ReplicaMove) string {
	switch {
	case m.To == "":
		return fmt.Sprintf("shard %d off %s", m.Shard, m.From)
	case m.From == "":
		return fmt.Sprintf("shard %d to %s", m.Shard, m.To)
	}
	return fmt.Sprintf("shard %d from %s to %s", m.Shard, m.From, m.To)
}

func moveState(view admin.Cluster, m admin.ReplicaMove) string {
	g, _ := view.Group(m.Shard)
	replica, exists := g.LiveReplica(m.To)
	switch {
	case m.Blocked != "":
		return "blocked: " + m.Blocked
	case !m.Started:
		return "planned"
	case m.To != "" && !exists:
		return "starting"
	case m.To != "" && copyText(replica) != "":
		return copyText(replica)
	case slices.Contains(g.Voters, m.From):
		return "removing the old replica"
	}
	return "finishing"
}

// moveProgress numbers the moves that a command waits for, as in "move 2 of 5". The cluster lists only the remaining moves, so a
// repeated command starts again at 1.
type moveProgress struct {
	planned    []admin.ReplicaMove // the moves that were planned when the change was committed
	total      int                 // the highest number of moves seen; another command may add moves
	notYetLive []string            // the added members that no view has shown as live yet
	removed    []string            // the members that the command removes
}

// pending returns the lines that describe the unfinished moves in a view.
func (p *moveProgress) pending(view admin.Cluster) (lines []string) {
	// Once the removed members have left, the command does not wait for blocked moves, which need the operator's action.
	hasRemoved := len(p.removed) > 0 && len(stillMembers(view, p.removed)) == 0
	canProceed := slices.ContainsFunc(view.Moves, func(m admin.ReplicaMove) bool { return m.Blocked == "" })
	if len(view.Moves) == 0 || (hasRemoved && !canProceed) {
		return p.unreported(view)
	}
	p.total = max(p.total, len(p.planned), len(view.Moves))
	p.notYetLive = slices.DeleteFunc(p.notYetLive, func(name string) bool {
		member, _ := view.Member(name)
		return member.Live
	})
	finished := p.total - len(view.Moves)
	shown := map[string]bool{} // Each reason is shown only once, because a member that is down blocks many moves for the same reason.
	for i, m := range view.Moves {
		if slices.ContainsFunc(p.notYetLive, func(name string) bool { return isMovingTo(view, m.Shard, name) }) {
			// A newly added member looks down until it is first polled, so do not call a move to that member blocked.
			// pendingArrival already reports the wait.
			m.Blocked = ""
		}
		hasNewObstacle := m.Blocked != "" && !shown[m.Blocked]
		if i == 0 || m.Started || hasNewObstacle {
			shown[m.Blocked] = true
			lines = append(lines, fmt.Sprintf("move %d of %d: %s: %s", finished+i+1, p.total, moveName(m), moveState(view, m)))
		}
	}
	return lines
}

// unreported describes the moves that have finished, but whose result view.Groups does not show yet. The view comes from one
// member, which learns a shard's new voters a moment late if it does not store that shard. The command waits for the view to
// catch up, because it would otherwise understate how many member failures the cluster tolerates.
func (p *moveProgress) unreported(view admin.Cluster) (lines []string) {
	for _, m := range p.planned {
		if slices.ContainsFunc(view.Moves, func(left admin.ReplicaMove) bool { return left.Shard == m.Shard }) {
			continue // the shard still has a move pending, so its voters are not final
		}
		g, _ := view.Group(m.Shard)
		replica, exists := g.LiveReplica(m.To)
		isArriving := exists && replicaState(replica) == "catching up"
		isDeparting := slices.Contains(g.Voters, m.From) && !g.PlacedOn(m.From)
		if isArriving || isDeparting {
			lines = append(lines, moveName(m)+": finishing")
		}
	}
	return lines
}

// isMovingTo reports whether a replica of the group has yet to move to the member.
func isMovingTo(view admin.Cluster, group uint32, member string) bool {
	return slices.ContainsFunc(view.Moves, func(m admin.ReplicaMove) bool { return m.Shard == group && m.To == member })
}
