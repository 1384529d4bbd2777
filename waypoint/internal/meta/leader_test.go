package meta

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// cluster is a simulation with a leader, and with routers that do not publish.
type cluster struct {
	*sim
	routers []*simRouter
	client  *rpc.Hub
	meta    adminClient
}

func inCluster(t *testing.T, routers int, config func(*Config), test func(*testing.T, *cluster)) {
	synctest.Test(t, func(t *testing.T) {
		s := newSim(t, 1, config)
		c := &cluster{sim: s, client: s.hub("client")}
		c.meta = adminClient{c.client}
		defer func() {
			for _, r := range c.routers {
				r.stop()
			}
			c.client.Close()
			s.close()
		}()
		s.elect(s.nodes[0], 0)
		for i := range routers {
			c.routers = append(c.routers, s.router(nil, fmt.Sprintf("r%d", i), 1))
		}
		c.allLeased()
		c.until("every router has reported its initial period without a lease", func() bool {
			_, reports := c.machine().lossTotals()
			return reports == uint64(routers)
		})
		test(t, c)
	})
}

// inspect runs get on a router's goroutine.
func inspect[T any](r *simRouter, get func() T) T {
	got := make(chan T)
	r.post(func() { got <- get() })
	return <-got
}

func (c *cluster) allLeased() {
	c.t.Helper()
	for _, r := range c.routers {
		c.until(fmt.Sprintf("%v has a lease", r.id), func() bool { return inspect(r, func() bool { return time.Now().Before(r.lease) }) })
	}
}

func (c *cluster) machine() *Machine { return c.nodes[0].machine }

func attachRequest(name, address string, r *simRouter) *pb.OpenRequest {
	return &pb.OpenRequest{Identity: &pb.Identity{Owner: "anna", ContainerId: "c", LinkName: name}, Address: address,
		Terminus: &pb.Terminus{Durable: 2, ExpiryPolicy: "never"}, Router: r.id.Router, Incarnation: r.id.Incarnation}
}

func (c *cluster) open(in *pb.OpenRequest) *pb.OpenResponse {
	c.t.Helper()
	out, err := callMeta[*pb.OpenResponse](c.sim, c.client, in)
	if err != nil {
		c.t.Fatal(err)
	}
	return out
}

// wantRefused checks that err has the given condition and contains text.
func wantRefused(t *testing.T, err error, condition amqp.Symbol, text string) {
	t.Helper()
	var refused *rpc.Error
	if !errors.As(err, &refused) || refused.Condition != string(condition) || !strings.Contains(refused.Description, text) {
		t.Errorf("got error %v, want %s containing %q", err, condition, text)
	}
}

func (c *cluster) awaitRemoved(id uint64) {
	c.t.Helper()
	c.until(fmt.Sprintf("subscription %d is gone", id), func() bool {
		_, record := c.machine().Subscription(id)
		_, cursor := c.shards.cursor(id)
		return !record && !cursor
	})
}

func TestActivationTakesFourEntries(t *testing.T) {
	inCluster(t, 5, nil, func(t *testing.T, c *cluster) {
		c.mu.Lock()
		before := c.index
		c.mu.Unlock()
		began := time.Now()
		out := c.open(attachRequest("l", "a", c.routers[0]))
		took := time.Since(began) // virtual time: the sum of the simulated delays
		c.mu.Lock()
		entries := c.index - before
		c.mu.Unlock()
		if entries != 4 {
			t.Errorf("got %d entries, want 4: create, add interest, activate, attach", entries)
		}
		if took > 10*c.commit {
			t.Errorf("took %v, with at most %v per entry and %v per shard call; the activation waited for a renewal", took, c.commit, c.commit)
		}
		if !out.Created || out.Gen != 1 || out.Name != "c/l" || rpc.Limits(out.Limits).MaxMessages != 100_000 || out.Shards[0] != 1+uint32(rpc.Slot("a"))%3 {
			t.Errorf("%+v", out)
		}
		for _, r := range c.routers {
			if !inspect(r, func() bool { return r.interests["a"] }) {
				t.Errorf("%v does not know the interest", r.id)
			}
		}
		if cur, ok := c.shards.cursor(out.Sub); !ok || cur.shard != out.Shards[0] || cur.limits != rpc.Limits(out.Limits) {
			t.Errorf("%+v", cur)
		}
		again := c.open(attachRequest("l", "a", c.routers[0]))
		if again.Created || again.Sub != out.Sub || again.Gen != 2 {
			t.Errorf("%+v", again)
		}
	})
}

func TestPausedRouterDelaysActivationByItsLease(t *testing.T) {
	inCluster(t, 3, nil, func(t *testing.T, c *cluster) {
		c.open(attachRequest("first", "known", c.routers[0]))
		paused := c.routers[2]
		lease := inspect(paused, func() time.Time { return paused.lease })
		paused.post(func() { paused.pausedUntil = time.Now().Add(20 * time.Second) })
		c.open(attachRequest("second", "known", c.routers[0]))
		if !time.Now().Before(lease) {
			t.Error("a subscription on an acknowledged address waited for the paused router")
		}
		out := c.open(attachRequest("third", "new", c.routers[0]))
		if time.Now().Before(lease) {
			t.Error("responded while a router that had not acknowledged the epoch still had a lease")
		}
		if late := time.Since(lease); late > simLease {
			t.Errorf("responded %v after the lease expired", late)
		}
		known := c.machine().listRouters()[2]
		sub, _ := c.machine().Subscription(out.Sub)
		if known.LostIndex == 0 || known.LostIndex > sub.ActivatedIndex {
			t.Errorf("lost at entry %d, activated at entry %d", known.LostIndex, sub.ActivatedIndex)
		}
		if len(sub.Losses) != 1 || sub.Losses[0].routerID != paused.id {
			t.Errorf("losses: %+v", sub.Losses)
		}
		began := time.Now()
		c.open(attachRequest("fourth", "newer", c.routers[0]))
		if time.Since(began) > 10*c.commit {
			t.Error("a lost router delayed the next activation too")
		}
		c.until("the router has rejoined and reported", func() bool {
			sub, _ := c.machine().Subscription(out.Sub)
			return c.machine().listRouters()[2].LostIndex == 0 && sub.Losses[0].Known
		})
	})
}

