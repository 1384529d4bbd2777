package cluster

import (
	"fmt"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// pending returns the progress lines that the command prints while it waits for a change of the member list. There is a line for
// each part of the change that view, the cluster's current status, shows as unfinished. pending returns an error if a later
// change has undone this change.
func (m memberChange) pending(view admin.Cluster) (lines []string, err error) {
	for _, name := range m.arriving() {
		member, ok := view.Member(name)
		if !ok || member.State == admin.MemberLeaving {
			return nil, fmt.Errorf("another command has removed %s", name)
		}
		lines = append(lines, pendingArrival(view, member)...)
	}
	// A replacement waits for every leaving member, not only for those in m.Remove, because the new node may also take over from
	// a member that was already leaving.
	replaces := len(m.Add) > 0 && len(m.Remove) > 0
	for _, member := range view.Nodes {
		drain, resume := slices.Contains(m.Drain, member.Name), slices.Contains(m.Resume, member.Name)
		switch {
		case (slices.Contains(m.Remove, member.Name) || replaces) && member.State == admin.MemberLeaving:
			lines = append(lines, pendingRemoval(view, member))
		case drain && !member.Drained:
			return nil, fmt.Errorf("another command has resumed %s", member.Name)
		case drain && m.handoversLeft(view, member) > 0:
			lines = append(lines, fmt.Sprintf("%s: still leads %s", member.Name, human.Plural(member.LeaderCount, "group")))
		case resume && !member.Drained && member.Status != nil && member.Status.Drained:
			lines = append(lines, member.Name+": does not accept clients yet")
		}
	}
	lines = append(lines, pendingClients(view, m.Drain)...)
	for _, g := range view.Groups {
		isMisplaced := g.Leader != "" && g.PreferredLeader != "" && g.Leader != g.PreferredLeader
		// Wait for the leaders only after all replicas have moved, because a move can change a group's preferred leader.
		if m.Rebalance && isMisplaced && len(view.Moves) == 0 {
			lines = append(lines, fmt.Sprintf("%s: moving the leader from %s to %s", g.Name, g.Leader, g.PreferredLeader))
		}
	}
	if leaderless(view) {
		lines = append(lines, admin.Sentences(view.Problems())...)
	}
	return lines, nil
}

// handoversLeft returns how many Raft groups a drained member (one that is giving up its clients and leaderships) still leads. It
// does not count groups that no other voter can take over.
func (m memberChange) handoversLeft(view admin.Cluster, member admin.Member) int {
	left := member.LeaderCount
	for _, g := range view.Groups {
		if g.Leader == member.Name && !m.canHandOver(view, g) {
			left--
		}
	}
	return left
}

// canHandOver reports whether the group has a voter that can become its leader. That voter must be live, and not drained after
// the change. If every member stores the group (Placement is nil), the cluster itself ensures that there is such a voter.
func (m memberChange) canHandOver(view admin.Cluster, g admin.Group) bool {
	return g.Placement == nil || slices.ContainsFunc(g.Voters, func(name string) bool {
		member, _ := view.Member(name)
		return member.Live && !member.Drained && !slices.Contains(m.Drain, name)
	})
}

// pendingArrival describes why the member is not yet a healthy, ready voter. It returns no lines once the member is ready.
func pendingArrival(view admin.Cluster, m admin.Member) (lines []string) {
	if !m.Live {
		return []string{fmt.Sprintf("%s: waiting for the node to respond at %s", m.Name, m.Raft)}
	}
	for _, g := range view.Groups {
		if !g.PlacedOn(m.Name) || isMovingTo(view, g.ID, m.Name) { // moveProgress reports on replicas that are moving
			continue
		}
		text := "starting"
		if r, ok := g.LiveReplica(m.Name); ok {
			text = copyText(r)
		}
		if text != "" {
			lines = append(lines, fmt.Sprintf("%s: %s: %s", m.Name, g.Name, text))
		}
	}
	switch {
	case m.Disk == "full":
		lines = append(lines, m.Name+": the disk is full; free some space, or enlarge the volume")
	case len(lines) > 0:
	case m.Status == nil:
		lines = append(lines, fmt.Sprintf("%s: votes; waiting for its router at %s", m.Name, m.Router))
	case !m.Status.Ready:
		lines = append(lines, fmt.Sprintf("%s: votes, but is not ready: %s", m.Name, strings.Join(m.Status.Reasons, "; ")))
	}
	return lines
}

// pendingReadiness returns a line for each condition of the kind NotReady, such as a member that is still connecting.
func pendingReadiness(view admin.Cluster) (lines []string) {
	for _, c := range view.Conditions {
		if c.Kind == admin.NotReady {
			lines = append(lines, c.Message)
		}
	}
	return lines
}

// copyText describes how far a live replica has caught up, or returns "" for a healthy voter.
func copyText(r admin.Replica) string {
	switch {
	case replicaState(r) == "":
		return ""
	case r.TotalBytes > 0:
		return fmt.Sprintf("copied %s of about %s", config.FormatSize(r.CopiedBytes), config.FormatSize(r.TotalBytes))
	case r.Problem != "":
		return "the replica " + r.Problem
	case r.Lag > 0 && r.Applied == 0:
		// Do not show the lag of an empty replica, because it counts log entries that a snapshot will replace.
		return "waiting for the first data"
	case r.Lag > 0:
		return "log entries left to copy: " + human.Count(r.Lag)
	}
	return "copied; becoming a voter"
}

func pendingRemoval(view admin.Cluster, m admin.Member) string {
	votes := 0
	for _, g := range view.Groups {
		if slices.Contains(g.Voters, m.Name) {
			votes++
		}
	}
	text := fmt.Sprintf("%s: leaving; votes in %d of %d groups, leads %d", m.Name, votes, len(view.Groups), m.LeaderCount)
	if m.Status != nil {
		text += ", has " + human.Plural(m.Status.Clients, "client")
	}
	var unhealthy []string
	for _, other := range view.Nodes {
		if !other.State.Healthy() && other.State != admin.MemberLeaving {
			unhealthy = append(unhealthy, fmt.Sprintf("%s is %s", other.Name, other.State))
		}
	}
	if len(unhealthy) > 0 {
		text += " (" + strings.Join(unhealthy, ", ") + ")"
	}
	return text
}

// pendingClients returns a line for each named member that is running and may still have clients.
func pendingClients(view admin.Cluster, names []string) (lines []string) {
	for _, m := range view.Nodes {
		switch {
		case !slices.Contains(names, m.Name), !m.Live:
		case m.Status == nil || !m.Status.Drained:
			lines = append(lines, m.Name+": waiting for the node to start draining")
		case m.Status.Clients > 0:
			lines = append(lines, fmt.Sprintf("%s: disconnecting %s", m.Name, human.Plural(m.Status.Clients, "client")))
		}
	}
	return lines
}
