package meta

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A deleted subscription releases its name at once, but keeps its interest until it is purged.
func TestDeletionFreesTheNameButKeepsInterestUntilPurged(t *testing.T) {
	l := newLog(t)
	id := l.active("s", "a")
	l.want(&pb.MetaAttach{Id: id, Router: "r", Incarnation: 1}, codeOK)
	l.want(&pb.MetaRemove{Id: id, Gen: 7, Reason: "late", UndeleteMs: 5000}, codeStale)
	if out := l.want(&pb.MetaRemove{Id: id, Reason: "by mistake", UndeleteMs: 5000}, codeOK); out.previous != (routerID{"r", 1}) {
		t.Errorf("got previous router %+v", out.previous)
	}
	s := l.sub(id)
	if s.State != Deleted || !s.HasInterest || s.Deletion != (deletion{l.time, l.time + 5000}) || s.ShardLimitsVersion == s.LimitsVersion {
		t.Fatalf("%+v", s)
	}
	if has, _ := l.m.find(s.Identity); has != nil || l.m.count() != 0 {
		t.Errorf("the deleted subscription still has its name, or counts against the limit")
	}
	l.want(&pb.MetaAttach{Id: id}, codeNotFound)
	l.want(&pb.MetaActivate{Id: id}, codeNotFound)
	l.want(&pb.MetaRemoveInterest{Id: id}, codeNotFound)
	l.want(&pb.MetaPurge{Id: id}, codeTooEarly)
	other := l.active("s", "a")
	if out := l.want(&pb.MetaUndelete{Id: id, Identity: s.Identity}, codeNameTaken); out.id != other {
		t.Errorf("the name is taken by %d, want %d", out.id, other)
	}
	l.want(&pb.MetaUndelete{Id: id, Identity: &pb.Identity{Owner: "anna", Name: "old"}}, codeOK)
	if s := l.sub(id); s.State != Active || s.Name() != "old" || s.Deletion != (deletion{}) || s.Terminus.ExpiryPolicy != "never" {
		t.Errorf("%+v", s)
	}
	l.want(&pb.MetaRemove{Id: id, Reason: "again", UndeleteMs: 1}, codeOK)
	if got := dump(t, l.restored()); got != dump(t, l.m) {
		t.Errorf("restored:\n%s", got)
	}
	l.want(&pb.MetaPurge{Id: id}, codeOK)
	l.want(&pb.MetaUndelete{Id: id, Identity: &pb.Identity{Name: "old"}}, codeNotFound)
	l.want(&pb.MetaRemoveInterest{Id: id}, codeOK)
	l.want(&pb.MetaFinishRemoval{Id: id}, codeOK)
	if c := l.m.listInterests(); len(c) != 1 || c["a"].Count != 1 {
		t.Errorf("interests %+v", c)
	}
	// A subscription that was never active cannot be restored.
	made := l.want(creation("new", "b"), codeOK).id
	l.want(&pb.MetaRemove{Id: made, UndeleteMs: 5000}, codeOK)
	if s := l.sub(made); s.State != Removing {
		t.Errorf("%+v", s)
	}
}

func inClusterWithUndelete(t *testing.T, diskPressure *atomic.Bool, test func(*testing.T, *cluster)) {
	inCluster(t, 1, func(c *Config) {
		c.UndeleteWindow, c.MaxSubscriptions = 10*time.Minute, 3
		if diskPressure != nil {
			c.DiskPressure = func(uint32) bool { return diskPressure.Load() }
		}
	}, test)
}

// awaitCursor waits until a subscription's cursor satisfies want.
func (c *cluster) awaitCursor(id uint64, want func(cursor) bool) {
	c.t.Helper()
	c.until("the cursor is updated", func() bool {
		cur, ok := c.shards.cursor(id)
		return ok && want(cur)
	})
}