type slowGroup struct{ Group }

func (slowGroup) DiskAllowance() time.Duration { return 5 * simLease }

func TestRouterKeepsItsLeaseWithinTheAllowanceForSlowDisks(t *testing.T) {
	for sync, wantLost := range map[time.Duration]bool{4 * simLease: false, 9 * simLease: true} {
		inCluster(t, 3, func(c *Config) { c.Group = slowGroup{c.Group} }, func(t *testing.T, c *cluster) {
			c.open(attachRequest("first", "known", c.routers[0]))
			slow := c.routers[2]
			slow.post(func() { slow.synced = slow.epoch })
			defer time.AfterFunc(sync, func() { slow.post(func() { slow.synced = 0 }) }).Stop()
			out := c.open(attachRequest("second", "new", c.routers[0]))
			sub, _ := c.machine().Subscription(out.Sub)
			if lost := len(sub.Losses) > 0; lost != wantLost {
				t.Errorf("with a sync of %v, the router has lost its lease: %t", sync, lost)
			}
		})
	}
}

// A removed member gets no more leases. Activations wait for its last one, and expect no loss report from it.
func TestRemovedMemberIsForgotten(t *testing.T) {
	var removed atomic.Bool
	config := func(c *Config) { c.Removed = func(router string) bool { return router == "r2" && removed.Load() } }
	inCluster(t, 3, config, func(t *testing.T, c *cluster) {
		gone := c.routers[2]
		removed.Store(true)
		out := c.open(attachRequest("first", "new", c.routers[0]))
		if time.Now().Before(inspect(gone, func() time.Time { return gone.lease })) {
			t.Error("responded while the removed router had a lease")
		}
		if sub, _ := c.machine().Subscription(out.Sub); len(sub.Losses) > 0 {
			t.Errorf("losses: %+v", sub.Losses)
		}
		time.Sleep(3 * simLease)
		if routers := c.machine().listRouters(); len(routers) != 2 {
			t.Errorf("registered routers: %v", routers)
		}
	})
}

// A partition loss is sent with the response to an attach, in a notice when the lost router has reported, and again by
// a new leader, which also knows what the subscriber has acknowledged.
func TestG02PartitionLossSurvivesLeaderChange(t *testing.T) {
	inCluster(t, 3, nil, func(t *testing.T, c *cluster) {
		paused, at := c.routers[2], c.routers[0]
		paused.post(func() { paused.pausedUntil, paused.unstored["new"] = time.Now().Add(20*time.Second), 7 })
		out := c.open(attachRequest("l", "new", at))
		if rpc.PartitionLossFromProto(out.Loss) != (rpc.PartitionLoss{PendingNodes: 1}) || rpc.PartitionLossFromProto(out.AckedLoss) != (rpc.PartitionLoss{}) {
			t.Errorf("attach response: loss %+v, acknowledged %+v", out.Loss, out.AckedLoss)
		}
		awaitUpdate := func(want *pb.PartitionLossUpdate) {
			t.Helper()
			c.until(fmt.Sprintf("the router receives %+v", want), func() bool {
				return inspect(at, func() bool {
					return len(at.lossUpdates) > 0 && proto.Equal(at.lossUpdates[len(at.lossUpdates)-1], want)
				})
			})
		}
		missed := rpc.PartitionLoss{UpperBound: 7}
		awaitUpdate(&pb.PartitionLossUpdate{Sub: out.Sub, Loss: missed.Proto()})
		if err := send(c.sim, c.client, &pb.AckLossRequest{Sub: out.Sub, Loss: missed.Proto()}); err != nil {
			t.Fatal(err)
		}
		awaitUpdate(&pb.PartitionLossUpdate{Sub: out.Sub, Loss: missed.Proto(), AckedLoss: missed.Proto()})
		inspect(at, func() bool { at.lossUpdates = nil; return true }) // before the election, since the new leader sends at once
		c.elect(c.nodes[1], 0)
		awaitUpdate(&pb.PartitionLossUpdate{Sub: out.Sub, Loss: missed.Proto(), AckedLoss: missed.Proto()})
		if again := c.open(attachRequest("l", "new", at)); rpc.PartitionLossFromProto(again.Loss) != missed || rpc.PartitionLossFromProto(again.AckedLoss) != missed {
			t.Errorf("new leader: loss %+v, acknowledged %+v", again.Loss, again.AckedLoss)
		}
		list, err := c.meta.List(c.ctx, &pb.ListSubscriptionsRequest{AnyOwner: true})
		if err != nil || len(list.Subscriptions) != 1 || rpc.PartitionLossFromProto(list.Subscriptions[0].Loss) != missed || rpc.PartitionLossFromProto(list.Subscriptions[0].AckedLoss) != missed {
			t.Errorf("%+v %v", list, err)
		}
		found, err := callMeta[*pb.LookupResponse](c.sim, c.client, &pb.LookupRequest{Identity: attachRequest("l", "new", at).Identity})
		if err != nil || rpc.PartitionLossFromProto(found.Loss) != missed || rpc.PartitionLossFromProto(found.AckedLoss) != missed {
			t.Errorf("%+v %v", found, err)
		}
	})
}

