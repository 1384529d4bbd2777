package waypoint

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// DescribeCluster fills c with this member's view of the cluster. The caller must fill in the fields that the waypoint does not
// know, such as which routers are connected. DescribeCluster does not block.
func (w *Waypoint) DescribeCluster(c *admin.Cluster) { w.DescribeClusterWithRouters(c, nil, nil) }

// DescribeClusterWithRouters is like DescribeCluster, but also takes into account which members' routers are connected. If a
// member's replicas do not report but its router is connected, the member's state is admin.MemberRefused instead of
// admin.MemberDown. The voters in late, the result of AwaitVoters, count as behind.
func (w *Waypoint) DescribeClusterWithRouters(c *admin.Cluster, connected map[string]bool, late raft.LateVoters) {
	roster, _ := w.cfg.Raft.Roster()
	groups := w.Groups()
	for _, g := range groups {
		for i, r := range g.Reports {
			g.Reports[i].CaughtUp = r.CaughtUp && !slices.Contains(late[g.ID], r.Node)
		}
	}
	refusals := w.cfg.Raft.Refusals()
	for _, p := range roster.Nodes {
		// Prepare an explanation for every connected member, healthy or not. memberState uses the text only if the member's
		// replicas have stopped reporting.
		if connected[p.Name] && refusals[p.Name] == "" {
			refusals[p.Name] = fmt.Sprintf("node %s is running, but its replicas do not report from %s; see its log for the reason", p.Name, p.Address)
		}
	}
	describeCluster(c, w.transitions.maskPlannedChanges(time.Now(), roster, groups), groups, refusals)
	c.Moves = moveViews(w.cfg.Raft.Moves(roster))
	c.AddConditions(w.clockWarnings()...)
	if roster.Version > 0 {
		c.AddConditions(replicasWarnings(roster, w.cfg.Raft.ConfiguredReplicas())...)
	}
	if problem := cmp.Or(w.JoinProblem(), w.removalProblem()); problem != "" {
		// This node is not a member, so any other problems that it sees are only symptoms. Keep just the warnings.
		c.Conditions = c.Warnings()
		c.AddConditions(admin.NotAMember.Newf("%s", problem))
	}
	if text := w.cfg.Raft.SecondCluster(); text != "" {
		c.AddConditions(admin.Configuration.Newf("%s", text).WithRemedy("the node's log has the details"))
	}
}

// AwaitVoters waits until DescribeClusterWithRouters can tell which members keep up with the latest publishes. That takes a round
// trip, or a few seconds if a member has just fallen behind.
func (w *Waypoint) AwaitVoters(ctx context.Context) raft.LateVoters {
	return w.cfg.Raft.AwaitVoters(ctx)
}

// minReportedJump is the smallest clock jump that is reported as a condition. Time servers routinely make smaller corrections.
const minReportedJump = 10 * time.Second

// clockWarnings returns a condition while a forward jump of the members' clocks is pending. A jump counts toward the age of
// stored messages only after five minutes, so an operator has time to correct the clocks.
func (w *Waypoint) clockWarnings() []admin.Condition {
	var jump time.Duration
	for _, g := range w.raftGroups() {
		// Skip a replica that is dormant (stored only by other members) or has no leader. Such a replica would not learn that the
		// jump was canceled or has taken effect.
		if !g.Dormant() && g.Leadership().LeaderNode != "" {
			jump = max(jump, time.Duration(g.Timeline().PendingAging())*time.Millisecond)
		}
	}
	if jump < minReportedJump {
		return nil
	}
	return []admin.Condition{admin.ClockJump.Newf("the clocks of a quorum have jumped forward by %v; five minutes after the jump, "+
		"all stored messages become that much older and may expire", jump.Round(time.Second))}
}

// Leaving reports whether this node is a member that is being removed. It does not block.
func (w *Waypoint) Leaving() bool {
	if w.cfg.Raft == nil {
		return false
	}
	roster, _ := w.cfg.Raft.Roster()
	self, _ := roster.Node(w.cfg.Raft.Name())
	return self.Leaving
}

