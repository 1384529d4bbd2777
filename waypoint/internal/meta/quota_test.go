package meta

import (
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

const mib = 1 << 20

func (c *cluster) capUsers(u model.UserPolicy) {
	c.t.Helper()
	if _, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: new(model.Policy{UserPolicy: u}).Encode()}); err != nil {
		c.t.Fatal(err)
	}
}

// Links and operators create, change and remove a user's subscriptions concurrently. The caps hold after every entry,
// and no reservation leaks.
func TestUserCapsHoldUnderConcurrentRequests(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		c.capUsers(model.UserPolicy{Users: []model.UserRule{{Name: "anna", MaxSubscriptions: 20, MaxBytes: 100 * mib}}})
		c.mu.Lock()
		c.after = func(m *Machine) {
			if u := m.usageOf("anna"); u.subs > 20 || u.high > 0 || u.low > 100*mib {
				t.Errorf("the user has %d subscriptions with %d bytes", u.subs, u.low)
			}
		}
		c.mu.Unlock()
		var wg sync.WaitGroup
		for i := range 60 {
			wg.Go(func() {
				rnd := rand.New(rand.NewPCG(uint64(i), 1))
				for range 20 {
					name, limits := fmt.Sprint("n", rnd.IntN(30)), model.Limits{MaxBytes: uint64(1+rnd.IntN(20)) * mib}
					ref := &pb.SubscriptionRef{Name: name, AnyOwner: true}
					switch rnd.IntN(5) {
					case 0, 1:
						in := attachRequest("l", "a", c.routers[0])
						in.Identity, in.Limits = &pb.Identity{Owner: "anna", Name: name}, limits.Encode()
						callMeta[*pb.OpenResponse](c.sim, c.client, in)
					case 2:
						c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: "anna", Name: name, Address: "a", Limits: limits.Encode()})
					case 3:
						c.meta.Set(c.ctx, &pb.SetLimitsRequest{Ref: ref, Limits: limits.Encode()})
					case 4:
						c.meta.Drop(c.ctx, ref)
					}
				}
			})
		}
		wg.Wait()
		last := attachRequest("last", "a", c.routers[0])
		last.Limits = model.Limits{MaxBytes: 100 * mib}.Encode()
		_, err := callMeta[*pb.OpenResponse](c.sim, c.client, last)
		if u := c.machine().usageOf("anna"); u.subs < 20 && u.low <= 99*mib {
			t.Errorf("a request for all free quota left the user with %d subscriptions and %d bytes: %v", u.subs, u.low, err)
		}
	})
}