func TestNewLeaderWaitsForEarlierLeases(t *testing.T) {
	inCluster(t, 2, nil, func(t *testing.T, c *cluster) {
		// One router has a lease from the old leader and cannot reach the new one.
		partitioned := c.routers[1]
		c.fabric.Partition(partitioned.id.Router, "n1")
		c.fabric.Partition(partitioned.id.Router, "n0")
		elected := time.Now()
		lease := inspect(partitioned, func() time.Time { return partitioned.lease })
		c.elect(c.nodes[1], 0)
		c.open(attachRequest("l", "a", c.routers[0]))
		if now := time.Now(); now.Before(lease) || now.Sub(elected) < simLease {
			t.Errorf("responded %v after the election; the lease expired after %v", now.Sub(elected), lease.Sub(elected))
		}
		c.elect(c.nodes[2], 0) // both routers can reach this node
		c.until("both routers are connected", func() bool {
			connected := func(r *simRouter) bool {
				return inspect(r, func() bool { return r.session != nil && r.session.Node() == "n2" })
			}
			routers := c.nodes[2].machine.listRouters()
			return len(routers) == 2 && connected(c.routers[0]) && connected(c.routers[1]) && routers[1].LostIndex == 0
		})
		c.elect(c.nodes[0], 0)
		c.fabric.Heal(partitioned.id.Router, "n0")
		elected = time.Now()
		c.open(attachRequest("m", "b", c.routers[0]))
		if took := time.Since(elected); took >= simLease {
			t.Errorf("took %v although all routers had acknowledged to the new leader", took)
		}
	})
}

func TestSecondAttachStealsTheSubscription(t *testing.T) {
	inCluster(t, 2, nil, func(t *testing.T, c *cluster) {
		first := c.open(attachRequest("l", "a", c.routers[0]))
		second := c.open(attachRequest("l", "a", c.routers[1]))
		if second.Gen != first.Gen+1 || second.Sub != first.Sub {
			t.Errorf("%+v", second)
		}
		c.until("the first router is notified", func() bool { return inspect(c.routers[0], func() bool { return len(c.routers[0].notices) > 0 }) })
		n := inspect(c.routers[0], func() *pb.LinkEnded { return c.routers[0].notices[0] })
		if n.Sub != first.Sub || n.Gen != first.Gen || n.Condition != string(amqp.ErrCondStolen) {
			t.Errorf("%+v", n)
		}
		err := send(c.sim, c.client, &pb.RemoveRequest{Sub: first.Sub, Owner: "anna", Gen: first.Gen})
		wantRefused(t, err, amqp.ErrCondStolen, "attached by another link")
		if err := send(c.sim, c.client, &pb.ReportDetachRequest{Sub: first.Sub, Gen: first.Gen, Event: "link-detach"}); err != nil {
			t.Error(err)
		}
		if s, _ := c.machine().Subscription(first.Sub); s.DetachedAt != 0 || s.State != Active {
			t.Errorf("the end of the first link affected the second: %+v", s)
		}
		if err := c.meta.Drop(c.ctx, &pb.SubscriptionRef{Id: first.Sub, AnyOwner: true}); err != nil {
			t.Fatal(err)
		}
		c.until("the second router is notified", func() bool {
			return inspect(c.routers[1], func() bool {
				l := c.routers[1].notices
				return len(l) == 1 && l[0].Condition == string(amqp.ErrCondResourceDeleted) && l[0].Gen == second.Gen
			})
		})
		c.awaitRemoved(first.Sub)
	})
}

// Another user cannot reach a subscription by its name or its ID, and can have one of the same name.
func TestNamesAreScopedToTheirOwner(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		mine := c.open(attachRequest("l", "a", c.routers[0]))
		other := attachRequest("l", "a", c.routers[0])
		other.Identity.Owner = "bert"
		_, err := callMeta[*pb.LookupResponse](c.sim, c.client, &pb.LookupRequest{Identity: other.Identity})
		wantRefused(t, err, amqp.ErrCondNotFound, "c/l")
		if theirs := c.open(other); !theirs.Created || theirs.Sub == mine.Sub {
			t.Errorf("the other user got %v", theirs)
		}
		err = send(c.sim, c.client, &pb.RemoveRequest{Sub: mine.Sub, Owner: "bert"})
		wantRefused(t, err, amqp.ErrCondUnauthorizedAccess, "another user")
		_, err = c.meta.Set(c.ctx, &pb.SetLimitsRequest{Ref: &pb.SubscriptionRef{Id: mine.Sub, Owner: "bert"}})
		wantRefused(t, err, amqp.ErrCondUnauthorizedAccess, "another user")
		if s, _ := c.machine().Subscription(mine.Sub); s.Gen != 1 || s.State != Active {
			t.Errorf("%+v", s)
		}
	})
}

func TestLookupFindsASubscriptionWithoutChangingIt(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		in := attachRequest("l", "a", c.routers[0])
		_, err := callMeta[*pb.LookupResponse](c.sim, c.client, &pb.LookupRequest{Identity: in.Identity})
		wantRefused(t, err, amqp.ErrCondNotFound, "c/l")
		out := c.open(in)
		got, err := callMeta[*pb.LookupResponse](c.sim, c.client, &pb.LookupRequest{Identity: in.Identity})
		if err != nil || got.Sub != out.Sub || got.Address != "a" || !bytes.Equal(got.Limits, out.Limits) || got.Terminus.ExpiryPolicy != "never" {
			t.Errorf("%+v %v", got, err)
		}
		if s, _ := c.machine().Subscription(out.Sub); s.Gen != 1 {
			t.Error("a lookup changed the generation")
		}
	})
}