// removalProblem describes why the cluster has permanently stopped a replica of this node, or returns "" if no replica was
// stopped. Such a node cannot tell whether the other members have a quorum, and must not be used for a recovery.
func (w *Waypoint) removalProblem() string {
	for _, g := range w.raftGroups() {
		if err := g.Err(); errors.Is(err, raft.ErrRemoved) {
			return fmt.Sprintf("node %s no longer takes part in %s: %v", w.cfg.Raft.Name(), rpc.GroupName(g.ID()), err)
		}
	}
	return ""
}

func describeCluster(c *admin.Cluster, roster raft.Roster, groups []Group, refusals map[string]string) {
	c.Version = roster.Version
	c.Removed = roster.Removed
	c.Replicas = roster.Replicas
	describeFeatureLevel(c, roster, groups)
	for i, g := range groups {
		view := groupView(g)
		view.Placement = roster.Placement[g.ID]
		describeComparison(&view, g.Reports, roster.Compare)
		if i == 0 || view.FailuresTolerated < c.FailuresTolerated {
			c.FailuresTolerated = view.FailuresTolerated
		}
		c.Groups = append(c.Groups, view)
	}
	c.AddConditions(leaderConditions(c.Groups)...)
	c.AddConditions(comparisonConditions(c.Groups)...)
	for _, p := range roster.Nodes {
		m := admin.Member{Name: p.Name, Zone: p.Zone, Raft: p.Address, Router: p.Router, Drained: p.Drained}
		for i, g := range groups {
			if c.Groups[i].Leader == m.Name {
				m.LeaderCount++
			}
			if g.ID != MetaGroup && slices.Contains(c.Groups[i].Voters, m.Name) {
				m.ShardCount++
			}
			for _, r := range g.Reports {
				if r.Node == m.Name && r.Live && !m.Live {
					m.Live, m.DiskFree, m.Disk, m.FeatureLevel = true, r.DiskFree, r.DiskLevel.String(), r.FeatureLevel
				}
			}
		}
		var problems []admin.Condition
		own := slices.DeleteFunc(slices.Clone(c.Groups), func(g admin.Group) bool { return !dependsOn(roster, g.ID, p.Name) })
		m.State, problems = memberState(p, m.Live, refusals[p.Name], own)
		if m.State == admin.MemberBehind && hasFullDisk(m) {
			problems[0] = problems[0].WithRemedy("its disk is full; %s", remedyOneFullDisk)
		}
		isCrashing := slices.ContainsFunc(groups[MetaGroup].Reports, func(r raft.Report) bool { return r.Node == p.Name && r.Crashing })
		if m.State == admin.MemberBehind && isCrashing {
			problems[0] = admin.NodeCrashing.Newf("node %s has crashed at least three times in the last minutes", p.Name)
		}
		c.Nodes = append(c.Nodes, m)
		if p.Drained && !p.Leaving {
			problems = append(problems, admin.NodeDrained.Newf("node %s is drained", p.Name).
				WithRemedy("`posthouse cluster resume %s` returns it to service", p.Name))
		}
		c.AddConditions(admin.AboutNode(p.Name, problems...)...)
	}
	broken := brokenLinks(groups[MetaGroup].Reports) // every member has a report in meta
	for _, link := range broken {
		c.AddConditions(link.condition())
	}
	c.Zones = zoneViews(roster, c, broken)
	c.AddConditions(slices.Concat(diskConditions(roster, groups), zoneWarnings(roster), surplusWarnings(roster, c.Groups))...)
	addsCapacity := roster.Placement != nil
	if n := len(c.Nodes); n%2 == 0 && !c.Degraded && !addsCapacity {
		c.AddConditions(admin.Layout.Newf("%d members tolerate no more failures than %d", n, n-1).WithRemedy("add or remove one"))
	}
}

// leaderConditions returns the conditions for the groups without a leader. Groups with the same cause share a condition.
func leaderConditions(groups []admin.Group) (conditions []admin.Condition) {
	cause := func(g admin.Group) string { return strings.TrimPrefix(g.Problem, g.Name) }
	byCause := map[string][]uint32{}
	for _, g := range groups {
		byCause[cause(g)] = append(byCause[cause(g)], g.ID)
	}
	for _, g := range groups {
		ids := byCause[cause(g)]
		if g.Problem == "" || g.ID != ids[0] {
			continue
		}
		message := g.Problem
		if len(ids) > 1 {
			message += " (the same applies to " + groupNames(ids[1:]) + ")"
		}
		kind := admin.NotReady // an election is in progress
		if lacksQuorum(g) {
			kind = admin.NoQuorum
		}
		conditions = append(conditions, kind.Newf("%s", message))
	}
	return conditions
}