// A link's request is reduced to the free quota, while an operator's is refused. Released quota goes to the next
// request, and a replacement inherits the quota of the subscription that it replaces.
func TestUserCapsReduceLimits(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		rule := model.UserRule{Name: "anna", MaxBytes: 10 * mib}
		c.capUsers(model.UserPolicy{Users: []model.UserRule{rule}, DefaultUser: model.UserCaps{MaxSubscriptions: 3}})
		open := func(name, address string, mibs uint64) (uint64, error) {
			in := attachRequest(name, address, c.routers[0])
			in.Limits = model.Limits{MaxBytes: mibs * mib}.Encode()
			out, err := callMeta[*pb.OpenResponse](c.sim, c.client, in)
			if err != nil {
				return 0, err
			}
			return rpc.Limits(out.Limits).MaxBytes / mib, nil
		}
		wantGrant := func(name, address string, requested, want uint64) {
			t.Helper()
			if got, err := open(name, address, requested); err != nil || got != want {
				t.Errorf("%s requested %d MiB: got %d (%v), want %d", name, requested, got, err, want)
			}
		}
		wantGrant("one", "a", 7, 7)
		_, err := c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: "anna", Name: "op", Address: "a", Limits: model.Limits{MaxBytes: 4 * mib}.Encode()})
		wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "10485760 bytes in total (max-bytes under users in the policy), of which 3145728 are left")
		wantGrant("two", "a", 5, 3)
		_, err = open("three", "a", 1)
		wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "of which 0 are left")
		wantGrant("one", "b", 8, 7) // replaces the subscription on a
		_, err = c.meta.Set(c.ctx, &pb.SetLimitsRequest{Ref: &pb.SubscriptionRef{Name: "c/two", AnyOwner: true}, Limits: model.Limits{MaxBytes: 4 * mib}.Encode()})
		wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "of which 3145728 are left")
		if _, err := c.meta.Set(c.ctx, &pb.SetLimitsRequest{Ref: &pb.SubscriptionRef{Name: "c/one", AnyOwner: true}, Limits: model.Limits{MaxBytes: 6 * mib}.Encode()}); err != nil {
			t.Error(err)
		}
		wantGrant("two", "a", 5, 4)
		// A lower cap shrinks no subscription. A higher one grants what was requested.
		for _, step := range []struct{ cap, one, two uint64 }{{1, 6, 4}, {20, 6, 5}} {
			rule.MaxBytes = step.cap * mib
			next := model.Policy{Users: []model.UserRule{rule}, DefaultUser: model.UserCaps{MaxSubscriptions: 3}}
			list, err := c.meta.List(c.ctx, &pb.ListSubscriptionsRequest{AnyOwner: true})
			if err != nil {
				t.Fatal(err)
			}
			c.capUsers(next.UserPolicy)
			preview := PreviewLimits(next.WithBuiltinSizes(), list.Subscriptions)
			c.until(fmt.Sprintf("the limits are adjusted to a cap of %d MiB", step.cap), func() bool {
				one, _ := c.machine().find(&pb.Identity{Owner: "anna", ContainerId: "c", LinkName: "one"})
				two, _ := c.machine().find(&pb.Identity{Owner: "anna", ContainerId: "c", LinkName: "two"})
				for i := range list.Subscriptions {
					if s := c.machine().sub(list.Subscriptions[i].Id); s != nil && s.State == Active && s.Limits != preview[i] {
						return false
					}
				}
				return one.Limits.MaxBytes == step.one*mib && two.Limits.MaxBytes == step.two*mib
			})
		}
		for i := range 4 {
			_, err := c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: "bela", Name: fmt.Sprint("b", i), Address: "a"})
			if i < 3 && err != nil {
				t.Error(err)
			} else if i == 3 {
				wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, `user "bela" holds 3, and its cap max-subscriptions is 3`)
			}
		}
	})
}

// Deleted subscriptions are purged, oldest first, when their owner needs the quota. An undelete restores the full
// limits or fails.
func TestUserCapsPurgeDeletedSubscriptions(t *testing.T) {
	inCluster(t, 1, func(c *Config) { c.UndeleteWindow = 10 * time.Minute }, func(t *testing.T, c *cluster) {
		c.capUsers(model.UserPolicy{DefaultUser: model.UserCaps{MaxBytes: 10 * mib}})
		create := func(name string, mibs uint64) {
			t.Helper()
			if _, err := c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: "anna", Name: name, Address: "a", Limits: model.Limits{MaxBytes: mibs * mib}.Encode()}); err != nil {
				t.Fatal(err)
			}
		}
		for _, name := range []string{"one", "two", "three"} {
			create(name, 3)
			if err := c.meta.Drop(c.ctx, &pb.SubscriptionRef{Name: name, Owner: "anna"}); err != nil {
				t.Fatal(err)
			}
		}
		create("four", 4)
		deleted := func() (names []string) {
			for _, s := range c.machine().deletedSubs() {
				names = append(names, s.Name())
			}
			return names
		}
		c.until("the oldest deleted subscription is purged", func() bool { return fmt.Sprint(deleted()) == "[two three]" })
		if _, err := c.meta.Undelete(c.ctx, &pb.UndeleteRequest{Ref: &pb.SubscriptionRef{Name: "two", Owner: "anna"}}); err != nil {
			t.Error(err)
		}
		create("five", 3)
		_, err := c.meta.Undelete(c.ctx, &pb.UndeleteRequest{Ref: &pb.SubscriptionRef{Name: "three", Owner: "anna"}})
		wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "0 are left")
	})
}
