package meta

import (
	"sync"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

var keepsNotify = model.Policy{Rules: []model.Rule{{Pattern: "notify.#", Type: model.Queue}}}

// inKeepingCluster is a cluster that keeps notify.#.
func inKeepingCluster(t *testing.T, test func(*testing.T, *cluster)) {
	inCluster(t, 3, nil, func(t *testing.T, c *cluster) {
		c.setPolicy(keepsNotify)
		test(t, c)
	})
}

func (c *cluster) setPolicy(p model.Policy) {
	c.t.Helper()
	if _, err := c.meta.SetPolicy(c.ctx, PolicyRequest{Policy: p}); err != nil {
		c.t.Fatal(err)
	}
}

func (c *cluster) keep(address string) *rpc.OpenQueueResponse {
	c.t.Helper()
	out, err := ask[rpc.OpenQueueResponse](c.sim, c.client, rpc.OpKeep, rpc.OpenQueueRequest{Address: address})
	if err != nil {
		c.t.Fatalf("keep %s: %v", address, err)
	}
	return out
}

// capturing wants all routers to take an address for kept, or not.
func (c *cluster) capturing(address string, kept bool) {
	c.t.Helper()
	for _, r := range c.routers {
		if got := look(r, func() bool { return r.kept[address] }); got != kept {
			c.t.Errorf("%v takes %s for kept: %v, want %v", r.holder, address, got, kept)
		}
	}
}

// However many ask for it, a kept address has one subscription, which is the operator's, and every router knows of it when they are answered. Whoever else is on the
// address, or has a subscription of that name, has nothing to do with it.
func TestAKeptAddressIsMadeOnce(t *testing.T) {
	inKeepingCluster(t, func(t *testing.T, c *cluster) {
		in := attachRequest("", "notify.a", c.routers[0])
		in.Identity = &pb.Identity{Owner: "anna", Name: "notify.a"}
		other := c.open(in)
		c.capturing("notify.a", false)
		var wg sync.WaitGroup
		subs := make([]uint64, 20)
		for i := range subs {
			wg.Go(func() { subs[i] = c.keep("notify.a").Sub })
		}
		wg.Wait()
		c.capturing("notify.a", true)
		for _, sub := range subs {
			if sub != subs[0] || sub == other.Sub {
				t.Fatalf("%v are one subscription, %d is another", subs, other.Sub)
			}
		}
		s, _ := c.machine().Subscription(subs[0])
		if s.Identity.Owner != Operator || s.Name() != "notify.a" || s.CreatedBy != "policy" || s.Limits.ExpiresAfterMS != days(1) {
			t.Errorf("%+v", s)
		}
		for address, condition := range map[string]amqp.Symbol{"other": amqp.ErrCondPreconditionFailed, "$notify.a": amqp.ErrCondNotAllowed, "": amqp.ErrCondInvalidField} {
			_, err := ask[rpc.OpenQueueResponse](c.sim, c.client, rpc.OpKeep, rpc.OpenQueueRequest{Address: address})
			wantRefused(t, err, condition, "")
		}
		err := c.meta.Drop(c.ctx, Ref{Name: "notify.a", AnyOwner: true})
		wantRefused(t, err, amqp.ErrCondPreconditionFailed, "2 subscriptions")
		if err := c.meta.Drop(c.ctx, Ref{Name: "notify.a", Owner: Operator}); err != nil {
			t.Fatal(err)
		}
		c.gone(subs[0])
		c.capturing("notify.a", false)
		if again := c.keep("notify.a"); again.Sub == subs[0] {
			t.Error("it is the one that was removed")
		}
		c.capturing("notify.a", true)
	})
}

// A kept address that nobody uses goes, whoever leads meta; but first all routers have to ask for it anew, and if somebody has used it meanwhile it stays.
func TestAnIdleKeptAddressGoes(t *testing.T) {
	inKeepingCluster(t, func(t *testing.T, c *cluster) {
		used, unused := c.keep("notify.used").Sub, c.keep("notify.unused").Sub
		c.shards.setBusy(used, true)
		if err := c.meta.Idle(c.ctx, []uint64{used, unused, 77}); err != nil {
			t.Fatal(err)
		}
		if again := c.keep("notify.used"); again.Sub != used {
			t.Errorf("it is %d now, was %d", again.Sub, used)
		}
		c.capturing("notify.used", true)
		c.elect(c.nodes[1], 0)
		if err := c.meta.Idle(c.ctx, []uint64{unused}); err != nil { // as the shard does every few seconds: the first leader may have committed nothing
			t.Fatal(err)
		}
		c.gone(unused)
		c.capturing("notify.unused", false)
		if again := c.keep("notify.unused"); again.Sub == unused {
			t.Error("it is the one that was removed")
		}
	})
}

// An operator who saw a kept address empty may be late: what was accepted since is not removed with it, and nothing is accepted any more when the shard looks.
func TestAKeptAddressIsRemovedOnlyIfItIsEmpty(t *testing.T) {
	inKeepingCluster(t, func(t *testing.T, c *cluster) {
		id := c.keep("notify.a").Sub
		looked := 0
		c.shards.mu.Lock()
		c.shards.onEmpty = func() {
			looked++
			c.capturing("notify.a", false)
		}
		c.shards.mu.Unlock()
		c.shards.setBusy(id, true) // a message comes in
		ref := Ref{Name: "notify.a", Owner: Operator}
		wantRefused(t, c.meta.Drop(c.ctx, ref), amqp.ErrCondPreconditionFailed, "say now (--now)")
		if again := c.keep("notify.a"); again.Sub != id {
			t.Errorf("its backlog is lost: %d, was %d", again.Sub, id)
		}
		c.capturing("notify.a", true)
		c.shards.setBusy(id, false)
		if err := c.meta.Drop(c.ctx, ref); err != nil {
			t.Fatal(err)
		}
		c.gone(id)
		if again := c.keep("notify.a"); again.Sub == id {
			t.Error("it is the one that was removed")
		}
		c.shards.setBusy(c.keep("notify.a").Sub, true)
		if err := c.meta.DropNow(c.ctx, ref); err != nil {
			t.Errorf("with its backlog: %v", err)
		}
		if looked < 2 {
			t.Errorf("the shard was asked %d times", looked)
		}
	})
}

// What a policy does not keep any more takes nothing more from the moment that it is in force. What is left of it stays until it is removed, or kept again.
func TestAPolicyEndsKeeping(t *testing.T) {
	inKeepingCluster(t, func(t *testing.T, c *cluster) {
		full, empty := c.keep("notify.full").Sub, c.keep("notify.empty").Sub
		c.shards.setBusy(full, true)
		c.setPolicy(model.Policy{})
		c.capturing("notify.full", false)
		c.capturing("notify.empty", false)
		c.gone(empty)
		_, err := ask[rpc.OpenQueueResponse](c.sim, c.client, rpc.OpKeep, rpc.OpenQueueRequest{Address: "notify.full"})
		wantRefused(t, err, amqp.ErrCondPreconditionFailed, "not kept")
		c.setPolicy(keepsNotify)
		if again := c.keep("notify.full"); again.Sub != full {
			t.Errorf("its backlog is lost: %d, was %d", again.Sub, full)
		}
		c.capturing("notify.full", true)
		c.setPolicy(model.Policy{})
		c.shards.setBusy(full, false)
		c.gone(full)
	})
}

// An address that is being made when its policy ends is not captured for long: nobody could take from it what is published.
func TestAPolicyEndsWhileAnAddressIsMade(t *testing.T) {
	inKeepingCluster(t, func(t *testing.T, c *cluster) {
		down := func(is bool) {
			c.shards.mu.Lock()
			defer c.shards.mu.Unlock()
			c.shards.down = is
		}
		down(true)
		var wg sync.WaitGroup
		wg.Go(func() {
			if _, err := ask[rpc.OpenQueueResponse](c.sim, c.client, rpc.OpKeep, rpc.OpenQueueRequest{Address: "notify.a"}); err == nil {
				t.Error("it is said to be kept")
			}
		})
		c.until("it is begun", func() bool { return c.machine().count() == 1 })
		c.setPolicy(model.Policy{})
		down(false)
		c.until("it is gone", func() bool { return c.machine().count() == 0 })
		wg.Wait()
		c.capturing("notify.a", false)
	})
}

// Random addresses leave half of the room to subscriptions.
func TestKeptAddressesLeaveRoom(t *testing.T) {
	inCluster(t, 1, func(c *Config) { c.MaxSubscriptions = 4 }, func(t *testing.T, c *cluster) {
		c.setPolicy(keepsNotify)
		c.keep("notify.a")
		c.keep("notify.b")
		_, err := ask[rpc.OpenQueueResponse](c.sim, c.client, rpc.OpKeep, rpc.OpenQueueRequest{Address: "notify.c"})
		wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "half of limits.max-subscriptions")
		c.open(attachRequest("l", "a", c.routers[0]))
	})
}