// memberState returns a member's state and, if the state is unhealthy, the conditions that explain why. groups holds the groups
// in which the member should have a healthy replica. refusal says why the member responds but cannot take part, such as a wrong
// cluster ID, or is "".
func memberState(p raft.Peer, live bool, refusal string, groups []admin.Group) (admin.MemberState, []admin.Condition) {
	var damage []admin.Condition
	var joining, behind []string
	differs := false
	for _, g := range groups {
		switch r, isLive := g.LiveReplica(p.Name); {
		case r.Problem != "":
			damage = append(damage, admin.ReplicaDamaged.Newf("the replica of %s on %s %s", g.Name, p.Name, r.Problem))
		case r.Differs:
			differs = true // comparisonConditions reports the condition
		case !isLive || !r.Voter:
			joining = append(joining, g.Name)
		case r.CatchingUp:
			behind = append(behind, g.Name)
		}
	}
	problem := func(kind admin.ConditionKind, text string, groups ...string) []admin.Condition {
		return []admin.Condition{kind.Newf("node %s %s%s", p.Name, text, strings.Join(groups, ", "))}
	}
	switch {
	case p.Leaving:
		return admin.MemberLeaving, problem(admin.NotReady, "is being removed")
	case !live && refusal != "":
		return admin.MemberRefused, []admin.Condition{admin.NodeDown.Newf("%s", refusal)}
	case !live:
		return admin.MemberDown, problem(admin.NodeDown, "is down or unreachable")
	case len(damage) > 0 || differs:
		return admin.MemberDamaged, damage
	case len(joining) > 0:
		return admin.MemberJoining, problem(admin.NotReady, "is not a voter yet in ", joining...)
	case len(behind) > 0:
		return admin.MemberBehind, problem(admin.NotReady, "has not caught up yet in ", behind...)
	case p.Drained:
		return admin.MemberDrained, nil
	}
	return admin.MemberVoter, nil
}

func groupView(g Group) admin.Group {
	s := &g.Status
	out := admin.Group{
		ID: g.ID, Name: rpc.GroupName(g.ID), Leader: s.LeaderNode, Term: s.Term, Applied: s.Applied, Commit: s.CommitIndex,
		LogBytes: s.LogBytes, Voters: []string{}, PreferredLeader: g.PreferredLeader,
	}
	last := s.CommitIndex
	for _, r := range g.Reports {
		if r.Node == s.LeaderNode && r.Live {
			last = max(last, r.LastIndex)
			if g.Dormant {
				out.Applied = r.Applied
				out.Commit = r.Applied
			}
		}
	}
	var healthy []string
	for _, r := range g.Reports {
		lag := last - min(last, r.LastIndex)
		replica := admin.Replica{Node: r.Node, Voter: r.Voter, Live: r.Live, Applied: r.Applied, Lag: lag}
		if r.Live {
			replica.CatchingUp = !r.CaughtUp && r.Problem == ""
			replica.Bytes = r.Size
			replica.Damaged = r.Damaged
			replica.Problem = replicaProblem(r.Damaged, r.Problem)
			replica.CopiedBytes = r.Transfer.Received
			replica.TotalBytes = r.Transfer.Size
		} else {
			replica.Replaced = slices.ContainsFunc(g.Reports, func(o raft.Report) bool { return o.Node == r.Node && o.Live })
		}
		if replica.Damaged && r.Node == out.Leader {
			out.Leader = "" // A damaged leader does not serve, and is trying to transfer leadership.
		}
		if r.Voter {
			out.Voters = append(out.Voters, r.Node)
			// A voter with a full disk does not count as healthy. The voter still responds, but a quorum that needs this voter
			// cannot store messages.
			isIntact := replica.Problem == "" && !r.Comparison.Differs
			if r.Live && r.CaughtUp && isIntact && r.DiskLevel < storage.SpaceFull {
				healthy = append(healthy, r.Node)
			}
		}
		out.Replicas = append(out.Replicas, replica)
	}
	if out.Leader == "" {
		out.Problem = out.Name + " " + quorumProblem(out.Replicas)
	} else {
		out.FailuresTolerated = failuresTolerated(largestConnected(healthy, brokenLinks(g.Reports)), len(out.Voters))
	}
	return out
}

