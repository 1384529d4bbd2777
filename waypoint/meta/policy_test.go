package meta

import (
	"fmt"
	"sync"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// capped is a policy that caps max-messages everywhere, and sets its default on one address.
func capped(most uint64) model.Policy {
	return model.Policy{
		Default: model.Rule{Caps: model.Limits{MaxMessages: most}},
		Rules:   []model.Rule{{Pattern: "news", Defaults: model.Limits{MaxMessages: 7}}},
	}
}

// Who changes the policy may say which one he has seen; an answer that was lost is no reason to refuse.
func TestAPolicyIsChangedByOneAtATime(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		first, err := c.meta.Policy(c.ctx)
		if err != nil || first.Version == "" {
			t.Fatalf("%+v %v", first, err)
		}
		anna, err := c.meta.SetPolicy(c.ctx, PolicyRequest{Policy: capped(10), Base: first.Version})
		if err != nil || anna.Version == first.Version {
			t.Fatalf("%+v %v", anna, err)
		}
		_, err = c.meta.SetPolicy(c.ctx, PolicyRequest{Policy: capped(20), Base: first.Version})
		wantRefused(t, err, amqp.ErrCondPreconditionFailed, anna.Version+" is in force, not "+first.Version)
		if again, err := c.meta.SetPolicy(c.ctx, PolicyRequest{Policy: capped(10), Base: first.Version}); err != nil || again.Version != anna.Version {
			t.Errorf("asked again: %+v %v", again, err)
		}
		if now, err := c.meta.Policy(c.ctx); err != nil || now.Version != anna.Version || now.Policy.Default.Caps.MaxMessages != 10 {
			t.Errorf("%+v %v", now, err)
		}
		if _, err := c.meta.SetPolicy(c.ctx, PolicyRequest{Policy: capped(20)}); err != nil {
			t.Errorf("whatever is in force: %v", err)
		}
		tied := model.Policy{Rules: []model.Rule{{Pattern: "a/*"}, {Pattern: "*/b"}}}
		_, err = c.meta.SetPolicy(c.ctx, PolicyRequest{Policy: tied})
		wantRefused(t, err, amqp.ErrCondInvalidField, `add a rule for "a/b"`)
		tied.Rules[1].Pattern = "a/*"
		_, err = c.meta.SetPolicy(c.ctx, PolicyRequest{Policy: tied})
		wantRefused(t, err, amqp.ErrCondInvalidField, "duplicate pattern")
	})
}

// An address that is subscribed to durably can't become one whose messages go to one consumer each: the subscription would get nothing.
func TestNoPolicyStrandsASubscription(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		info, err := c.meta.Create(c.ctx, CreateRequest{Owner: "anna", Name: "billing", Address: "jobs/1"})
		if err != nil {
			t.Fatal(err)
		}
		jobs := model.Policy{Rules: []model.Rule{{Pattern: "jobs/#", Distribution: model.Balanced}}}
		for _, dry := range []bool{true, false} {
			_, err = c.meta.SetPolicy(c.ctx, PolicyRequest{Policy: jobs, DryRun: dry})
			wantRefused(t, err, amqp.ErrCondNotAllowed, `1, e.g. "billing" on "jobs/1"`)
		}
		if err := c.meta.Drop(c.ctx, Ref{ID: info.ID, AnyOwner: true}); err != nil {
			t.Fatal(err)
		}
		before, _ := c.meta.Policy(c.ctx)
		if _, err := c.meta.SetPolicy(c.ctx, PolicyRequest{Policy: jobs, DryRun: true}); err != nil {
			t.Error(err)
		}
		if now, _ := c.meta.Policy(c.ctx); now.Version != before.Version {
			t.Error("a dry run has changed the policy")
		}
		if _, err := c.meta.SetPolicy(c.ctx, PolicyRequest{Policy: jobs}); err != nil {
			t.Error(err)
		}
		_, err = c.meta.Create(c.ctx, CreateRequest{Owner: "anna", Name: "billing", Address: "jobs/1"})
		wantRefused(t, err, amqp.ErrCondNotAllowed, "distribution: balanced")
	})
}

