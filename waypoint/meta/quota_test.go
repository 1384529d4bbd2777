package meta

import (
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

const mib = 1 << 20

func (c *cluster) capUsers(u model.UserPolicy) {
	c.t.Helper()
	if _, err := c.meta.SetPolicy(c.ctx, PolicyRequest{Policy: model.Policy{UserPolicy: u}}); err != nil {
		c.t.Fatal(err)
	}
}

// Subscriptions of a user are made, changed and removed at once, by links and operators: the caps hold at any time, and what fits is taken.
func TestTheCapsOfAUserHoldWhateverComesAtOnce(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		c.capUsers(model.UserPolicy{Users: []model.UserRule{{Name: "anna", UserCaps: model.UserCaps{MaxSubscriptions: 20, MaxBytes: 100 * mib}}}})
		c.mu.Lock()
		c.after = func(m *Machine) {
			if u := m.usageOf("anna"); u.subs > 20 || u.high > 0 || u.low > 100*mib {
				t.Errorf("she has %d subscriptions, with %d bytes", u.subs, u.low)
			}
		}
		c.mu.Unlock()
		var wg sync.WaitGroup
		for i := range 60 {
			wg.Go(func() {
				rnd := rand.New(rand.NewPCG(uint64(i), 1))
				for range 20 {
					name, limits := fmt.Sprint("n", rnd.IntN(30)), model.Limits{MaxBytes: uint64(1+rnd.IntN(20)) * mib}
					ref := Ref{Name: name, AnyOwner: true}
					switch rnd.IntN(5) {
					case 0, 1:
						in := attachRequest("l", "a", c.routers[0])
						in.Identity, in.Limits = &pb.Identity{Owner: "anna", Name: name}, limits
						ask[rpc.OpenResponse](c.sim, c.client, rpc.OpOpen, in)
					case 2:
						c.meta.Create(c.ctx, CreateRequest{Owner: "anna", Name: name, Address: "a", Limits: limits})
					case 3:
						c.meta.Set(c.ctx, SetRequest{Ref: ref, Limits: limits})
					case 4:
						c.meta.Drop(c.ctx, ref)
					}
				}
			})
		}
		wg.Wait()
		last := attachRequest("last", "a", c.routers[0])
		last.Limits.MaxBytes = 100 * mib
		_, err := ask[rpc.OpenResponse](c.sim, c.client, rpc.OpOpen, last)
		if u := c.machine().usageOf("anna"); u.subs < 20 && u.low <= 99*mib {
			t.Errorf("she wants all that there is, and has %d subscriptions with %d bytes: %v", u.subs, u.low, err)
		}
	})
}

