package meta

import (
	"sync"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

var notifyQueues = model.Policy{Rules: []model.Rule{{Pattern: "notify.#", Type: model.Queue}}}

// inClusterWithQueues runs test in a cluster whose policy declares notify.# as queues.
func inClusterWithQueues(t *testing.T, test func(*testing.T, *cluster)) {
	inCluster(t, 3, nil, func(t *testing.T, c *cluster) {
		c.setPolicy(notifyQueues)
		test(t, c)
	})
}

func (c *cluster) setPolicy(p model.Policy) {
	c.t.Helper()
	if _, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: p.Encode()}); err != nil {
		c.t.Fatal(err)
	}
}

func (c *cluster) openQueue(address string) *pb.OpenQueueResponse {
	c.t.Helper()
	out, err := callMeta[*pb.OpenQueueResponse](c.sim, c.client, &pb.OpenQueueRequest{Address: address})
	if err != nil {
		c.t.Fatalf("open queue %s: %v", address, err)
	}
	return out
}

// wantQueue checks whether all routers know the address as a queue.
func (c *cluster) wantQueue(address string, want bool) {
	c.t.Helper()
	for _, r := range c.routers {
		if got := inspect(r, func() bool { return r.queues[address] }); got != want {
			c.t.Errorf("%v knows %s as a queue: got %v, want %v", r.id, address, got, want)
		}
	}
}

// Concurrent requests create a queue once. Operator owns it, and every router knows it by the time of the response. A
// user's subscription with the same name or address is independent of it.
func TestQueueIsCreatedOnce(t *testing.T) {
	inClusterWithQueues(t, func(t *testing.T, c *cluster) {
		in := attachRequest("", "notify.a", c.routers[0])
		in.Identity = &pb.Identity{Owner: "anna", Name: "notify.a"}
		other := c.open(in)
		c.wantQueue("notify.a", false)
		var wg sync.WaitGroup
		subs := make([]uint64, 20)
		for i := range subs {
			wg.Go(func() { subs[i] = c.openQueue("notify.a").Sub })
		}
		wg.Wait()
		c.wantQueue("notify.a", true)
		for _, sub := range subs {
			if sub != subs[0] || sub == other.Sub {
				t.Fatalf("got queue IDs %v, want one ID other than %d", subs, other.Sub)
			}
		}
		s, _ := c.machine().Subscription(subs[0])
		if s.Identity.Owner != Operator || s.Name() != "notify.a" || s.CreatedBy != "policy" || s.Limits.ExpiresAfterMS != days(1) {
			t.Errorf("%+v", s)
		}
		for address, condition := range map[string]amqp.Symbol{"other": amqp.ErrCondPreconditionFailed, "$notify.a": amqp.ErrCondNotAllowed, "": amqp.ErrCondInvalidField} {
			_, err := callMeta[*pb.OpenQueueResponse](c.sim, c.client, &pb.OpenQueueRequest{Address: address})
			wantRefused(t, err, condition, "")
		}
		err := c.meta.Drop(c.ctx, &pb.SubscriptionRef{Name: "notify.a", AnyOwner: true})
		wantRefused(t, err, amqp.ErrCondPreconditionFailed, "2 subscriptions")
		if err := c.meta.Drop(c.ctx, &pb.SubscriptionRef{Name: "notify.a", Owner: Operator}); err != nil {
			t.Fatal(err)
		}
		c.awaitRemoved(subs[0])
		c.wantQueue("notify.a", false)
		if again := c.openQueue("notify.a"); again.Sub == subs[0] {
			t.Error("got the ID of the removed queue")
		}
		c.wantQueue("notify.a", true)
	})
}

