package meta

import (
	"bytes"
	"fmt"
	"sync"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// capped returns a policy that caps max-messages everywhere and sets its default on one address.
func capped(limit uint64) model.Policy {
	return model.Policy{
		Default: model.Rule{Caps: model.Limits{MaxMessages: limit}},
		Rules:   []model.Rule{{Pattern: "news", Defaults: model.Limits{MaxMessages: 7}}},
	}
}

// A policy change with a base version is a compare-and-set. Retrying a change that succeeded is not a conflict.
func TestPolicyChangeIsRefusedIfStaleOrAmbiguous(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		first, err := c.meta.Policy(c.ctx)
		if err != nil || first.Version == "" {
			t.Fatalf("%+v %v", first, err)
		}
		anna, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: new(capped(10)).Encode(), Base: first.Version})
		if err != nil || anna.Version == first.Version {
			t.Fatalf("%+v %v", anna, err)
		}
		_, err = c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: new(capped(20)).Encode(), Base: first.Version})
		wantRefused(t, err, amqp.ErrCondPreconditionFailed, anna.Version+" is in force, not "+first.Version)
		if again, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: new(capped(10)).Encode(), Base: first.Version}); err != nil || again.Version != anna.Version {
			t.Errorf("retry: %+v, %v", again, err)
		}
		if now, err := c.meta.Policy(c.ctx); err != nil || now.Version != anna.Version || !bytes.Equal(now.Policy, new(capped(10)).Encode()) {
			t.Errorf("%+v %v", now, err)
		}
		if _, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: new(capped(20)).Encode()}); err != nil {
			t.Errorf("without a base version: %v", err)
		}
		tied := model.Policy{Rules: []model.Rule{{Pattern: "a/*"}, {Pattern: "*/b"}}}
		_, err = c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: tied.Encode()})
		wantRefused(t, err, amqp.ErrCondInvalidField, `add a rule for "a/b"`)
		tied.Rules[1].Pattern = "a/*"
		_, err = c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: tied.Encode()})
		wantRefused(t, err, amqp.ErrCondInvalidField, "duplicate pattern")
	})
}

// An address with a durable subscription cannot become anycast, because the subscription would receive nothing.
func TestNoPolicyStrandsASubscription(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		info, err := c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: "anna", Name: "billing", Address: "jobs/1"})
		if err != nil {
			t.Fatal(err)
		}
		jobs := model.Policy{Rules: []model.Rule{{Pattern: "jobs/#", Distribution: model.Balanced}}}
		for _, dry := range []bool{true, false} {
			_, err = c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: jobs.Encode(), DryRun: dry})
			wantRefused(t, err, amqp.ErrCondNotAllowed, `1, e.g. "billing" on "jobs/1"`)
		}
		if err := c.meta.Drop(c.ctx, &pb.SubscriptionRef{Id: info.Id, AnyOwner: true}); err != nil {
			t.Fatal(err)
		}
		before, _ := c.meta.Policy(c.ctx)
		if _, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: jobs.Encode(), DryRun: true}); err != nil {
			t.Error(err)
		}
		if now, _ := c.meta.Policy(c.ctx); now.Version != before.Version {
			t.Error("a dry run changed the policy")
		}
		if _, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: jobs.Encode()}); err != nil {
			t.Error(err)
		}
		_, err = c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: "anna", Name: "billing", Address: "jobs/1"})
		wantRefused(t, err, amqp.ErrCondNotAllowed, "distribution: balanced")
	})
}

