package waypoint

import (
	"fmt"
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
// A node whose replicas have not caught up since it started is not ready, so that a rolling restart waits before it
// stops the next node.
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
	for _, g := range w.raftGroups() {
		if !g.CaughtUp() {
			s.NotReady = append(s.NotReady, fmt.Sprintf("the replica of %s has not caught up yet", groupName(g.ID())))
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
	Reports []raft.Report // the latest report of each member
}

// Groups returns the state of this node's replicas, meta first. It does not block.
func (w *Waypoint) Groups() (groups []Group) {
	for _, g := range w.raftGroups() {
		groups = append(groups, Group{ID: g.ID(), Status: g.Status(), Reports: g.Reports()})
	}
	return groups
}

// DescribeCluster sets c.Groups, and completes the members in c.Nodes with what Raft knows about them. It does not block.
func (w *Waypoint) DescribeCluster(c *admin.Cluster) {
	for _, g := range w.Groups() {
		c.Groups = append(c.Groups, groupView(g))
		for i := range c.Nodes {
			m := &c.Nodes[i]
			if m.Name == g.Status.LeaderNode {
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
		out.Replicas = append(out.Replicas, admin.Replica{Node: r.Node, Voter: r.Voter, Live: r.Live, Applied: r.Applied, Lag: lag})
	}
	return out
}

// MetaLeader returns the node that leads meta, if the network has a route to one.
func (w *Waypoint) MetaLeader() (node string, ok bool) {
	return w.cfg.Network.Resolve(rpc.Address(rpc.MetaGroup))
}
