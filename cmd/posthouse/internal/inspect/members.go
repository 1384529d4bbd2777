package inspect

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	// detailsTimeout bounds the wait for other nodes to report their status, their message rates or the state of broker rules.
	detailsTimeout = 2 * time.Second
	// electionWait is how long a request waits for a quorum before failing. The request is retried every retryInterval.
	electionWait  = 4 * time.Second
	retryInterval = 100 * time.Millisecond
)

// JoinProblem describes why this node has not formed or joined a cluster. It returns "" if there is no such problem.
func (s *Service) JoinProblem() string { return s.cfg.Waypoint.JoinProblem() }

// Leaving reports whether this node is a member that is being removed.
func (s *Service) Leaving() bool { return s.cfg.Waypoint.Leaving() }

// memberChange carries a request to the meta group's leader. DryRun repeats Request.DryRun, which JSON encoding omits.
type memberChange struct {
	Request admin.ChangeMembersRequest
	DryRun  bool
}

// ChangeMembers changes the member list or the feature level.
func (s *Service) ChangeMembers(ctx context.Context, req admin.ChangeMembersRequest) (admin.MemberChange, error) {
	if err := checkChange(req); err != nil {
		return admin.MemberChange{}, err
	}
	if req.FeatureLevel < storage.SafeDefaultsLevel {
		return s.changeMembersAtLeader(ctx, req)
	}
	// List the backlogs first, because the new level erases the difference.
	unbounded, listErr := waypoint.NewAdmin(s.cfg.Waypoint, s).BecomingUnbounded(ctx)
	change, err := s.changeMembersAtLeader(ctx, req)
	change.Unbounded = unbounded
	if listErr != nil {
		change.Warnings = append(change.Warnings, fmt.Sprintf("the list of backlogs that become unbounded is incomplete: %v; "+
			"`posthouse subscription ls --output json` shows the limits of each", listErr))
	}
	if disk := s.cfg.Disk; disk != nil && len(unbounded) > 0 {
		if _, warn := disk.WarnRange(); disk.Space().Total > 0 && disk.Space().Free < 2*warn {
			change.Warnings = append(change.Warnings, fmt.Sprintf("node %s has less than twice disk.warn free, so large backlogs without "+
				"a size limit may reject publishes at once; first set default-max-bytes in the policy, or enlarge the volumes", s.name))
		}
	}
	return change, err
}

// changeMembersAtLeader sends a change to the meta group's leader, and retries during a failover. Retrying is safe because a
// change is idempotent.
func (s *Service) changeMembersAtLeader(ctx context.Context, req admin.ChangeMembersRequest) (change admin.MemberChange, err error) {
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

// checkChange checks only that a request is well formed. The meta group's leader later checks the request against the member
// list.
func checkChange(req admin.ChangeMembersRequest) error {
	peers := slices.Concat(req.Add, req.Move)
	namesMembers := len(peers)+len(req.Remove)+len(req.Drain)+len(req.Resume) > 0
	concernsAll := req.Rebalance || req.Compare || req.Replicas != nil || req.FeatureLevel != 0
	if !namesMembers && !concernsAll {
		return admin.Errorf(admin.ErrInvalid,
			"the change is empty; set add, move, remove, drain, resume, rebalance, compare, replicas or featureLevel")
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
