//go:build e2e

package lifecycle

import (
	"fmt"
	"slices"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Meta's leader commits two changes, and dies before it responds. The retry of the first must not report that its user exists.
func TestCommittedChangesSucceedDespiteALeaderChange(t *testing.T) {
	s := begin(t, cluster.Options{})
	leader := s.Cluster.Leader(0, actor.Timeout)
	others := s.Cluster.Others(leader)
	api := others[0].API()

	s.Step("pause a follower, so that meta delays its responses until that router's lease expires")
	others[1].Pause()
	var requests errgroup.Group
	for _, name := range []string{"anna", "bert"} {
		requests.Go(func() error {
			_, err := api.CreateUser(t.Context(), admin.CreateUserRequest{Name: name})
			return err
		})
		s.Eventually(func() bool {
			users, _ := api.Users(t.Context())
			return slices.ContainsFunc(users, func(u admin.User) bool { return u.Name == name })
		}, func() string { return name + " was not committed" })
	}

	s.Step("kill the leader")
	leader.Kill()
	others[1].Continue()
	if err := requests.Wait(); err != nil {
		t.Errorf("a committed change failed: %v", err)
	}
}

func TestConcurrentPoliciesWithoutAVersionDoNotConflict(t *testing.T) {
	s := begin(t, cluster.Options{})
	api := s.Cluster.Nodes[0].API()
	var requests errgroup.Group
	for i := range 8 {
		policy := model.Policy{Rules: []model.Rule{{Pattern: fmt.Sprint("news", i), Defaults: model.Limits{MaxMessages: 7}}}}
		requests.Go(func() error {
			_, err := api.SetPolicy(t.Context(), admin.SetPolicyRequest{Policy: admin.PolicyDocument{Policy: policy}})
			return err
		})
	}
	if err := requests.Wait(); err != nil {
		t.Error(err)
	}
}