// JMS: changing a durable subscription's topic replaces it. The old one and its backlog are removed only once the new
// one is active.
func TestChangingTheAddressReplacesTheSubscription(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		old := c.open(attachRequest("l", "a", c.routers[0]))
		c.shards.mu.Lock()
		c.shards.refuse = "b"
		c.shards.mu.Unlock()
		_, err := callMeta[*pb.OpenResponse](c.sim, c.client, attachRequest("l", "b", c.routers[0]))
		wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "no capacity")
		if back := c.open(attachRequest("l", "a", c.routers[0])); back.Sub != old.Sub {
			t.Errorf("the old subscription was removed although its replacement failed: %+v", back)
		}
		next := c.open(attachRequest("l", "d", c.routers[0]))
		if next.Sub == old.Sub || !next.Created || next.Address != "d" {
			t.Errorf("%+v", next)
		}
		c.awaitRemoved(old.Sub)
		if captures := c.machine().listInterests(); len(captures) != 1 || captures["d"] == nil {
			t.Errorf("%+v", captures)
		}
	})
}

func TestG01NamedSubscriptionIsNotReplaced(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		created, err := c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{
			Owner: "anna", Name: "s", Address: "orders", Selector: "x = 1", Limits: model.Limits{MaxMessages: 10}.Encode()})
		if err != nil {
			t.Fatal(err)
		}
		in := attachRequest("l", "ordres", c.routers[0])
		in.Identity.Name, in.Selector, in.Limits = "s", "x = 1", model.Limits{MaxMessages: 900}.Encode()
		_, err = callMeta[*pb.OpenResponse](c.sim, c.client, in)
		wantRefused(t, err, amqp.ErrCondPreconditionFailed, `has the address "orders", not "ordres"`)

		in.Address, in.Selector = "orders", "x = 2"
		_, err = callMeta[*pb.OpenResponse](c.sim, c.client, in)
		wantRefused(t, err, amqp.ErrCondPreconditionFailed, `has the selector "x = 1", not "x = 2"`)

		in.Selector, in.KeepSelector = "", true
		if out := c.open(in); out.Sub != created.Id || rpc.Limits(out.Limits).MaxMessages != 10 {
			t.Errorf("got %+v, want subscription %d with the operator's max-messages 10", out, created.Id)
		}
	})
}

func TestShardRefusalUndoesCreation(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		c.shards.refuse = "full"
		_, err := callMeta[*pb.OpenResponse](c.sim, c.client, attachRequest("l", "full", c.routers[0]))
		wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "no capacity")
		_, err = c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: "anna", Name: "n", Address: "full"})
		wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "no capacity")
		c.until("all subscriptions and interests are removed", func() bool { return c.machine().count() == 0 && len(c.machine().listInterests()) == 0 })
	})
}

func TestOperatorLimitsOverrideLinkLimitsWithinTheCaps(t *testing.T) {
	seed := func(c *Config) {
		c.Seed.Policy.Rules = []model.Rule{{Pattern: "a", Caps: model.Limits{MaxMessages: 1000}}}
	}
	inCluster(t, 1, seed, func(t *testing.T, c *cluster) {
		in := attachRequest("l", "a", c.routers[0])
		in.Limits = model.Limits{MaxMessages: 5000}.Encode()
		out := c.open(in)
		if rpc.Limits(out.Limits).MaxMessages != 1000 {
			t.Errorf("got %+v, want the link's limit reduced to the cap", out.Limits)
		}
		ref := &pb.SubscriptionRef{Name: "c/l", Owner: "anna"}
		_, err := c.meta.Set(c.ctx, &pb.SetLimitsRequest{Ref: ref, Limits: model.Limits{MaxMessages: 1001}.Encode()})
		wantRefused(t, err, amqp.ErrCondInvalidField, `max-messages 1001 is not allowed: the policy of "a" caps it at 1000`)
		info, err := c.meta.Set(c.ctx, &pb.SetLimitsRequest{Ref: ref, Limits: model.Limits{MaxMessages: 10}.Encode()})
		if err != nil || rpc.Limits(info.Limits).MaxMessages != 10 || rpc.Limits(info.Limits).MaxInFlight != 1000 || !info.LimitsApplied {
			t.Errorf("%+v %v", info, err)
		}
		if cur, _ := c.shards.cursor(out.Sub); cur.limits != rpc.Limits(info.Limits) {
			t.Errorf("responded before the shard had the limits: %+v", cur)
		}
		if again := c.open(in); !bytes.Equal(again.Limits, info.Limits) {
			t.Errorf("repeating the link's request overrode the operator's limits: %+v", again.Limits)
		}
		in.Limits = model.Limits{MaxMessages: 20, MaxAgeMS: 7000}.Encode()
		if again := c.open(in); rpc.Limits(again.Limits).MaxMessages != 10 || rpc.Limits(again.Limits).MaxAgeMS != 7000 {
			t.Errorf("want the operator's max-messages and the client's max-age, got %+v", again.Limits)
		}
		if cur, _ := c.shards.cursor(out.Sub); cur.limits.MaxAgeMS != 7000 {
			t.Errorf("responded to the attach before the shard had its limits: %+v", cur)
		}
		if info, err = c.meta.Set(c.ctx, &pb.SetLimitsRequest{Ref: ref, Replace: true}); err != nil || rpc.Limits(info.Limits).MaxMessages != 20 {
			t.Errorf("after a reset, want the client's max-messages 20, got %+v, %v", info, err)
		}
		_, err = c.meta.Set(c.ctx, &pb.SetLimitsRequest{Ref: &pb.SubscriptionRef{Name: "nobody", AnyOwner: true}})
		wantRefused(t, err, amqp.ErrCondNotFound, "nobody")
		_, err = c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: "anna", Name: "n", Address: "a", Limits: model.Limits{MaxMessages: model.Unlimited}.Encode()})
		wantRefused(t, err, amqp.ErrCondInvalidField, "max-messages none is not allowed")
	})
}