// quorumProblem describes why a group with the given replicas has no leader. The caller puts the group's name before the text.
func quorumProblem(replicas []admin.Replica) string {
	var down, causes []string
	voters, usable := 0, 0
	for _, r := range replicas {
		if !r.Voter {
			continue
		}
		voters++
		switch {
		case r.Replaced:
			causes = append(causes, "the data directory of "+r.Node+" is empty or was replaced, and only a leader can make the new replica a voter")
		case !r.Live:
			down = append(down, r.Node)
		case r.Damaged:
			causes = append(causes, "the replica on "+r.Node+" is damaged")
		case r.Problem != "":
			causes = append(causes, "the replica on "+r.Node+" has stopped")
		default:
			usable++
		}
	}
	switch {
	case voters == 0:
		return "has no leader: no intact voter is reachable"
	case usable > voters/2:
		return "has no leader"
	}
	if len(down) > 0 {
		causes = append(causes, "no contact with "+strings.Join(down, ", "))
	}
	return "has no quorum: " + strings.Join(causes, "; ")
}

// failuresTolerated returns how many of the healthy voters can fail without the loss of the quorum.
func failuresTolerated(healthy, voters int) int { return max(healthy-(voters/2+1), 0) }

// lacksQuorum reports whether a group has no leader, and too few live and intact voters to elect a leader.
func lacksQuorum(g admin.Group) bool {
	usable := 0
	for _, r := range g.Replicas {
		if r.Voter && r.Live && r.Problem == "" {
			usable++
		}
	}
	return g.Leader == "" && usable <= len(g.Voters)/2
}

// QuorumProblem describes the first group that has no quorum, with the remedy. If this node has not joined the cluster or was
// removed, QuorumProblem describes that problem instead. The result is "" if every group has a quorum, or if this node has no
// replicas. QuorumProblem does not block.
func (w *Waypoint) QuorumProblem() string {
	if problem := cmp.Or(w.JoinProblem(), w.removalProblem()); problem != "" {
		return problem
	}
	for _, g := range w.raftGroups() {
		if leader, _ := g.KnownLeader(); leader != "" {
			continue
		}
		if view := groupView(describeGroup(g)); lacksQuorum(view) {
			return admin.NoQuorum.Newf("%s", view.Problem).String()
		}
	}
	return ""
}

// JoinProblem describes why this node has not formed or joined a cluster. The result is "" once the node is part of a cluster, or
// if the node has no replicas. JoinProblem does not block.
func (w *Waypoint) JoinProblem() string {
	if w.cfg.Raft == nil {
		return ""
	}
	select {
	case <-w.cfg.Raft.Formed():
		return ""
	default:
		roster, _ := w.cfg.Raft.Roster()
		return joinProblem(w.cfg.Raft.Name(), roster, w.cfg.Raft.JoinStatus(), !w.cfg.Guard.TrustsAll())
	}
}

func joinProblem(name string, roster raft.Roster, s raft.JoinStatus, secure bool) string {
	self, _ := roster.Node(name)
	_, routerPort, _ := net.SplitHostPort(self.Router)
	add := fmt.Sprintf("run `posthouse cluster add %s=%s:%s` against a member", name, self.Address, routerPort)
	switch {
	case s.Unlisted:
		return "this node is not a member of the cluster yet; " + add
	case s.Problem != "":
		return "this node cannot join the cluster: " + s.Problem
	case s.UnlistedCaller != "" && len(s.WaitingFor) > 0:
		return fmt.Sprintf("node %s of an existing cluster has contacted this node, but cluster.nodes does not list it, and there is "+
			"no contact with %s; list the current members in cluster.nodes, and restart", s.UnlistedCaller, strings.Join(s.WaitingFor, ", "))
	case len(s.WaitingFor) == 0:
		return "the cluster has not formed yet"
	}
	text := fmt.Sprintf("the cluster has not formed: a new cluster needs ALL %d of its nodes at its first start, and there is "+
		"no contact with %s", len(roster.Nodes), strings.Join(s.WaitingFor, ", "))
	// Suggest `cluster add` if the nodes that do not respond (s.WaitingFor) could be an existing cluster. With TLS, a one-member
	// cluster refuses unknown nodes, so even a single such node could be a cluster.
	if secure || len(s.WaitingFor) > 1 || len(roster.Nodes) == 2 {
		text += "; to join an existing cluster instead, " + add
	}
	return text
}