// An idle queue is removed, also across a leader change. A queue that is used meanwhile stays.
func TestIdleQueueIsRemoved(t *testing.T) {
	inClusterWithQueues(t, func(t *testing.T, c *cluster) {
		used, unused := c.openQueue("notify.used").Sub, c.openQueue("notify.unused").Sub
		c.shards.setBusy(used, true)
		if err := c.meta.ReportIdle(c.ctx, []uint64{used, unused, 77}); err != nil {
			t.Fatal(err)
		}
		if again := c.openQueue("notify.used"); again.Sub != used {
			t.Errorf("got ID %d, want %d", again.Sub, used)
		}
		c.wantQueue("notify.used", true)
		c.elect(c.nodes[1], 0)
		// The shard repeats its report every few seconds. The first leader may have committed nothing.
		if err := c.meta.ReportIdle(c.ctx, []uint64{unused}); err != nil {
			t.Fatal(err)
		}
		c.awaitRemoved(unused)
		c.wantQueue("notify.unused", false)
		if again := c.openQueue("notify.unused"); again.Sub == unused {
			t.Error("got the ID of the removed queue")
		}
	})
}

// A queue that an operator saw empty may have received a message since. Routers stop publishing before the shard
// checks, so that message prevents the removal.
func TestQueueIsRemovedOnlyIfEmpty(t *testing.T) {
	inClusterWithQueues(t, func(t *testing.T, c *cluster) {
		id := c.openQueue("notify.a").Sub
		checks := 0
		c.shards.mu.Lock()
		c.shards.onEmpty = func() {
			checks++
			c.wantQueue("notify.a", false)
		}
		c.shards.mu.Unlock()
		c.shards.setBusy(id, true) // a message arrives
		ref := &pb.SubscriptionRef{Name: "notify.a", Owner: Operator}
		wantRefused(t, c.meta.Drop(c.ctx, ref), amqp.ErrCondPreconditionFailed, "pass --now")
		if again := c.openQueue("notify.a"); again.Sub != id {
			t.Errorf("the backlog was lost: got ID %d, want %d", again.Sub, id)
		}
		c.wantQueue("notify.a", true)
		c.shards.setBusy(id, false)
		if err := c.meta.Drop(c.ctx, ref); err != nil {
			t.Fatal(err)
		}
		c.awaitRemoved(id)
		if again := c.openQueue("notify.a"); again.Sub == id {
			t.Error("got the ID of the removed queue")
		}
		c.shards.setBusy(c.openQueue("notify.a").Sub, true)
		if err := c.meta.DropNow(c.ctx, ref); err != nil {
			t.Errorf("remove with a backlog: %v", err)
		}
		if checks < 2 {
			t.Errorf("the shard checked %d times, want at least 2", checks)
		}
	})
}

// A queue that the policy stops declaring accepts nothing more. Its backlog stays until it is removed or declared
// again.
func TestPolicyRetiresQueues(t *testing.T) {
	inClusterWithQueues(t, func(t *testing.T, c *cluster) {
		full, empty := c.openQueue("notify.full").Sub, c.openQueue("notify.empty").Sub
		c.shards.setBusy(full, true)
		c.setPolicy(model.Policy{})
		c.wantQueue("notify.full", false)
		c.wantQueue("notify.empty", false)
		c.awaitRemoved(empty)
		_, err := callMeta[*pb.OpenQueueResponse](c.sim, c.client, &pb.OpenQueueRequest{Address: "notify.full"})
		wantRefused(t, err, amqp.ErrCondPreconditionFailed, "not a queue")
		c.setPolicy(notifyQueues)
		if again := c.openQueue("notify.full"); again.Sub != full {
			t.Errorf("the backlog was lost: got ID %d, want %d", again.Sub, full)
		}
		c.wantQueue("notify.full", true)
		c.setPolicy(model.Policy{})
		c.shards.setBusy(full, false)
		c.awaitRemoved(full)
	})
}

// If the policy stops declaring a queue during its creation, the queue is removed, because it could not be consumed.
func TestQueueIsRemovedIfThePolicyDropsItDuringCreation(t *testing.T) {
	inClusterWithQueues(t, func(t *testing.T, c *cluster) {
		down := func(is bool) {
			c.shards.mu.Lock()
			defer c.shards.mu.Unlock()
			c.shards.down = is
		}
		down(true)
		var wg sync.WaitGroup
		wg.Go(func() {
			if _, err := callMeta[*pb.OpenQueueResponse](c.sim, c.client, &pb.OpenQueueRequest{Address: "notify.a"}); err == nil {
				t.Error("the request for the queue succeeded")
			}
		})
		c.until("the creation has started", func() bool { return c.machine().count() == 1 })
		c.setPolicy(model.Policy{})
		down(false)
		c.until("the queue is removed", func() bool { return c.machine().count() == 0 })
		wg.Wait()
		c.wantQueue("notify.a", false)
	})
}