// A queue does not prevent its address from becoming anycast. A refused policy retires no queue.
func TestQueueMayBecomeAnycast(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		first, err := c.meta.Policy(c.ctx)
		if err != nil {
			t.Fatal(err)
		}
		rule := func(a model.Rule) model.Policy { return model.Policy{Rules: []model.Rule{a}} }
		if _, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: new(rule(model.Rule{Pattern: "jobs", Type: model.Queue})).Encode()}); err != nil {
			t.Fatal(err)
		}
		opened, err := callMeta[*pb.OpenQueueResponse](c.sim, c.client, &pb.OpenQueueRequest{Address: "jobs"})
		if err != nil {
			t.Fatal(err)
		}
		before := c.machine().Epoch()
		balanced := rule(model.Rule{Pattern: "jobs", Distribution: model.Balanced})
		_, err = c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: balanced.Encode(), Base: first.Version})
		wantRefused(t, err, amqp.ErrCondPreconditionFailed, "the policy has changed")
		if s, _ := c.machine().Subscription(opened.Sub); !s.HasInterest || c.machine().Epoch() != before {
			t.Errorf("a refused policy retired the queue: %+v", s)
		}
		if _, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: balanced.Encode()}); err != nil {
			t.Error(err)
		}
	})
}

// Limits are resolved again after a policy change. They fall and rise with its caps, on the shard too.
func TestLimitsFollowThePolicy(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		create := func(name, address string, requested uint64) uint64 {
			info, err := c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: "anna", Name: name, Address: address, Limits: model.Limits{MaxMessages: requested}.Encode()})
			if err != nil {
				t.Fatal(err)
			}
			return info.Id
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
		wants("the initial limits apply", 5000, 100_000, 3, 100_000)
		for _, step := range []struct {
			cap  uint64
			want []uint64
		}{{10, []uint64{10, 10, 3, 7}}, {6000, []uint64{5000, 6000, 3, 7}}} {
			if _, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: new(capped(step.cap)).Encode()}); err != nil {
				t.Fatal(err)
			}
			wants(fmt.Sprint("capped at ", step.cap), step.want...)
		}
		if s, _ := c.machine().Subscription(subs[0]); s.requested().MaxMessages != 5000 {
			t.Errorf("the requested limits changed: %+v", s.requested())
		}
	})
}

// A new leader finishes an interrupted policy sweep. Links that attach during a sweep get the new limits.
func TestNewLeaderFinishesPolicySweep(t *testing.T) {
	testenv.Slow(t)
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		const n = 2000
		var wg sync.WaitGroup
		for i := range n {
			wg.Go(func() {
				if _, err := c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: "anna", Name: fmt.Sprint("s", i), Address: fmt.Sprint("t-", i%1000)}); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		countAdjusted := func(limit uint64) (committed, atShard int) {
			m := c.machine()
			m.mu.RLock()
			defer m.mu.RUnlock()
			for _, s := range m.subs {
				if s.Limits.MaxMessages == limit {
					committed++
					if s.ShardLimitsVersion == s.LimitsVersion {
						atShard++
					}
				}
			}
			return committed, atShard
		}
		c.mu.Lock()
		before := c.index
		c.mu.Unlock()
		change := func(limit uint64) {
			wg.Go(func() {
				if _, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: new(capped(limit)).Encode()}); err != nil {
					t.Error(err)
				}
			})
			c.until("the policy is in force", func() bool { p, _ := c.machine().Policy(); return p.Default.Caps.MaxMessages == limit })
		}
		change(10)
		in := attachRequest("", "t-999", c.routers[0])
		in.Identity = &pb.Identity{Owner: "anna", Name: fmt.Sprint("s", n-1)}
		if out := c.open(in); rpc.Limits(out.Limits).MaxMessages != 10 {
			t.Errorf("an existing subscription attached with %+v", out.Limits)
		}
		if out := c.open(attachRequest("new", "t-1", c.routers[0])); rpc.Limits(out.Limits).MaxMessages != 10 {
			t.Errorf("a new subscription attached with %+v", out.Limits)
		}
		c.until("all limits are adjusted", func() bool { _, atShard := countAdjusted(10); return atShard == n+1 })
		c.mu.Lock()
		if entries := c.index - before; entries > n/20 {
			t.Errorf("%d entries for %d subscriptions", entries, n)
		}
		c.mu.Unlock()

		change(5)
		c.elect(c.nodes[1], 0)
		if committed, _ := countAdjusted(5); committed > n {
			t.Error("the leader change did not interrupt the sweep")
		}
		c.until("the next leader has adjusted all limits", func() bool { _, atShard := countAdjusted(5); return atShard == n+1 })
		wg.Wait()
	})
}