// A shard that is down delays only the steps that need it, and a new leader resumes them.
func TestNewLeaderResumesSteps(t *testing.T) {
	inCluster(t, 2, nil, func(t *testing.T, c *cluster) {
		out := c.open(attachRequest("l", "a", c.routers[0]))
		set := func(down bool) {
			c.shards.mu.Lock()
			c.shards.down = down
			c.shards.mu.Unlock()
		}
		set(true)
		if err := send(c.sim, c.client, &pb.RemoveRequest{Sub: out.Sub, Owner: "anna"}); err != nil {
			t.Fatal(err) // committed, though not finished
		}
		var wg sync.WaitGroup
		var created *pb.OpenResponse
		wg.Go(func() { created = c.open(attachRequest("l", "a", c.routers[0])) }) // the same name again
		var changed *pb.SubscriptionInfo
		c.until("the new subscription exists", func() bool { return c.machine().count() == 2 })
		for i := range 3 {
			c.elect(c.nodes[(i+1)%3], time.Second)
			time.Sleep(700 * time.Millisecond)
		}
		if n := c.machine().countByState()[Removing]; n != 1 {
			t.Errorf("got %d subscriptions in state removing, want 1", n)
		}
		set(false)
		wg.Wait()
		if created.Sub == out.Sub {
			t.Error("the removed subscription came back")
		}
		c.awaitRemoved(out.Sub)
		set(true)
		wg.Go(func() {
			var err error
			if changed, err = c.meta.Set(c.ctx, &pb.SetLimitsRequest{Ref: &pb.SubscriptionRef{Id: created.Sub, AnyOwner: true}, Limits: model.Limits{MaxMessages: 7}.Encode()}); err != nil {
				t.Error(err)
			}
		})
		c.until("the limits are committed", func() bool {
			s, _ := c.machine().Subscription(created.Sub)
			return s.Limits.MaxMessages == 7
		})
		c.elect(c.nodes[1], 300*time.Millisecond)
		time.Sleep(time.Second)
		set(false)
		wg.Wait()
		if cur, _ := c.shards.cursor(created.Sub); cur.limits.MaxMessages != 7 || rpc.Limits(changed.Limits).MaxMessages != 7 {
			t.Errorf("%+v %+v", cur, changed)
		}
	})
}

// A creation is finished even if its requester is gone, because the requester may retry.
func TestCreationFinishesWithoutItsRequester(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		c.shards.mu.Lock()
		c.shards.down = true
		c.shards.mu.Unlock()
		creator := c.hub("creator")
		var wg sync.WaitGroup
		wg.Go(func() {
			if _, err := callMeta[*pb.OpenResponse](c.sim, creator, attachRequest("l", "a", c.routers[0])); err == nil {
				t.Error("responded without a cursor")
			}
		})
		c.until("the creation has started", func() bool { return c.machine().count() == 1 })
		creator.Close()
		wg.Wait()
		c.elect(c.nodes[1], 0)
		time.Sleep(20 * time.Second)
		c.shards.mu.Lock()
		c.shards.down = false
		c.shards.mu.Unlock()
		c.until("the subscription is active", func() bool { return c.machine().countByState()[Active] == 1 })
		if s := c.machine().listSubscriptions(0, 1)[0]; s.Gen > 1 || (s.DetachedAt == 0 && s.Gen == 0) {
			t.Errorf("%+v", s)
		}
	})
}