// What a policy keeps is no subscriber's: it may become a queue. And a policy that is refused ends nothing.
func TestAKeptAddressMayBecomeAQueue(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		first, err := c.meta.Policy(c.ctx)
		if err != nil {
			t.Fatal(err)
		}
		rule := func(a model.Rule) model.Policy { return model.Policy{Rules: []model.Rule{a}} }
		if _, err := c.meta.SetPolicy(c.ctx, PolicyRequest{Policy: rule(model.Rule{Pattern: "jobs", Type: model.Queue})}); err != nil {
			t.Fatal(err)
		}
		kept, err := ask[rpc.OpenQueueResponse](c.sim, c.client, rpc.OpKeep, rpc.OpenQueueRequest{Address: "jobs"})
		if err != nil {
			t.Fatal(err)
		}
		before := c.machine().Epoch()
		queue := rule(model.Rule{Pattern: "jobs", Distribution: model.Balanced})
		_, err = c.meta.SetPolicy(c.ctx, PolicyRequest{Policy: queue, Base: first.Version})
		wantRefused(t, err, amqp.ErrCondPreconditionFailed, "somebody else")
		if s, _ := c.machine().Subscription(kept.Sub); !s.HasInterest || c.machine().Epoch() != before {
			t.Errorf("a policy that was refused has ended what is kept: %+v", s)
		}
		if _, err := c.meta.SetPolicy(c.ctx, PolicyRequest{Policy: queue}); err != nil {
			t.Error(err)
		}
	})
}

// What was asked for is held against the new policy: limits go down and up again with it, at the shard, too.
func TestLimitsFollowThePolicy(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		create := func(name, address string, asked uint64) uint64 {
			info, err := c.meta.Create(c.ctx, CreateRequest{Owner: "anna", Name: name, Address: address, Limits: model.Limits{MaxMessages: asked}})
			if err != nil {
				t.Fatal(err)
			}
			return info.ID
		}
		subs := []uint64{create("named", "orders", 5000), create("unnamed", "orders", 0), create("low", "orders", 3), create("news", "news", 0)}
		wants := func(when string, want ...uint64) {
			t.Helper()
			c.until(when, func() bool {
				for i, id := range subs {
					s, _ := c.machine().Subscription(id)
					cur, _ := c.shards.cursor(id)
					if s.Limits.MaxMessages != want[i] || cur.limits != s.Limits || s.ShardLimitsVersion != s.LimitsVersion {
						return false
					}
				}
				return true
			})
		}
		wants("as they were made", 5000, 100_000, 3, 100_000)
		for _, step := range []struct {
			cap  uint64
			want []uint64
		}{{10, []uint64{10, 10, 3, 7}}, {6000, []uint64{5000, 6000, 3, 7}}} {
			if _, err := c.meta.SetPolicy(c.ctx, PolicyRequest{Policy: capped(step.cap)}); err != nil {
				t.Fatal(err)
			}
			wants(fmt.Sprint("capped at ", step.cap), step.want...)
		}
		if s, _ := c.machine().Subscription(subs[0]); s.requested().MaxMessages != 5000 {
			t.Errorf("what was asked for has changed: %+v", s.requested())
		}
	})
}

// A leader that dies in the middle leaves limits of the old policy behind; the next one finds them. Meanwhile others get on, and those who
// attach are told the new limits.
func TestLimitsOfManyFollowUnderAnotherLeader(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		const n = 2000
		var wg sync.WaitGroup
		for i := range n {
			wg.Go(func() {
				if _, err := c.meta.Create(c.ctx, CreateRequest{Owner: "anna", Name: fmt.Sprint("s", i), Address: fmt.Sprint("t/", i%1000)}); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		follow := func(most uint64) (decided, kept int) {
			m := c.machine()
			m.mu.RLock()
			defer m.mu.RUnlock()
			for _, s := range m.subs {
				if s.Limits.MaxMessages == most {
					decided++
					if s.ShardLimitsVersion == s.LimitsVersion {
						kept++
					}
				}
			}
			return decided, kept
		}
		c.mu.Lock()
		before := c.index
		c.mu.Unlock()
		change := func(most uint64) {
			wg.Go(func() {
				if _, err := c.meta.SetPolicy(c.ctx, PolicyRequest{Policy: capped(most)}); err != nil {
					t.Error(err)
				}
			})
			c.until("the policy is in force", func() bool { p, _ := c.machine().Policy(); return p.Default.Caps.MaxMessages == most })
		}
		change(10)
		in := attachRequest("", "t/999", c.routers[0])
		in.Identity = &pb.Identity{Owner: "anna", Name: fmt.Sprint("s", n-1)}
		if out := c.open(in); out.Limits.MaxMessages != 10 {
			t.Errorf("who comes back is told %+v", out.Limits)
		}
		if out := c.open(attachRequest("new", "t/1", c.routers[0])); out.Limits.MaxMessages != 10 {
			t.Errorf("who comes new is told %+v", out.Limits)
		}
		c.until("all follow", func() bool { _, kept := follow(10); return kept == n+1 })
		c.mu.Lock()
		if entries := c.index - before; entries > n/20 {
			t.Errorf("%d entries for %d subscriptions", entries, n)
		}
		c.mu.Unlock()

		change(5)
		c.elect(c.nodes[1], 0)
		if decided, _ := follow(5); decided > n {
			t.Error("the leader did not die in the middle")
		}
		c.until("all follow under the next leader", func() bool { _, kept := follow(5); return kept == n+1 })
		wg.Wait()
	})
}
