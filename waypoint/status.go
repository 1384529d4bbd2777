package waypoint

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/leader"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/storeclient"
)

// Status is the part of a node's health that its waypoint (the component that stores durable messages) determines.
type Status struct {
	Partitioned bool          // the node has no lease from the leader of meta, the Raft group for cluster-wide state
	Stale       time.Duration // for how long the node may have missed changes to the policy
	NotReady    []string      // reasons why the node cannot serve all durable traffic
}

// Status reports the waypoint's health. It does not block.
//
// A node is not ready until its replicas have caught up and are voters, so that a rolling restart or replacement waits before
// stopping the next node.
func (w *Waypoint) Status() (s Status) {
	if w.client != nil {
		c := w.client.Status()
		s.Partitioned = c.Partitioned
		s.Stale = c.PartitionedFor
		if c.Mode != "leased" {
			s.NotReady = append(s.NotReady, fmt.Sprintf("no lease from meta's leader (%s, for %v)", c.Mode, s.Stale.Truncate(time.Second)))
		}
		for _, shard := range c.Shards {
			if w.lacksLeaderSession(shard) {
				s.NotReady = append(s.NotReady, fmt.Sprintf("the leader of shard %d is unreachable", shard.Shard))
			}
		}
	}
	if users := w.cfg.Guard.State(); w.cfg.FirstAdminPassword != nil && users != nil && !users.HasAdministrator() {
		s.NotReady = append(s.NotReady, "the first administrator has not been created yet")
	}
	if w.meta != nil {
		// Open checks the number of shards too, but a new replica of meta learns the cluster's number only after Open has
		// returned.
		if err := w.checkShards(w.meta.machine); err != nil {
			s.NotReady = append(s.NotReady, err.Error())
		}
	}
	for _, g := range w.raftGroups() {
		if !g.CaughtUp() && w.mustCatchUp(g) {
			status := g.Status()
			if status.Problem == "" && w.hub.Shards().Stopped(g.ID()) {
				// The shard has been without a leader for some time, so the replica cannot catch up. Stay ready, because the node
				// still serves the other shards.
				continue
			}
			problem := cmp.Or(replicaProblem(status.Damaged, status.Problem), "has not caught up yet, or is not a voter yet")
			s.NotReady = append(s.NotReady, fmt.Sprintf("the replica of %s %s", rpc.GroupName(g.ID()), problem))
		}
	}
	for _, stall := range w.Stalls() {
		s.NotReady = append(s.NotReady, fmt.Sprintf("%s is stalled: %s", rpc.GroupName(stall.Group), stall.Reason))
	}
	if len(s.NotReady) > 0 && w.cfg.Raft != nil {
		// Put the likely causes first. Unreachable members can explain why this node is unready, but never make it unready.
		causes := w.cfg.Raft.Unreachable()
		if problem := w.JoinProblem(); problem != "" {
			// The reasons that were collected above are only consequences of the join problem, so discard them.
			s.NotReady, causes = causes, []string{problem}
		} else if problem := w.QuorumProblem(); problem != "" {
			causes = append([]string{problem}, causes...)
		}
		s.NotReady = append(causes, s.NotReady...)
	}
	return s
}

// Conditions returns the conditions (problems to show to operators) that concern the groups which this node leads, and the
// node's disk forecast. It may scan all subscriptions of the shards among them.
func (w *Waypoint) Conditions() (conditions []admin.Condition) {
	var dropping, suspended, rejecting, stopped []leader.NamedSubscription
	var outOfMemory []uint32
	omitted := 0
	for _, s := range w.shards {
		if !s.group.Leadership().Leader {
			continue
		}
		droppingHere, suspendedHere := s.leader.Dropping()
		dropping = append(dropping, droppingHere...)
		suspended = append(suspended, suspendedHere...)
		atLimit, byDisk := s.leader.Rejecting()
		rejecting, stopped = append(rejecting, atLimit...), append(stopped, byDisk...)
		omitted += s.leader.OmittedBacklogs()
		if s.memory.Level() == rpc.LevelFull {
			outOfMemory = append(outOfMemory, s.group.ID())
		}
	}
	if len(outOfMemory) > 0 {
		c := admin.CannotStore.Newf("publishes to %s are stopped for lack of memory on %s", groupNames(outOfMemory), w.cfg.Raft.Name())
		c.Node = w.cfg.Raft.Name()
		conditions = append(conditions, c.WithRemedy("check whether the disks are slow, or raise the setting memory"))
	}
	if len(dropping) > 0 {
		conditions = append(conditions, subscriptionsCondition(admin.Dropping, dropping, "dropped messages within the last minute"))
	}
	if len(suspended) > 0 {
		c := subscriptionsCondition(admin.Dropping, suspended, "reached a limit, and new messages are dropped")
		resume := "posthouse subscription resume NAME"
		if len(suspended) == 1 {
			resume = model.HintCommand("resume", suspended[0].Name, suspended[0].Owner)
		}
		conditions = append(conditions, c.WithRemedy("consume the backlog or raise the limits; "+
			"if the overflow mode is suspend, also run `%s`", resume))
	}
	if len(rejecting) > 0 {
		conditions = append(conditions, subscriptionsCondition(admin.Rejecting, rejecting, "reached a limit, and publishes are rejected"))
	}
	if len(stopped) > 0 {
		c := subscriptionsCondition(admin.Rejecting, stopped, "been stopped by low disk space, and publishes are rejected")
		set := "posthouse subscription set NAME"
		if len(stopped) == 1 {
			set = model.HintCommand("set", stopped[0].Name, stopped[0].Owner)
		}
		conditions = append(conditions, c.WithRemedy("consume or remove the backlog, limit it with `%s --max-bytes SIZE`, "+
			"or enlarge the volumes", set))
	}
	if warning := w.disk.forecaster.warning.Load(); warning != nil {
		conditions = append(conditions, *warning)
	}
	if w.meta != nil && w.meta.group.Leadership().Leader {
		if group, count := w.meta.machine.MostIdleNamesakes(); count > 0 {
			conditions = append(conditions, admin.Orphaned.Newf("%d subscriptions of user %.100q on %.200q store messages without a subscriber, "+
				"and have the link name %.100q but different container IDs", count, group.Owner, group.Address, group.LinkName))
		}
	}
	if omitted > 0 {
		c := admin.MetricsOmitted.Newf("node %s exports no metrics for %d of its backlogs", w.cfg.Raft.Name(), omitted)
		c.Node = w.cfg.Raft.Name()
		conditions = append(conditions, c)
	}
	return conditions
}