func TestTenThousandSubscriptionsAreCreatedInBatches(t *testing.T) {
	testenv.Slow(t)
	inCluster(t, 3, nil, func(t *testing.T, c *cluster) {
		c.mu.Lock()
		before := c.index
		c.mu.Unlock()
		const n = 10_000
		began := time.Now()
		var wg sync.WaitGroup
		for i := range n {
			wg.Go(func() {
				if _, err := c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: "anna", Name: fmt.Sprint("s", i), Address: fmt.Sprint("t-", i%1000)}); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		c.mu.Lock()
		entries := c.index - before
		c.mu.Unlock()
		c.shards.mu.Lock()
		calls, cursors := c.shards.calls, len(c.shards.cursors)
		c.shards.mu.Unlock()
		if active := c.machine().countByState()[Active]; active != n || cursors != n {
			t.Errorf("got %d active subscriptions and %d cursors", active, cursors)
		}
		t.Logf("%d entries, %d shard calls, %v", entries, calls, time.Since(began))
		if entries > n/20 || calls > n/20 {
			t.Errorf("%d entries and %d calls for %d subscriptions: the creations were not batched", entries, calls, n)
		}
		for _, r := range c.routers {
			if got := inspect(r, func() int { return len(r.interests) }); got != 1000 {
				t.Errorf("%v knows %d interests, want 1000", r.id, got)
			}
		}
		// A new router receives all interests, in parts, before its first lease.
		late := c.router(nil, "late", 1)
		c.routers = append(c.routers, late)
		c.allLeased()
		if got := inspect(late, func() int { return len(late.interests) }); got != 1000 {
			t.Errorf("the new router knows %d interests, want 1000", got)
		}
		var after uint64
		seen := 0
		for {
			page, err := c.meta.List(c.ctx, &pb.ListSubscriptionsRequest{After: after, AnyOwner: true})
			if err != nil {
				t.Fatal(err)
			}
			seen += len(page.Subscriptions)
			if page.Next == 0 {
				break
			}
			after = page.Next
		}
		if seen != n {
			t.Errorf("listed %d subscriptions", seen)
		}
	})
}

func TestDetachedSubscriptionsExpire(t *testing.T) {
	inCluster(t, 2, nil, func(t *testing.T, c *cluster) {
		in := attachRequest("l", "a", c.routers[0])
		in.Terminus = &pb.Terminus{Durable: 1, ExpiryPolicy: "link-detach", Timeout: 30}
		stays := c.open(in)
		in.Identity.LinkName = "m"
		goes := c.open(in)
		in.Identity.LinkName, in.Router = "n", c.routers[1].id.Router
		dies := c.open(in)
		for _, o := range []*pb.OpenResponse{stays, goes} {
			if err := send(c.sim, c.client, &pb.ReportDetachRequest{Sub: o.Sub, Gen: o.Gen, Event: "link-detach"}); err != nil {
				t.Fatal(err)
			}
		}
		time.Sleep(20 * time.Second)
		in.Identity.LinkName, in.Router = "l", c.routers[0].id.Router
		if again := c.open(in); again.Sub != stays.Sub {
			t.Errorf("%+v", again)
		}
		time.Sleep(9 * time.Second)
		if c.machine().countByState()[Active] != 3 {
			t.Errorf("%v after 29 s", c.machine().countByState())
		}
		c.awaitRemoved(goes.Sub)
		c.routers[1].stop()
		c.routers = c.routers[:1]
		died := time.Now()
		c.awaitRemoved(dies.Sub)
		if took := time.Since(died); took < 30*time.Second {
			t.Errorf("a dead router's subscription expired after only %v", took)
		}
		if _, ok := c.machine().Subscription(stays.Sub); !ok {
			t.Error("an attached subscription expired")
		}
		c.until("the dead router is forgotten", func() bool {
			time.Sleep(time.Second)
			return len(c.machine().listRouters()) == 1
		})
	})
}

// Any leader removes a subscription that has had no link for its expires-after. A limit that is set later also counts
// the time before it was set.
func TestNewLeaderRemovesASubscriptionAfterExpiresAfter(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		in := attachRequest("l", "a", c.routers[0])
		in.Limits = model.Limits{ExpiresAfterMS: 60_000}.Encode()
		goes := c.open(in)
		in.Identity.LinkName, in.Limits = "m", model.Limits{}.Encode()
		later := c.open(in)
		for _, o := range []*pb.OpenResponse{goes, later} {
			if err := send(c.sim, c.client, &pb.ReportDetachRequest{Sub: o.Sub, Gen: o.Gen, Event: "link-detach"}); err != nil {
				t.Fatal(err)
			}
		}
		left := time.Now()
		time.Sleep(40 * time.Second)
		c.elect(c.nodes[1], 0)
		time.Sleep(15 * time.Second)
		if _, exists := c.machine().Subscription(goes.Sub); !exists {
			t.Errorf("expired after only %v", time.Since(left))
		}
		c.awaitRemoved(goes.Sub)
		if took := time.Since(left); took < 100*time.Second || took > 110*time.Second {
			t.Errorf("expired after %v, want a full minute under the new leader", took)
		}
		time.Sleep(time.Hour)
		if _, exists := c.machine().Subscription(later.Sub); !exists {
			t.Error("a subscription without a limit expired")
		}
		if _, err := c.meta.Set(c.ctx, &pb.SetLimitsRequest{Ref: &pb.SubscriptionRef{Id: later.Sub, AnyOwner: true}, Limits: model.Limits{ExpiresAfterMS: 60_000}.Encode()}); err != nil {
			t.Fatal(err)
		}
		set := time.Now()
		c.awaitRemoved(later.Sub)
		if took := time.Since(set); took > 10*time.Second {
			t.Errorf("expired %v after the limit was set", took)
		}
	})
}

// Time without a leader expires no subscription, because no link could attach.
func TestNoExpiryWithoutALeader(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		limited, timed := attachRequest("l", "a", c.routers[0]), attachRequest("m", "a", c.routers[0])
		limited.Limits = model.Limits{ExpiresAfterMS: 600_000}.Encode()
		timed.Terminus = &pb.Terminus{Durable: 1, ExpiryPolicy: "link-detach", Timeout: 600}
		away := []*pb.OpenResponse{c.open(limited), c.open(timed)}
		for _, o := range away {
			if err := send(c.sim, c.client, &pb.ReportDetachRequest{Sub: o.Sub, Gen: o.Gen, Event: "link-detach"}); err != nil {
				t.Fatal(err)
			}
		}
		c.depose()
		time.Sleep(20 * time.Minute)
		c.elect(c.nodes[1], 0)
		c.allLeased()
		time.Sleep(time.Minute)
		if again := c.open(limited); again.Sub != away[0].Sub {
			t.Error("the subscription expired before its subscriber could attach")
		}
		time.Sleep(4 * time.Minute)
		c.awaitRemoved(away[1].Sub) // the grace period is shorter than the timeout
	})
}

// A router that cannot reach meta may still serve its links. Their subscriptions expire only when the shard has lost
// the links too.
func TestNoExpiryWhileTheShardHasALink(t *testing.T) {
	inCluster(t, 2, nil, func(t *testing.T, c *cluster) {
		in := attachRequest("l", "a", c.routers[1])
		in.Limits = model.Limits{ExpiresAfterMS: 60_000}.Encode()
		works := c.open(in)
		in.Identity.LinkName = "m"
		gone := c.open(in)
		c.shards.link(works.Sub, "r1")
		c.routers[1].stop()
		c.routers = c.routers[:1]
		time.Sleep(time.Minute)
		c.awaitRemoved(gone.Sub)
		time.Sleep(time.Hour)
		if s, ok := c.machine().Subscription(works.Sub); !ok || s.State != Active {
			t.Error("the subscription expired while its shard had a link")
		}
		c.shards.link(works.Sub, "")
		time.Sleep(time.Minute)
		c.awaitRemoved(works.Sub)
	})
}