// A link gets what is left, an operator hears what there is; what is given back goes to who asks next; another address takes its subscription's place.
func TestWhatTheCapsOfAUserLeave(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		rule := model.UserRule{Name: "anna", UserCaps: model.UserCaps{MaxBytes: 10 * mib}}
		c.capUsers(model.UserPolicy{Users: []model.UserRule{rule}, DefaultUser: model.UserCaps{MaxSubscriptions: 3}})
		open := func(name, address string, mibs uint64) (uint64, error) {
			in := attachRequest(name, address, c.routers[0])
			in.Limits.MaxBytes = mibs * mib
			out, err := ask[rpc.OpenResponse](c.sim, c.client, rpc.OpOpen, in)
			if err != nil {
				return 0, err
			}
			return out.Limits.MaxBytes / mib, nil
		}
		gets := func(name, address string, wants, want uint64) {
			t.Helper()
			if got, err := open(name, address, wants); err != nil || got != want {
				t.Errorf("%s asks for %d MiB and gets %d (%v), want %d", name, wants, got, err, want)
			}
		}
		gets("one", "a", 7, 7)
		_, err := c.meta.Create(c.ctx, CreateRequest{Owner: "anna", Name: "op", Address: "a", Limits: model.Limits{MaxBytes: 4 * mib}})
		wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "10485760 bytes together (max-bytes of users in the policy), of which 3145728 are left")
		gets("two", "a", 5, 3)
		_, err = open("three", "a", 1)
		wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "of which 0 are left")
		gets("one", "b", 8, 7) // the one on a ends
		_, err = c.meta.Set(c.ctx, SetRequest{Ref: Ref{Name: "c/two", AnyOwner: true}, Limits: model.Limits{MaxBytes: 4 * mib}})
		wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "of which 3145728 are left")
		if _, err := c.meta.Set(c.ctx, SetRequest{Ref: Ref{Name: "c/one", AnyOwner: true}, Limits: model.Limits{MaxBytes: 6 * mib}}); err != nil {
			t.Error(err)
		}
		gets("two", "a", 5, 4)
		// What the policy says next holds for who comes. A lower cap takes nothing away; a higher one gives what was asked for.
		for _, step := range []struct{ cap, one, two uint64 }{{1, 6, 4}, {20, 6, 5}} {
			rule.MaxBytes = step.cap * mib
			next := model.Policy{UserPolicy: model.UserPolicy{Users: []model.UserRule{rule}, DefaultUser: model.UserCaps{MaxSubscriptions: 3}}}
			list, err := c.meta.List(c.ctx, ListRequest{AnyOwner: true})
			if err != nil {
				t.Fatal(err)
			}
			c.capUsers(next.UserPolicy)
			gives := Follow(&next, list.Subscriptions)
			c.until(fmt.Sprintf("the subscriptions have followed a cap of %d MiB", step.cap), func() bool {
				one, _ := c.machine().find(&pb.Identity{ContainerId: "c", LinkName: "one"})
				two, _ := c.machine().find(&pb.Identity{ContainerId: "c", LinkName: "two"})
				for i := range list.Subscriptions {
					if s := c.machine().sub(list.Subscriptions[i].ID); s != nil && s.State == Active && s.Limits != gives[i] {
						return false
					}
				}
				return one.Limits.MaxBytes == step.one*mib && two.Limits.MaxBytes == step.two*mib
			})
		}
		for i := range 4 {
			_, err := c.meta.Create(c.ctx, CreateRequest{Owner: "bela", Name: fmt.Sprint("b", i), Address: "a"})
			if i < 3 && err != nil {
				t.Error(err)
			} else if i == 3 {
				wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, `the user "bela" may have 3 durable subscriptions`)
			}
		}
	})
}

// What was deleted and can come back counts to a user's caps: it goes for good when there is no room for it any more, the first one first. Who comes back has all its
// limits, or stays away.
func TestDeletedSubscriptionsAreWithinTheCapsOfAUser(t *testing.T) {
	inCluster(t, 1, func(c *Config) { c.UndeleteWindow = 10 * time.Minute }, func(t *testing.T, c *cluster) {
		c.capUsers(model.UserPolicy{DefaultUser: model.UserCaps{MaxBytes: 10 * mib}})
		create := func(name string, mibs uint64) {
			t.Helper()
			if _, err := c.meta.Create(c.ctx, CreateRequest{Owner: "anna", Name: name, Address: "a", Limits: model.Limits{MaxBytes: mibs * mib}}); err != nil {
				t.Fatal(err)
			}
		}
		for _, name := range []string{"one", "two", "three"} {
			create(name, 3)
			if err := c.meta.Drop(c.ctx, Ref{Name: name, Owner: "anna"}); err != nil {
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
		c.until("the oldest is gone for good", func() bool { return fmt.Sprint(deleted()) == "[two three]" })
		if _, err := c.meta.Undelete(c.ctx, UndeleteRequest{Ref: Ref{Name: "two", Owner: "anna"}}); err != nil {
			t.Error(err)
		}
		create("five", 3)
		_, err := c.meta.Undelete(c.ctx, UndeleteRequest{Ref: Ref{Name: "three", Owner: "anna"}})
		wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "0 are left")
	})
}
