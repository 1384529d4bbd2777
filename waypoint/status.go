package waypoint

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/client"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Status is the part of a node's health that its waypoint determines.
type Status struct {
	Partitioned bool          // the node has no lease
	Stale       time.Duration // for how long the node may have missed changes to the policy
	NotReady    []string      // reasons why the node cannot serve all durable traffic
}

// Status reports the waypoint's health. It does not block.
//
// A node is not ready until its replicas have caught up and are voters, so that a rolling restart or replacement waits
// before it stops the next node.
func (w *Waypoint) Status() (s Status) {
	if w.client != nil {
		c := w.client.Status()
		s.Partitioned, s.Stale = c.Partitioned, c.PartitionedFor
		if c.Mode != "leased" {
			s.NotReady = append(s.NotReady, fmt.Sprintf("no lease from meta's leader (%s, for %v)", c.Mode, s.Stale.Truncate(time.Second)))
		}
		for _, shard := range c.Shards {
			if shard.Leader == "" {
				s.NotReady = append(s.NotReady, fmt.Sprintf("the leader of shard %d is unreachable", shard.Shard))
			}
		}
	}
	if users := w.cfg.Guard.State(); w.cfg.FirstAdminPassword != nil && users != nil && !users.HasAdministrator() {
		s.NotReady = append(s.NotReady, "the first administrator has not been created yet")
	}
	if w.meta != nil {
		if err := w.checkShards(w.meta.machine); err != nil { // a new replica learns the number only after Open
			s.NotReady = append(s.NotReady, err.Error())
		}
	}
	for _, g := range w.raftGroups() {
		if !g.CaughtUp() {
			status := g.Status()
			problem := cmp.Or(replicaProblem(status.Damaged, status.Problem), "has not caught up yet, or is not a voter yet")
			s.NotReady = append(s.NotReady, fmt.Sprintf("the replica of %s %s", groupName(g.ID()), problem))
		}
	}
	for _, stall := range w.Stalls() {
		s.NotReady = append(s.NotReady, fmt.Sprintf("%s is stalled: %s", groupName(stall.Group), stall.Reason))
	}
	if len(s.NotReady) > 0 && w.cfg.Raft != nil {
		s.NotReady = append(w.cfg.Raft.Unreachable(), s.NotReady...) // the likely cause, although one alone does no harm
	}
	return s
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

// ClientStatus describes the lease and the publish streams of this node's waypoint client.
func (w *Waypoint) ClientStatus() client.Status { return w.client.Status() }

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

func groupName(id uint32) string {
	if id == rpc.MetaGroup {
		return "meta"
	}
	return fmt.Sprintf("shard %d", id)
}

// Group is the state of one of this node's replicas.
type Group struct {
	ID      uint32 // 0 is meta
	Status  raft.Status
	Reports []raft.Report // see raft.Group.Survey
}

// Groups returns the state of this node's replicas, meta first. It does not block.
func (w *Waypoint) Groups() (groups []Group) {
	for _, g := range w.raftGroups() {
		groups = append(groups, Group{ID: g.ID(), Status: g.Status(), Reports: g.Survey()})
	}
	return groups
}

// DescribeCluster sets c.Groups, and completes the members in c.Nodes with what Raft knows about them. It does not block.
func (w *Waypoint) DescribeCluster(c *admin.Cluster) {
	for _, g := range w.Groups() {
		view := groupView(g)
		c.Groups = append(c.Groups, view)
		for i := range c.Nodes {
			m := &c.Nodes[i]
			if m.Name == view.Leader {
				m.LeaderCount++
			}
			for _, r := range g.Reports {
				if r.Node == m.Name && (r.Live || r.Self) && !m.Live {
					m.Live, m.FreeDisk, m.Disk, m.FeatureLevel = true, r.DiskFree, r.DiskLevel.String(), r.FeatureLevel
				}
			}
		}
	}
}

func groupView(g Group) admin.Group {
	s := &g.Status
	out := admin.Group{
		ID: g.ID, Name: groupName(g.ID), Leader: s.LeaderNode, Term: s.Term, Applied: s.Applied, Commit: s.CommitIndex,
		LogBytes: s.LogBytes,
	}
	last := s.CommitIndex
	for _, r := range g.Reports {
		if r.Node == s.LeaderNode && r.Live {
			last = max(last, r.LastIndex)
		}
	}
	for _, r := range g.Reports {
		lag := last - min(last, r.LastIndex)
		replica := admin.Replica{Node: r.Node, Voter: r.Voter, Live: r.Live, Applied: r.Applied, Lag: lag}
		if r.Live {
			replica.CatchingUp, replica.Damaged = !r.CaughtUp && r.Problem == "", r.Damaged
			replica.Problem = replicaProblem(r.Damaged, r.Problem)
		} else {
			replica.Replaced = slices.ContainsFunc(g.Reports, func(o raft.Report) bool { return o.Node == r.Node && o.Live })
		}
		if replica.Damaged && r.Node == out.Leader {
			out.Leader = "" // it does not serve, and is trying to hand over
		}
		out.Replicas = append(out.Replicas, replica)
	}
	if out.Leader == "" {
		out.Problem = out.Name + " " + quorumProblem(out.Replicas)
	}
	return out
}

// MetaLeader returns the node that leads meta, if the network has a route to one.
func (w *Waypoint) MetaLeader() (node string, ok bool) {
	return w.cfg.Network.Resolve(rpc.Address(rpc.MetaGroup))
}