func TestSetPolicyWaitsForRouters(t *testing.T) {
	inCluster(t, 2, nil, func(t *testing.T, c *cluster) {
		refuse := model.Policy{Default: model.Rule{Isolated: model.IsolatedRefuse}}
		paused := c.routers[1]
		lease := inspect(paused, func() time.Time { return paused.lease })
		paused.post(func() { paused.pausedUntil = time.Now().Add(10 * time.Second) })
		if _, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: refuse.Encode()}); err != nil {
			t.Fatal(err)
		}
		if time.Now().Before(lease) {
			t.Error("responded while a router with a lease still had the old policy")
		}
		if got := inspect(c.routers[0], func() string { return c.routers[0].policy }); got != string(refuse.Encode()) {
			t.Errorf("the router has the policy %q", got)
		}
		c.until("the paused router gets the policy when it resumes", func() bool {
			return inspect(paused, func() bool { return paused.policy == string(refuse.Encode()) })
		})
		_, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: new(model.Policy{Default: model.Rule{Isolated: "perhaps"}}).Encode()})
		wantRefused(t, err, amqp.ErrCondInvalidField, "perhaps")
	})
}

func TestOperatorCanCreateAndListSubscriptions(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		out := c.open(attachRequest("l", "a", c.routers[0]))
		created, err := c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: "bert", Name: "n", Address: "b"})
		if err != nil || created.State != "active" || created.CreatedBy != "operator" || created.Terminus.ExpiryPolicy != "never" || created.Router != "" {
			t.Errorf("%+v %v", created, err)
		}
		if again, err := c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: "bert", Name: "n", Address: "b"}); err != nil || again.Id != created.Id {
			t.Errorf("%+v %v", again, err)
		}
		_, err = c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: "bert", Name: "n", Address: "c"})
		wantRefused(t, err, amqp.ErrCondPreconditionFailed, `on the address "b"`)
		c.shards.link(out.Sub, "by the shard")
		list, err := c.meta.List(c.ctx, &pb.ListSubscriptionsRequest{AnyOwner: true, Stats: true})
		if err != nil || len(list.Subscriptions) != 2 || list.Subscriptions[0].Router != "by the shard" || list.Subscriptions[0].Stats.Messages != out.Sub {
			t.Errorf("%+v %v", list, err)
		}
		mine, err := c.meta.List(c.ctx, &pb.ListSubscriptionsRequest{Owner: "bert"})
		if err != nil || len(mine.Subscriptions) != 1 {
			t.Errorf("%+v %v", mine, err)
		}
		c.shards.mu.Lock()
		c.shards.down = true
		c.shards.mu.Unlock()
		one, err := c.meta.List(c.ctx, &pb.ListSubscriptionsRequest{Ref: &pb.SubscriptionRef{Name: "n", AnyOwner: true}, Stats: true})
		if err != nil || len(one.Subscriptions) != 1 || one.Subscriptions[0].Stats != nil || one.Subscriptions[0].StatsError == "" || !one.Subscriptions[0].ShardUnreachable {
			t.Errorf("%+v %v", one, err)
		}
		_, err = c.meta.List(c.ctx, &pb.ListSubscriptionsRequest{Ref: &pb.SubscriptionRef{Name: "x", AnyOwner: true}})
		wantRefused(t, err, amqp.ErrCondNotFound, `"x"`)
		err = send(c.sim, c.client, &pb.PeekRequest{})
		wantRefused(t, err, amqp.ErrCondNotImplemented, "PeekRequest")
		_, err = callMeta[*pb.SubscriptionInfo](c.sim, c.client, &pb.CreateSubscriptionRequest{Limits: []byte{0xff}})
		wantRefused(t, err, amqp.ErrCondDecodeError, "CreateSubscriptionRequest")
	})
}

// A router that shuts down cleanly delays no activation, and a superseded incarnation causes no loss.
func TestRouterRestartLosesNothingAndDelaysOnlyIfUnclean(t *testing.T) {
	inCluster(t, 2, nil, func(t *testing.T, c *cluster) {
		restart := func(boot uint64) {
			c.fabric.Crash("r1")
			c.routers[1] = c.router(nil, "r1", boot)
			c.allLeased()
		}
		c.routers[1].stop()
		if err := c.meta.Withdraw(c.ctx, "r1", 1); err != nil {
			t.Fatal(err)
		}
		began := time.Now()
		first := c.open(attachRequest("l", "a", c.routers[0]))
		if time.Since(began) > 10*c.commit {
			t.Error("the activation waited for a router that had withdrawn")
		}
		restart(2)
		c.routers[1].stop() // without withdrawing
		restart(3)
		began = time.Now()
		second := c.open(attachRequest("m", "b", c.routers[0]))
		if time.Since(began) < simLease/2 {
			t.Error("the activation did not wait for the killed router's lease")
		}
		for _, id := range []uint64{first.Sub, second.Sub} {
			if s, _ := c.machine().Subscription(id); len(s.Losses) != 0 {
				t.Errorf("losses: %+v", s.Losses)
			}
		}
	})
}