// Queues may use only half of MaxSubscriptions.
func TestQueueCountIsBounded(t *testing.T) {
	inCluster(t, 1, func(c *Config) { c.MaxSubscriptions = 4 }, func(t *testing.T, c *cluster) {
		c.setPolicy(notifyQueues)
		c.openQueue("notify.a")
		c.openQueue("notify.b")
		_, err := callMeta[*pb.OpenQueueResponse](c.sim, c.client, &pb.OpenQueueRequest{Address: "notify.c"})
		wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "limits.max-subscriptions, half")
		c.open(attachRequest("l", "a", c.routers[0]))
	})
}

// A declared queue expires after a day, unless the policy or an operator sets expires-after.
func TestDeclaredQueueExpiresAfterADayUnlessOverridden(t *testing.T) {
	inClusterWithQueues(t, func(t *testing.T, c *cluster) {
		id := c.openQueue("notify.a").Sub
		awaitExpiry := func(what string, want uint64) {
			t.Helper()
			c.until(what, func() bool {
				cur, _ := c.shards.cursor(id)
				return cur.limits.ExpiresAfterMS == want
			})
		}
		awaitExpiry("the default applies", days(1))
		policy := notifyQueues
		policy.Default.Defaults.ExpiresAfterMS = days(3)
		c.setPolicy(policy)
		awaitExpiry("the policy's value applies", days(3))
		c.setPolicy(notifyQueues)
		awaitExpiry("the default applies again", days(1))
		if _, err := c.meta.Set(c.ctx, &pb.SetLimitsRequest{Ref: &pb.SubscriptionRef{Name: "notify.a", AnyOwner: true}, Limits: model.Limits{ExpiresAfterMS: model.Unlimited}.Encode()}); err != nil {
			t.Fatal(err)
		}
		awaitExpiry("the operator's value applies", model.Unlimited)
	})
}

func (c *cluster) autoCreate(address string) (*pb.OpenQueueResponse, error) {
	return callMeta[*pb.OpenQueueResponse](c.sim, c.client, &pb.OpenQueueRequest{Address: address, AutoCreate: true})
}

func TestQueueIsAutoCreatedOnlyWhereAllowedAndThenPersists(t *testing.T) {
	inCluster(t, 2, nil, func(t *testing.T, c *cluster) {
		c.setPolicy(model.Policy{Rules: []model.Rule{
			{Pattern: "news", Distribution: model.Multicast}, {Pattern: "locked", AutoCreateQueues: "false"}}})
		c.open(attachRequest("l", "subscribed", c.routers[0]))
		for address, reason := range map[string]string{
			"news": "distribution: multicast", "locked": "auto-create-queues: false", "subscribed": "durable subscriptions",
			"$events.subscription": "begin with $",
		} {
			_, err := c.autoCreate(address)
			wantRefused(t, err, amqp.ErrCondNotAllowed, reason)
		}
		queue, err := c.autoCreate("work")
		if err != nil {
			t.Fatal(err)
		}
		c.wantQueue("work", true)
		if rpc.Limits(queue.Limits).ExpiresAfterMS != model.Unlimited {
			t.Errorf("expires-after is %d ms, want none", rpc.Limits(queue.Limits).ExpiresAfterMS)
		}

		// The queue outlives a leader change, a durable subscription and a policy that forbids further auto-creation.
		c.elect(c.nodes[1], 0)
		c.open(attachRequest("audit", "work", c.routers[0]))
		c.setPolicy(model.Policy{Default: model.Rule{AutoCreateQueues: "false"}})
		if again := c.openQueue("work"); again.Sub != queue.Sub {
			t.Errorf("the queue is subscription %d, was %d", again.Sub, queue.Sub)
		}
		c.setPolicy(model.Policy{Default: model.Rule{Distribution: model.Multicast}})
		c.wantQueue("work", false)
		c.awaitRemoved(queue.Sub)
	})
}