// ChangeMembers implements admin.Client.ChangeMembers on the node that leads meta. On any other node it returns
// admin.ErrUnavailable. Every error is an *admin.Error.
func (w *Waypoint) ChangeMembers(ctx context.Context, req admin.ChangeMembersRequest) (admin.MemberChange, error) {
	if w.cfg.Raft == nil {
		return admin.MemberChange{}, admin.Errorf(admin.ErrUnavailable, "node %s is not a member", w.cfg.Network.Node())
	}
	var before admin.Cluster
	w.DescribeCluster(&before)
	if err := checkFeatureLevel(&before, req.FeatureLevel); err != nil {
		return admin.MemberChange{}, err
	}
	roster, err := w.cfg.Raft.ChangeRoster(ctx, raft.RosterChange{
		Add: raftPeers(req.Add), Move: raftPeers(req.Move), Remove: req.Remove, Drain: req.Drain, Resume: req.Resume,
		Rebalance: req.Rebalance, Compare: req.Compare, Replicas: req.Replicas, FeatureLevel: req.FeatureLevel, DryRun: req.DryRun,
	})
	if errors.Is(err, raft.ErrRefused) {
		return admin.MemberChange{}, admin.Errorf(admin.ErrConflict, "%v", err)
	} else if err != nil {
		return admin.MemberChange{}, admin.Errorf(admin.ErrUnavailable, "change the member list at node %s: %v", w.cfg.Raft.Name(), err)
	}
	if roster.FeatureLevel > before.FeatureLevel && !req.DryRun {
		w.cfg.Logger.Info("raised the cluster's feature level; older versions can no longer run", "from", before.FeatureLevel, "to", roster.FeatureLevel)
	}
	change := admin.MemberChange{
		Version: roster.Version, ToleratedBefore: before.FailuresTolerated, Replicas: roster.Replicas,
		Moves: moveViews(w.cfg.Raft.Moves(roster)), Warnings: admin.Sentences(zoneWarnings(roster)),
	}
	// A member that was just added has not been polled yet, so it looks down, and a move of a replica to that member looks
	// blocked. Clear this false alarm, both on that move and on the later moves of the same shard.
	unpolled := map[uint32]bool{}
	for i, m := range change.Moves {
		if unpolled[m.Shard] || slices.ContainsFunc(req.Add, func(p admin.Peer) bool { return p.Name == m.To }) {
			unpolled[m.Shard] = true
			change.Moves[i].Blocked = ""
		}
	}
	for _, p := range roster.Nodes {
		if !p.Leaving {
			change.Nodes = append(change.Nodes, admin.Peer{Name: p.Name, Raft: p.Address, Router: p.Router})
		}
	}
	hasNewAddress := func(node string) bool {
		return slices.ContainsFunc(req.Move, func(to admin.Peer) bool { return to.Name == node })
	}
	broken := slices.DeleteFunc(brokenLinks(w.meta.group.Survey()), func(l brokenLink) bool { return l.connecting || hasNewAddress(l.to) })
	change.ToleratedAfter = toleratedAfterMoves(roster, broken, func(p raft.Peer) bool {
		m, _ := before.Member(p.Name)
		isUnreliable := m.State.Failed() || m.State == admin.MemberBehind || hasFullDisk(m)
		return hasNewAddress(p.Name) || !isUnreliable
	})
	return change, nil
}

func raftPeers(peers []admin.Peer) (out []raft.Peer) {
	for _, p := range peers {
		out = append(out, raft.Peer{Name: p.Name, Address: p.Raft, Router: p.Router})
	}
	return out
}