func TestUndeleteRestoresASubscriptionWithinItsWindow(t *testing.T) {
	inClusterWithUndelete(t, nil, func(t *testing.T, c *cluster) {
		first := c.open(attachRequest("l", "a", c.routers[0]))
		if err := send(c.sim, c.client, &pb.RemoveRequest{Sub: first.Sub, Owner: "anna", Gen: first.Gen}); err != nil {
			t.Fatal(err)
		}
		c.awaitCursor(first.Sub, func(x cursor) bool { return x.removed && x.limits.Overflow == model.OverflowDropOldest })
		list := func(deleted bool, want ...uint64) {
			t.Helper()
			out, err := c.meta.List(c.ctx, &pb.ListSubscriptionsRequest{AnyOwner: true, Deleted: deleted})
			if err != nil || len(out.Subscriptions) != len(want) {
				t.Fatalf("list: %+v %v, want %d", out, err, want)
			}
			for i, s := range out.Subscriptions {
				if s.Id != want[i] || deleted != (s.DeletedUntil > 0) {
					t.Errorf("list: %+v, want %d", s, want[i])
				}
			}
		}
		list(false)
		list(true, first.Sub)

		c.elect(c.nodes[1], 0) // the deletion survives a leader change
		ref := &pb.SubscriptionRef{Name: "c/l", AnyOwner: true}
		back, err := c.meta.Undelete(c.ctx, &pb.UndeleteRequest{Ref: ref})
		if err != nil || back.Id != first.Sub || back.State != "active" || !back.LimitsApplied {
			t.Fatalf("undelete: %+v %v", back, err)
		}
		c.awaitCursor(first.Sub, func(x cursor) bool { return !x.removed })
		if again := c.open(attachRequest("l", "a", c.routers[0])); again.Sub != first.Sub || again.Created {
			t.Errorf("attached to %+v", again)
		}
		_, err = c.meta.Undelete(c.ctx, &pb.UndeleteRequest{Ref: ref})
		wantRefused(t, err, amqp.ErrCondNotFound, `"c/l"`)
		repeated := &pb.UndeleteRequest{Ref: &pb.SubscriptionRef{Name: "c/l", Id: first.Sub, AnyOwner: true}}
		if back, err = c.meta.Undelete(c.ctx, repeated); err != nil || back.Id != first.Sub {
			t.Fatalf("a repeated undelete: %+v %v", back, err)
		}

		// If its name has been taken, it can be restored under another.
		if err := c.meta.Drop(c.ctx, ref); err != nil {
			t.Fatal(err)
		}
		second := c.open(attachRequest("l", "a", c.routers[0]))
		_, err = c.meta.Undelete(c.ctx, &pb.UndeleteRequest{Ref: ref})
		wantRefused(t, err, amqp.ErrCondPreconditionFailed, "under another name")
		back, err = c.meta.Undelete(c.ctx, &pb.UndeleteRequest{Ref: ref, As: "old"})
		if err != nil || back.Id != first.Sub || back.Name != "old" {
			t.Fatalf("undelete: %+v %v", back, err)
		}
		c.awaitCursor(first.Sub, func(x cursor) bool { return x.name == "old" })
		list(false, first.Sub, second.Sub)

		// A subscription that is replaced by attaching to another address can be restored too.
		third := c.open(attachRequest("l", "b", c.routers[0]))
		list(true, second.Sub)
		if third.Sub == second.Sub {
			t.Errorf("%+v", third)
		}
		time.Sleep(11 * time.Minute)
		c.awaitRemoved(second.Sub)
		if err := c.meta.DropNow(c.ctx, &pb.SubscriptionRef{Name: "old", AnyOwner: true}); err != nil {
			t.Fatal(err)
		}
		c.awaitRemoved(first.Sub)
	})
}

// The undelete window closes early under disk pressure, with too many subscriptions, or at an operator's request.
func TestUndeleteWindowClosesEarly(t *testing.T) {
	var diskPressure atomic.Bool
	inClusterWithUndelete(t, &diskPressure, func(t *testing.T, c *cluster) {
		deleted := func(name string) uint64 {
			t.Helper()
			out := c.open(attachRequest(name, "a", c.routers[0]))
			if err := c.meta.Drop(c.ctx, &pb.SubscriptionRef{Id: out.Sub, AnyOwner: true}); err != nil {
				t.Fatal(err)
			}
			c.awaitCursor(out.Sub, func(x cursor) bool { return x.removed })
			return out.Sub
		}
		one := deleted("one")
		if err := c.meta.DropNow(c.ctx, &pb.SubscriptionRef{Name: "c/one", AnyOwner: true}); err != nil {
			t.Fatal(err)
		}
		c.awaitRemoved(one)
		var list []uint64
		for _, name := range []string{"two", "three", "four", "five"} {
			list = append(list, deleted(name))
		}
		c.awaitRemoved(list[0]) // only three fit
		if s, ok := c.machine().Subscription(list[3]); !ok || s.State != Deleted {
			t.Errorf("the newest deleted subscription was purged too: %+v", s)
		}
		diskPressure.Store(true)
		for _, id := range list[1:] {
			c.awaitRemoved(id)
		}
	})
}

// Each creation, removal and restoration emits one event.
func TestCreationRemovalAndRestorationEachEmitOneEvent(t *testing.T) {
	var mu sync.Mutex
	var events []string
	inCluster(t, 1, func(c *Config) {
		c.UndeleteWindow = 10 * time.Minute
		c.Events = func(e rpc.Event) {
			mu.Lock()
			defer mu.Unlock()
			events = append(events, fmt.Sprintf("%s %s on %s by %q because %q, restorable %v", e.Name, e.Kind, e.Address, e.By, e.Reason, e.Until > 0))
		}
	}, func(t *testing.T, c *cluster) {
		want := func(want ...string) {
			t.Helper()
			c.until("the events are emitted", func() bool {
				mu.Lock()
				defer mu.Unlock()
				return len(events) >= len(want)
			})
			time.Sleep(5 * time.Second)
			mu.Lock()
			defer mu.Unlock()
			if !slices.Equal(events, want) {
				t.Errorf("got events %q, want %q", events, want)
			}
			events = nil
		}
		first := c.open(attachRequest("l", "a", c.routers[0]))
		want(`c/l created on a by "link" because "", restorable false`)
		for range 2 {
			if err := send(c.sim, c.client, &pb.RemoveRequest{Sub: first.Sub, Owner: "anna"}); err != nil {
				t.Fatal(err)
			}
		}
		want(`c/l removed on a by "" because "unsubscribed", restorable true`)
		if _, err := c.meta.Undelete(c.ctx, &pb.UndeleteRequest{Ref: &pb.SubscriptionRef{Name: "c/l", AnyOwner: true}}); err != nil {
			t.Fatal(err)
		}
		want(`c/l restored on a by "link" because "", restorable false`)
		c.open(attachRequest("l", "b", c.routers[0]))
		want(`c/l created on b by "link" because "", restorable false`,
			`c/l removed on a by "" because "replaced: the same name was attached with another address or selector", restorable true`)
		if err := c.meta.DropNow(c.ctx, &pb.SubscriptionRef{Name: "c/l", AnyOwner: true}); err != nil {
			t.Fatal(err)
		}
		want(`c/l removed on b by "" because "removed by an operator", restorable false`)
	})
}