// How long a kept address may be unused is the policy's to say, now and later, and an operator's. Where nobody says it, it is a day.
func TestHowLongAKeptAddressMayBeUnused(t *testing.T) {
	inKeepingCluster(t, func(t *testing.T, c *cluster) {
		id := c.keep("notify.a").Sub
		follows := func(what string, want uint64) {
			t.Helper()
			c.until(what, func() bool {
				cur, _ := c.shards.cursor(id)
				return cur.limits.ExpiresAfterMS == want
			})
		}
		follows("nobody says it", days(1))
		says := keepsNotify
		says.Default.Defaults.ExpiresAfterMS = days(3)
		c.setPolicy(says)
		follows("the policy says it", days(3))
		c.setPolicy(keepsNotify)
		follows("the policy does not say it any more", days(1))
		if _, err := c.meta.Set(c.ctx, SetRequest{Ref: Ref{Name: "notify.a", AnyOwner: true}, Limits: model.Limits{ExpiresAfterMS: model.Unlimited}}); err != nil {
			t.Fatal(err)
		}
		follows("an operator says never", model.Unlimited)
	})
}

func (c *cluster) autoCreate(address string) (*rpc.OpenQueueResponse, error) {
	return ask[rpc.OpenQueueResponse](c.sim, c.client, rpc.OpKeep, rpc.OpenQueueRequest{Address: address, AutoCreate: true})
}