// If routers lost the interest while the shard checks whether the queue is empty, they would accept and discard
// messages.
func TestG01AutoCreatedQueueKeepsInterestUntilRemoved(t *testing.T) {
	inCluster(t, 2, nil, func(t *testing.T, c *cluster) {
		queue, err := c.autoCreate("work")
		if err != nil {
			t.Fatal(err)
		}
		epoch := c.machine().Epoch()
		c.shards.setBusy(queue.Sub, true)
		ref := &pb.SubscriptionRef{Name: "/work", AnyOwner: true}
		wantRefused(t, c.meta.Drop(c.ctx, ref), amqp.ErrCondPreconditionFailed, "--now")
		c.openQueue("work")
		if err := c.meta.ReportIdle(c.ctx, []uint64{queue.Sub}); err != nil {
			t.Fatal(err)
		}
		if again := c.openQueue("work"); again.Sub != queue.Sub || c.machine().Epoch() != epoch {
			t.Errorf("the interest changed: subscription %d at epoch %d, was %d at %d",
				again.Sub, c.machine().Epoch(), queue.Sub, epoch)
		}
		c.shards.setBusy(queue.Sub, false)
		if err := c.meta.Drop(c.ctx, ref); err != nil {
			t.Fatal(err)
		}
		c.awaitRemoved(queue.Sub)
		c.wantQueue("work", false)
	})
}

func TestAutoCreationDoesNotTakeOverAnOldBacklog(t *testing.T) {
	inClusterWithQueues(t, func(t *testing.T, c *cluster) {
		old := c.openQueue("notify.a").Sub
		c.shards.setBusy(old, true)
		c.setPolicy(model.Policy{})
		_, err := c.autoCreate("notify.a")
		wantRefused(t, err, amqp.ErrCondNotAllowed, "remove the old queue")
		c.shards.setBusy(old, false)
		c.awaitRemoved(old)
		if _, err := c.autoCreate("notify.a"); err != nil {
			t.Error(err)
		}
	})
}

// A partitioned router may not know a policy that declares a queue, and the queue exists only from its first use.
func TestG02UnusedDeclaredQueueGetsItsGap(t *testing.T) {
	inClusterWithQueues(t, func(t *testing.T, c *cluster) {
		c.openQueue("notify.other") // waits for a leader
		report := &pb.ReportLossRequest{Router: "edge", Incarnation: 1, Counts: []*pb.AddressCount{{Address: "notify.a", Messages: 3}}}
		if err := send(c.sim, c.client, report); err != nil {
			t.Fatal(err)
		}
		if s, _ := c.machine().Subscription(c.openQueue("notify.a").Sub); s.loss().UpperBound != 3 {
			t.Errorf("the queue's gap is %+v, want at most 3 messages", s.loss())
		}
		if got := c.openQueue("notify.a").Loss; got.AtMost != 3 {
			t.Errorf("a consumer's router learns the gap %+v, want at most 3 messages", got)
		}
	})
}

// An operator may spell a queue with a leading slash. The command must not reach a subscription of that name instead.
func TestSubscriptionDoesNotHideAQueueSpelledWithASlash(t *testing.T) {
	inClusterWithQueues(t, func(t *testing.T, c *cluster) {
		c.openQueue("notify.a")
		in := attachRequest("", "news", c.routers[0])
		in.Identity = &pb.Identity{Owner: "anna", Name: "/notify.a"}
		c.open(in)
		err := c.meta.Drop(c.ctx, &pb.SubscriptionRef{Name: "/notify.a", AnyOwner: true})
		wantRefused(t, err, amqp.ErrCondPreconditionFailed, "2 subscriptions")
	})
}

// The client's address "//work" names the queue "/work". The queue commands cannot choose by ID, so it must not be ambiguous.
func TestQueueNamedWithASlashIsNotAmbiguous(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		for _, name := range []string{"work", "/work"} {
			queue, err := c.autoCreate(name)
			if err != nil {
				t.Fatal(err)
			}
			found := c.machine().findByName(&pb.SubscriptionRef{Name: name, Owner: Operator})
			if len(found) != 1 || found[0].ID != queue.Sub {
				t.Errorf("%q selects %d queues, want only the one of that name", name, len(found))
			}
		}
	})
}