// subscriptionsCondition returns a condition that reads "the subscription NAME of user OWNER has EVENT" or "the queue NAME has
// EVENT". If there are several subscriptions or queues, the condition counts them and names the first.
func subscriptionsCondition(kind admin.ConditionKind, subs []leader.NamedSubscription, event string) admin.Condition {
	first := slices.MinFunc(subs, func(a, b leader.NamedSubscription) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID))
	})
	subject := fmt.Sprintf("the subscription %.100q of user %.100q", first.Name, first.Owner)
	if first.Owner == model.QueueOwner {
		subject = fmt.Sprintf("the queue %.100q", first.Name)
	}
	if len(subs) > 1 {
		return kind.Newf("%d backlogs, such as %s, have %s", len(subs), subject, event)
	}
	c := kind.Newf("%s has %s", subject, event)
	c.Subscription = first.Name
	c.SubscriptionID = first.ID
	return c
}

// lacksLeaderSession reports whether this node is unready because its store client has no session with the shard's leader.
func (w *Waypoint) lacksLeaderSession(shard storeclient.ShardStatus) bool {
	watch := w.hub.Shards()
	if !watch.Placed() {
		return shard.Leader == ""
	}
	// Some shards are stored on only some members, so one shard can be down while the others work. Blame this node only if the
	// shard has had a leader for long enough that a healthy node would have connected. Otherwise every node would become unready,
	// and a load balancer would cut clients off from the healthy shards too.
	return shard.Leaderless && watch.Steady(shard.Shard)
}

// isPlaced reports whether some shard is stored on only some of the members. The node must have replicas.
func (w *Waypoint) isPlaced() bool {
	roster, _ := w.cfg.Raft.Roster()
	return len(roster.Placement) > 0
}

// mustCatchUp reports whether this node's readiness requires that its replica of g has caught up.
func (w *Waypoint) mustCatchUp(g *raft.Group) bool {
	roster, _ := w.cfg.Raft.Roster()
	// A replica that is moving away from this node must also catch up, because the replica counts toward the quorum as long as it
	// votes.
	votes := slices.ContainsFunc(g.Members(), func(m raft.Member) bool { return m.Self && m.Voter })
	isMovingAway := votes && !roster.Hosts(g.ID(), w.cfg.Raft.Name())
	return isMovingAway || dependsOn(roster, g.ID(), w.cfg.Raft.Name())
}

// replicaProblem completes the sentence "the replica ..." from the fields of a raft.Status. It returns "" if there is
// no problem.
func replicaProblem(damaged bool, problem string) string {
	switch {
	case damaged:
		return "is damaged: " + problem
	case problem != "":
		return "has stopped: " + problem
	}
	return ""
}

// ClientStatus describes the lease and the publish streams of this node's store client.
func (w *Waypoint) ClientStatus() storeclient.Status { return w.client.Status() }

// raftGroups returns this node's replicas, meta first.
func (w *Waypoint) raftGroups() []*raft.Group {
	if w.meta == nil {
		return nil
	}
	groups := []*raft.Group{w.meta.group}
	for _, s := range w.shards {
		groups = append(groups, s.group)
	}
	return groups
}

// Group is the state of one of this node's replicas.
type Group struct {
	ID      uint32        // 0 is meta
	Dormant bool          // only other members store the group
	Status  raft.Status   // Status has the LeaderNode and Term that peers report, if the replica itself knows no leader.
	Reports []raft.Report // the latest status of each replica, sorted by node

	PreferredLeader string
}

// Groups returns the state of this node's replicas, meta first. It does not block.
func (w *Waypoint) Groups() (groups []Group) {
	for _, g := range w.raftGroups() {
		groups = append(groups, describeGroup(g))
	}
	return groups
}

func describeGroup(g *raft.Group) Group {
	status := g.Status()
	if status.LeaderNode == "" {
		leader, term := g.KnownLeader()
		status.LeaderNode = leader
		status.Term = max(status.Term, term)
	}
	return Group{ID: g.ID(), Dormant: g.Dormant(), Status: status, Reports: g.Survey(), PreferredLeader: g.PreferredLeader()}
}

// MetaLeader returns the node that leads meta. ok is false if the network has no route to a leader.
func (w *Waypoint) MetaLeader() (node string, ok bool) {
	return w.cfg.Network.Resolve(rpc.Address(rpc.MetaGroup))
}
