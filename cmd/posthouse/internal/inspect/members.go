package inspect

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	// detailsTimeout bounds the wait for the members' own status.
	detailsTimeout = 2 * time.Second
	// electionWait is how long a change waits for a quorum before it fails, and retryInterval is how often it is retried.
	electionWait  = 4 * time.Second
	retryInterval = 100 * time.Millisecond
)

// ClusterView serves both Cluster and ClusterDetails.
func (s *Service) ClusterView(ctx context.Context, req admin.ClusterRequest) (admin.Cluster, error) {
	c, err := s.Cluster(ctx)
	if err != nil || !req.Details {
		return c, err
	}
	ctx, cancel := context.WithTimeout(ctx, detailsTimeout)
	defer cancel()
	var wg sync.WaitGroup
	for i, m := range c.Nodes {
		if m.Connected {
			wg.Go(func() {
				if status, err := call[admin.Node](ctx, s, m.Name, opNode, none{}); err == nil {
					c.Nodes[i].Status = &status
				}
			})
		}
	}
	wg.Wait()
	addFindings(&c)
	return c, nil
}

// addFindings adds the problems and warnings that follow from the members' own status. That status is current, whereas
// the replicas of a member that has just stopped seem live for another second.
func addFindings(c *admin.Cluster) {
	for _, m := range c.Nodes {
		switch {
		case c.Degraded: // the members would repeat the cause
		case m.Status == nil:
			c.Problems = append(c.Problems, fmt.Sprintf("node %s does not respond at its router (%s)", m.Name, m.Router))
		case !m.Status.Ready:
			c.Problems = append(c.Problems, fmt.Sprintf("node %s is not ready: %s", m.Name, strings.Join(m.Status.Reasons, "; ")))
		}
		if m.Status != nil && m.Status.ConfigMismatch != "" {
			c.Warnings = append(c.Warnings, fmt.Sprintf("node %s was started with another member list: %s", m.Name, m.Status.ConfigMismatch))
		}
	}
	c.Warnings = append(c.Warnings, memoryWarnings(c)...)
	c.Degraded = len(c.Problems) > 0
}

// memoryWarnings names the members that have much less memory than the largest. A leader admits subscriptions by its own
// budgets, and every replica has to hold them. Machines of one type differ slightly, which is harmless.
func memoryWarnings(c *admin.Cluster) (warnings []string) {
	var largest int64
	for _, m := range c.Nodes {
		if m.Status != nil {
			largest = max(largest, m.Status.MemoryLimit)
		}
	}
	for _, m := range c.Nodes {
		if m.Status != nil && m.Status.MemoryLimit < largest/5*4 {
			warnings = append(warnings, fmt.Sprintf("node %s has a memory of %s, but must hold the subscriptions that a member with %s admits; "+
				"set the same memory on all members", m.Name, config.FormatSize(m.Status.MemoryLimit), config.FormatSize(largest)))
		}
	}
	return warnings
}

// JoinProblem returns waypoint.Waypoint.JoinProblem.
func (s *Service) JoinProblem() string { return s.cfg.Waypoint.JoinProblem() }

// Leaving returns waypoint.Waypoint.Leaving.
func (s *Service) Leaving() bool { return s.cfg.Waypoint.Leaving() }

// memberChange carries a request to meta's leader. The request's own JSON lacks DryRun.
type memberChange struct {
	Request admin.ChangeMembersRequest
	DryRun  bool
}

// ChangeMembers sends a change to meta's leader. It retries while the leader changes, which is safe because repeating a
// change has no effect.
func (s *Service) ChangeMembers(ctx context.Context, req admin.ChangeMembersRequest) (change admin.MemberChange, err error) {
	if err := checkChange(req); err != nil {
		return change, err
	}
	outcome := "nothing was changed"
	for start := time.Now(); ; {
		err = admin.Errorf(admin.ErrUnavailable, "this node has no route to the cluster's leader; "+
			"run `posthouse cluster status` against a member")
		if leader, ok := s.cfg.Waypoint.MetaLeader(); ok {
			change, err = call[admin.MemberChange](ctx, s, leader, opChangeMembers, memberChange{req, req.DryRun})
			if !errors.Is(err, admin.ErrUnavailable) {
				return change, err
			}
			if !req.DryRun {
				outcome = "the change may still take effect, and repeating it is safe"
			}
		}
		if problem := s.cfg.Waypoint.QuorumProblem(); problem != "" && time.Since(start) > electionWait {
			return change, admin.Errorf(admin.ErrUnavailable, "%s (%s)", problem, outcome)
		}
		if !tick.Sleep(ctx, retryInterval) {
			return change, admin.Errorf(admin.ErrUnavailable, "%v (%s)", err, outcome)
		}
	}
}

func (s *Service) changeMembersLocally(ctx context.Context, c memberChange) (admin.MemberChange, error) {
	c.Request.DryRun = c.DryRun
	return s.cfg.Waypoint.ChangeMembers(ctx, c.Request)
}

// checkChange checks the form of a request. The leader checks it against the member list.
func checkChange(req admin.ChangeMembersRequest) error {
	peers := slices.Concat(req.Add, req.Move)
	if len(peers)+len(req.Remove)+len(req.Drain)+len(req.Resume) == 0 && !req.Rebalance && req.Replicas == nil {
		return admin.Errorf(admin.ErrInvalid, "the change is empty; set add, move, remove, drain, resume, rebalance or replicas")
	}
	for _, p := range peers {
		if err := config.CheckName(p.Name); err != nil {
			return admin.Errorf(admin.ErrInvalid, "name: %v", err)
		}
		for _, address := range []string{p.Raft, p.Router} {
			host, port, _ := net.SplitHostPort(address)
			if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 || config.IsWildcard(host) {
				return admin.Errorf(admin.ErrInvalid, "node %s: %q is not a HOST:PORT that other nodes can connect to; "+
					"set both raft and router", p.Name, address)
			}
		}
	}
	return nil
}