func TestAutoCreationRules(t *testing.T) {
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
		c.capturing("work", true)
		if queue.Limits.ExpiresAfterMS != model.Unlimited {
			t.Errorf("expires-after is %d ms, want none", queue.Limits.ExpiresAfterMS)
		}

		// The queue outlives a leader change, a durable subscription and a policy that forbids further auto-creation.
		c.elect(c.nodes[1], 0)
		c.open(attachRequest("audit", "work", c.routers[0]))
		c.setPolicy(model.Policy{Default: model.Rule{AutoCreateQueues: "false"}})
		if again := c.keep("work"); again.Sub != queue.Sub {
			t.Errorf("the queue is subscription %d, was %d", again.Sub, queue.Sub)
		}
		c.setPolicy(model.Policy{Default: model.Rule{Distribution: model.Multicast}})
		c.capturing("work", false)
		c.gone(queue.Sub)
	})
}

// If routers lost the capture while the shard checks whether the queue is empty, they would accept and discard messages.
func TestG01AutoCreatedQueueStaysCapturedUntilRemoved(t *testing.T) {
	inCluster(t, 2, nil, func(t *testing.T, c *cluster) {
		queue, err := c.autoCreate("work")
		if err != nil {
			t.Fatal(err)
		}
		epoch := c.machine().Epoch()
		c.shards.setBusy(queue.Sub, true)
		ref := Ref{Name: "/work", AnyOwner: true}
		wantRefused(t, c.meta.Drop(c.ctx, ref), amqp.ErrCondPreconditionFailed, "--now")
		c.keep("work")
		if err := c.meta.Idle(c.ctx, []uint64{queue.Sub}); err != nil {
			t.Fatal(err)
		}
		if again := c.keep("work"); again.Sub != queue.Sub || c.machine().Epoch() != epoch {
			t.Errorf("the capture changed: subscription %d at epoch %d, was %d at %d",
				again.Sub, c.machine().Epoch(), queue.Sub, epoch)
		}
		c.shards.setBusy(queue.Sub, false)
		if err := c.meta.Drop(c.ctx, ref); err != nil {
			t.Fatal(err)
		}
		c.gone(queue.Sub)
		c.capturing("work", false)
	})
}

func TestAutoCreationDoesNotTakeOverAnOldBacklog(t *testing.T) {
	inKeepingCluster(t, func(t *testing.T, c *cluster) {
		old := c.keep("notify.a").Sub
		c.shards.setBusy(old, true)
		c.setPolicy(model.Policy{})
		_, err := c.autoCreate("notify.a")
		wantRefused(t, err, amqp.ErrCondNotAllowed, "remove the old queue")
		c.shards.setBusy(old, false)
		c.gone(old)
		if _, err := c.autoCreate("notify.a"); err != nil {
			t.Error(err)
		}
	})
}

// A partitioned router may not know a policy that declares a queue, and the queue exists only from its first use.
func TestG02UnusedDeclaredQueueGetsItsGap(t *testing.T) {
	inKeepingCluster(t, func(t *testing.T, c *cluster) {
		c.keep("notify.other") // waits for a leader
		report := rpc.ReportLossRequest{Router: "edge", Incarnation: 1, Counts: []*pb.AddressCount{{Address: "notify.a", Messages: 3}}}
		if err := tell(c.sim, c.client, rpc.OpIsolated, report); err != nil {
			t.Fatal(err)
		}
		if s, _ := c.machine().Subscription(c.keep("notify.a").Sub); s.loss().AtMost != 3 {
			t.Errorf("the queue's gap is %+v, want at most 3 messages", s.loss())
		}
		if got := c.keep("notify.a").Loss; got.AtMost != 3 {
			t.Errorf("a consumer's router learns the gap %+v, want at most 3 messages", got)
		}
	})
}