func TestInvalidOpenIsRefused(t *testing.T) {
	inCluster(t, 1, func(c *Config) { c.MaxSubscriptions = 1 }, func(t *testing.T, c *cluster) {
		for name, x := range map[string]struct {
			change    func(*pb.OpenRequest)
			condition amqp.Symbol
			text      string
		}{
			"no name":      {func(in *pb.OpenRequest) { in.Identity.LinkName = "" }, amqp.ErrCondInvalidField, "no name"},
			"no address":   {func(in *pb.OpenRequest) { in.Address = "" }, amqp.ErrCondNotFound, "no subscription"},
			"ours":         {func(in *pb.OpenRequest) { in.Address = "$waypoint/meta" }, amqp.ErrCondNotAllowed, "routers"},
			"long address": {func(in *pb.OpenRequest) { in.Address = strings.Repeat("x", 2000) }, amqp.ErrCondInvalidField, "2000 bytes"},
			"policy":       {func(in *pb.OpenRequest) { in.Terminus.ExpiryPolicy = "soon" }, amqp.ErrCondInvalidField, "soon"},
			"no router":    {func(in *pb.OpenRequest) { in.Router = "" }, amqp.ErrCondInvalidField, "router"},
		} {
			in := attachRequest("l", "a", c.routers[0])
			x.change(in)
			_, err := callMeta[*pb.OpenResponse](c.sim, c.client, in)
			t.Logf("%s: %v", name, err)
			wantRefused(t, err, x.condition, x.text)
		}
		c.open(attachRequest("l", "a", c.routers[0]))
		_, err := callMeta[*pb.OpenResponse](c.sim, c.client, attachRequest("m", "a", c.routers[0]))
		wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "limits.max-subscriptions")
		c.open(attachRequest("l", "a", c.routers[0]))
	})
}

// Concurrent attaches do not exceed MaxSubscriptions.
func TestG07SubscriptionsAreCapped(t *testing.T) {
	const limit, requests = 10, 60
	inCluster(t, 1, func(c *Config) { c.MaxSubscriptions = limit }, func(t *testing.T, c *cluster) {
		errs := make(chan error, requests)
		for i := range requests {
			go func() {
				_, err := callMeta[*pb.OpenResponse](c.sim, c.client, attachRequest(fmt.Sprint("l", i), "a", c.routers[0]))
				errs <- err
			}()
		}
		taken := 0
		for range requests {
			if err := <-errs; err == nil {
				taken++
			} else {
				wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "limits.max-subscriptions")
			}
		}
		if share := limit * 9 / 10; taken != share || c.machine().count() != share {
			t.Errorf("%d attaches succeeded, and %d subscriptions exist", taken, c.machine().count())
		}
	})
}

// Concurrent attaches do not exceed a user's share of maxViews. Subscriptions with the same selector count once.
func TestSelectorsAreCapped(t *testing.T) {
	testenv.Slow(t)
	const maxSelectors = 2000
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		attach := func(n int, selector func(i int) string) (taken int) {
			errs := make(chan error, n)
			for i := range n {
				go func() {
					in := attachRequest(fmt.Sprint("l", selector(i), i), "a", c.routers[0])
					in.Selector = selector(i)
					_, err := callMeta[*pb.OpenResponse](c.sim, c.client, in)
					errs <- err
				}()
			}
			for range n {
				if err := <-errs; err == nil {
					taken++
				} else {
					wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "an address for each recipient")
				}
			}
			return taken
		}
		if n := attach(50, func(int) string { return "x = 0" }); n != 50 {
			t.Errorf("only %d subscriptions with the same selector were accepted", n)
		}
		if n := attach(maxSelectors+50, func(i int) string { return fmt.Sprint("x = ", i+1) }); n != maxSelectors-1 {
			t.Errorf("%d more selectors were accepted, want %d", n, maxSelectors-1)
		}
	})
}

// Every node compares its configuration with the cluster's state, not only the leader.
func TestDifferingConfigurationIsLogged(t *testing.T) {
	var mu sync.Mutex
	var logged strings.Builder
	nodes := 0
	config := func(c *Config) {
		c.Seed.Policy.Rules = []model.Rule{{Pattern: "b/#", AllowReject: true}}
		if nodes++; nodes == 3 { // only built-in values, which cause no warning
			c.Seed.Policy = model.Policy{Default: model.Rule{Defaults: c.Seed.Policy.BuiltinRule().Defaults, Caps: c.Seed.Policy.BuiltinRule().Caps}}
			c.Seed.Policy.Default.Defaults.Overflow = model.OverflowUnset // a chosen mode also applies to unbounded backlogs
			c.Logger = slog.New(slog.NewTextHandler(logWriter(func(b []byte) { mu.Lock(); logged.Write(b); mu.Unlock() }), nil))
		}
		if nodes == 2 {
			c.Seed.Policy.Rules = []model.Rule{{Pattern: "a/#", AllowReject: true}}
			c.Logger = slog.New(slog.NewTextHandler(logWriter(func(b []byte) { mu.Lock(); logged.Write(b); mu.Unlock() }), nil))
		}
	}
	inCluster(t, 0, config, func(t *testing.T, c *cluster) {
		c.until("the cluster is seeded", func() bool { return c.machine().isSeeded() })
		synctest.Wait()
		mu.Lock()
		defer mu.Unlock()
		if want := `\"a/#\" is only in this node's configuration`; !strings.Contains(logged.String(), want) {
			t.Errorf("%q is not in the log:\n%s", want, logged.String())
		}
		if strings.Count(logged.String(), "level=WARN") != 1 {
			t.Errorf("%s", logged.String())
		}
	})
}

type logWriter func([]byte)

func (w logWriter) Write(b []byte) (int, error) { w(b); return len(b), nil }
