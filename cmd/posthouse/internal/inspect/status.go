package inspect

import (
	"context"
	"errors"
	"maps"
	"runtime/metrics"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Node returns the status of this node. It does not block.
func (s *Service) Node() admin.Node {
	cfg := s.cfg.Node
	status := s.cfg.Waypoint.Status()
	n := admin.Node{
		Name: s.name, Cluster: cfg.Cluster.ID, Version: s.cfg.Version, Started: s.cfg.Started.UTC(), AMQP: s.cfg.AMQP,
		Admin: s.cfg.Admin, Formed: s.formed(), Partitioned: status.Partitioned, StaleSince: s.staleSince(),
	}
	n.Drained, n.Clients = s.router.Drained()
	n.ConfigMismatch, n.MemoryUsed, n.MemoryLimit = s.cfg.Mismatch(), memoryUsed(), cfg.Memory
	if s.cfg.Disk != nil {
		space := s.cfg.Disk.Space()
		n.DiskFree = space.Free
		n.DiskTotal = space.Total
	}
	if s.cfg.Stopping.Load() {
		n.Reasons = append(n.Reasons, "the node is stopping")
	}
	if cfg.Edge() {
		if n.Upstream = s.router.Parent(); n.Upstream == "" {
			n.Partitioned = true
			n.Reasons = append(n.Reasons, noUpstream)
		} else if !s.router.PartitionedSince().IsZero() {
			n.Partitioned = true
			n.Reasons = append(n.Reasons, "interior router "+n.Upstream+" is partitioned from the cluster")
		}
	} else if !cfg.Waypoint && !slices.Contains(slices.Collect(maps.Values(s.router.Connected())), true) {
		n.Reasons = append(n.Reasons, "no other node is connected (connectors, listeners)")
	}
	n.Reasons = append(n.Reasons, status.NotReady...)
	n.Ready = len(n.Reasons) == 0
	return n
}

// memoryUsed returns the bytes that count against the runtime's memory limit.
func memoryUsed() int64 {
	samples := []metrics.Sample{{Name: "/memory/classes/total:bytes"}, {Name: "/memory/classes/heap/released:bytes"}}
	metrics.Read(samples)
	return int64(samples[0].Value.Uint64() - samples[1].Value.Uint64())
}

const noUpstream = "this edge router is not connected to an interior router (connectors)"

func (s *Service) formed() bool {
	select {
	case <-s.cfg.Formed:
		return true
	default:
		return s.cfg.Formed == nil
	}
}

// staleSince returns the time since which this node may have missed policy changes, or nil if the node is up to date.
func (s *Service) staleSince() *time.Time {
	since := s.router.PartitionedSince()
	if stale := s.cfg.Waypoint.Status().Stale; stale > 0 {
		since = time.Now().Add(-stale)
	}
	if since.IsZero() {
		return nil
	}
	return new(since.UTC().Truncate(time.Millisecond))
}

// CheckNewQueue returns an error if address may be a topic with non-durable subscribers, and so must not become a queue. It
// implements waypoint.NodeView.
func (s *Service) CheckNewQueue(address string) error {
	if s.cfg.Node.Edge() {
		return admin.Errorf(admin.ErrConflict, "an edge cannot check whether %q is a topic with subscribers; create the queue at a member", address)
	}
	if err := s.router.CheckNewQueue(address); err != nil {
		return &admin.Error{Condition: string(err.Condition), Message: err.Description}
	}
	return nil
}

// CachedPolicy returns the policy that this node applies during a partition, and the time since which that policy may be stale.
// The policy is nil if the node is not partitioned. CachedPolicy implements waypoint.NodeView.
func (s *Service) CachedPolicy() (policy *model.Policy, staleSince *time.Time, err error) {
	switch {
	case s.cfg.Store == nil && !s.router.PartitionedSince().IsZero():
		view, _ := s.router.EdgePolicies().(store.PolicyView)
		policy = view.Policy
	case s.cfg.Waypoint.Status().Partitioned:
		policy, err = model.DecodePolicy(s.cfg.Store.Policies())
	}
	return policy, s.staleSince(), err
}

// Cluster returns this node's view of the cluster. A node without replicas returns the view of the meta group's leader.
func (s *Service) Cluster(ctx context.Context) (admin.Cluster, error) {
	return s.ClusterView(ctx, admin.ClusterRequest{})
}

// ClusterView is like Cluster. If req.Details is set, it adds the status and the conditions that each member reports.
func (s *Service) ClusterView(ctx context.Context, req admin.ClusterRequest) (admin.Cluster, error) {
	return s.queryCluster(ctx, clusterQuery{Details: req.Details})
}

func (s *Service) queryCluster(ctx context.Context, q clusterQuery) (admin.Cluster, error) {
	if s.cfg.Node.Waypoint {
		return s.localCluster(ctx, q)
	}
	// Operators often ask right after a node has died, so retry during an election instead of failing.
	for start := time.Now(); ; {
		c, err := s.leadersCluster(ctx, q)
		mayBeElection := time.Since(start) <= electionWait && !s.cfg.Waypoint.Status().Partitioned
		if !errors.Is(err, admin.ErrUnavailable) || !mayBeElection {
			return c, err
		}
		if !tick.Sleep(ctx, retryInterval) {
			return c, err
		}
	}
}

// clusterQuery carries an admin.ClusterRequest to another node. A separate type is needed because the JSON encoding of
// admin.ClusterRequest omits Details.
type clusterQuery struct {
	Details bool
	// SkipVoterWait omits Waypoint.AwaitVoters from a query with Details, so that only the lag that a member reports is noticed.
	SkipVoterWait bool
}

func (s *Service) leadersCluster(ctx context.Context, q clusterQuery) (admin.Cluster, error) {
	leader, ok := s.cfg.Waypoint.MetaLeader()
	if !ok {
		return admin.Cluster{}, admin.Errorf(admin.ErrUnavailable, "this node has no route to the cluster's leader")
	}
	c, err := call[admin.Cluster](ctx, s, leader, opCluster, q)
	if err == nil && q.Details {
		// Add the warnings about this node's certificates. The leader lacks them, because it queries only members.
		c.AddConditions(s.cfg.Certificates()...)
	}
	return c, err
}

func (s *Service) localCluster(ctx context.Context, q clusterQuery) (admin.Cluster, error) {
	c := s.describeCluster(nil)
	if !q.Details {
		return c, nil
	}
	// The wait and the queries run concurrently, because their sum could exceed the queryTimeout of a router that asks this node.
	var late raft.LateVoters
	var wg sync.WaitGroup
	if !q.SkipVoterWait {
		wg.Go(func() { late = s.cfg.Waypoint.AwaitVoters(ctx) })
	}
	reports, rules := s.queryDetails(ctx, c.Nodes)
	wg.Wait()
	c = s.describeCluster(late)
	addDetails(&c, reports, rules)
	return c, nil
}

// describeCluster returns this member's own view of the cluster. It does not block.
func (s *Service) describeCluster(late raft.LateVoters) admin.Cluster {
	c := admin.Cluster{ID: s.cfg.Node.Cluster.ID, Node: s.name}
	connected := s.router.Connected()
	s.cfg.Waypoint.DescribeClusterWithRouters(&c, connected, late)
	for i, m := range c.Nodes {
		c.Nodes[i].Connected = connected[m.Name] || m.Name == s.name
	}
	return c
}
