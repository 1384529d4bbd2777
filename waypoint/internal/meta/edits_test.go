package meta

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// authEdit returns a request for the given version of the users and roles.
func authEdit(version, id uint64) *pb.SetAuthRequest {
	state := auth.NewState()
	state.Version = version
	return &pb.SetAuthRequest{State: state.Encode(), EditId: id}
}

func TestRetriedEditOfUsersSucceedsAfterLaterEdits(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		const last = maxRecentEdits + 1
		for version := uint64(1); version <= last; version++ {
			if err := send(c.sim, c.client, authEdit(version, version)); err != nil {
				t.Fatal(err)
			}
		}

		oldestRemembered := authEdit(2, 2)
		if err := send(c.sim, c.client, oldestRemembered); err != nil {
			t.Errorf("retry: %v", err)
		}
		forgotten := authEdit(1, 1)
		wantRefused(t, send(c.sim, c.client, forgotten), amqp.ErrCondPreconditionFailed, "changed meanwhile")
		concurrentEdit := authEdit(2, last+1)
		for range 2 { // the retry of a refused edit is refused too
			wantRefused(t, send(c.sim, c.client, concurrentEdit), amqp.ErrCondPreconditionFailed, "changed meanwhile")
		}
		if state, _ := c.machine().authState(); state.Version != last {
			t.Errorf("version %d is in force, want %d", state.Version, last)
		}
	})
}

func TestRetriedEditOfThePolicyKeepsALaterEdit(t *testing.T) {
	const original = 10
	// A version is a hash, so an edit that restores the original policy also restores the base of the retry.
	for name, laterCap := range map[string]uint64{"another policy": 30, "the original policy": original} {
		t.Run(name, func(t *testing.T) {
			inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
				set := func(limit uint64, base string, id uint64) (version string) {
					t.Helper()
					resp, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: new(capped(limit)).Encode(), Base: base, EditId: id})
					if err != nil {
						t.Fatal(err)
					}
					return resp.Version
				}
				base := set(original, "", 1)
				first := set(20, base, 2)
				later := set(laterCap, first, 3)

				if retried := set(20, base, 2); retried != first {
					t.Errorf("the retry reports version %s, want %s", retried, first)
				}
				if now, err := c.meta.Policy(c.ctx); err != nil || now.Version != later {
					t.Errorf("got %v, %v; want version %s in force", now, err, later)
				}
			})
		})
	}
}
