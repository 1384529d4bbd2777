package meta

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// beforeAndAfterUpgrade runs a test in a cluster at feature level 2. finishUpgrade raises the level to 3.
func beforeAndAfterUpgrade(t *testing.T, test func(t *testing.T, c *cluster, finishUpgrade func())) {
	var level atomic.Uint32
	level.Store(storage.ExchangesLevel)
	inCluster(t, 1, func(c *Config) { c.FeatureLevel = level.Load }, func(t *testing.T, c *cluster) {
		test(t, c, func() { level.Store(storage.SafeDefaultsLevel) })
	})
}

func (c *cluster) tryOpen(in *pb.OpenRequest) error {
	_, err := callMeta[*pb.OpenResponse](c.sim, c.client, in)
	return err
}

// closeLink sends what a router sends when a client has closed a link without asking for a removal.
func (c *cluster) closeLink(link *pb.OpenResponse) error {
	_, err := c.client.CallLeader(c.ctx, rpc.MetaGroup, &pb.RemoveRequest{Sub: link.Sub, Owner: "anna", Gen: link.Gen, OnlyClosed: true})
	return err
}

func (c *cluster) awaitExpiresAfter(link *pb.OpenResponse, want time.Duration) {
	c.t.Helper()
	c.until("expires-after is "+want.String(), func() bool { return c.machine().sub(link.Sub).Limits.ExpiresAfter() == want })
}

func TestG19ClosingALinkKeepsItsSubscription(t *testing.T) {
	beforeAndAfterUpgrade(t, func(t *testing.T, c *cluster, finishUpgrade func()) {
		request := func(name string) *pb.OpenRequest {
			in := attachRequest(name, "orders", c.routers[0])
			in.FeatureLevel = pb.FeatureLevel
			return in
		}
		early, link := c.open(request("early")), c.open(request("billing"))
		if err := c.closeLink(early); err != nil {
			t.Fatal(err)
		}
		c.until("the close has deleted the subscription", func() bool {
			s := c.machine().sub(early.Sub)
			return s == nil || s.State.ended()
		})

		finishUpgrade()
		wantRefused(t, c.closeLink(link), rpc.CondKept, "is kept") // although the link attached before the upgrade
		c.awaitExpiresAfter(link, requestedEndExpiry)
		if version := c.machine().sub(link.Sub).record().MinVersion; version != storage.SafeDefaultsLevel {
			t.Errorf("the record has the version %d", version)
		}

		t.Log("the next link takes the request back, and the earlier link cannot repeat it")
		again := request("billing")
		again.MayDisplace = link.Link
		if next := c.open(again); next.Sub != link.Sub || next.KeepOnClose {
			t.Errorf("got %v", next)
		}
		wantRefused(t, c.closeLink(link), rpc.CondKept, "is kept")
		c.awaitExpiresAfter(link, 0)

		if old := c.open(attachRequest("old", "orders", c.routers[0])); !old.KeepOnClose {
			t.Error("a router of the previous release would delete the subscription")
		}
	})
}

func TestG19DurableAloneGetsASubscriptionThatExpires(t *testing.T) {
	beforeAndAfterUpgrade(t, func(t *testing.T, c *cluster, finishUpgrade func()) {
		request := func(name string, limits model.Limits) *pb.OpenRequest {
			in := attachRequest(name, "orders", c.routers[0])
			in.Terminus, in.Limits = &pb.Terminus{Durable: 2, ExpiryPolicy: "session-end"}, limits.Encode()
			return in
		}
		finishUpgrade()
		c.awaitExpiresAfter(c.open(request("billing", model.Limits{})), requestedEndExpiry)
		c.awaitExpiresAfter(c.open(request("forever", model.Limits{ExpiresAfterMS: model.Unlimited})), 0)
		c.awaitExpiresAfter(c.open(request("month", model.Limits{ExpiresAfterMS: days(30)})), 30*24*time.Hour)

		create := &pb.CreateSubscriptionRequest{Owner: "anna", Name: "c/audit", Address: "orders"}
		if _, err := callMeta[*pb.SubscriptionInfo](c.sim, c.client, create); err != nil {
			t.Fatal(err)
		}
		if got := c.open(request("audit", model.Limits{})).Terminus; got.EndRequested || got.ExpiryPolicy != "never" {
			t.Errorf("the link has changed an operator's subscription to %v", got)
		}
	})
}

func TestG19RoutersLearnOfTheFinishedUpgrade(t *testing.T) {
	beforeAndAfterUpgrade(t, func(t *testing.T, c *cluster, finishUpgrade func()) {
		r := c.routers[0]
		received := func() string { return inspect(r, func() string { return r.policy }) }
		_, stored := c.machine().Policy()
		c.until("the router has the stored policy", func() bool { return received() == string(stored) })

		finishUpgrade()
		c.until("the router of the idle cluster has a new policy", func() bool { return received() != string(stored) })
		policy, err := model.DecodePolicy([]byte(received()))
		if err != nil || !policy.KeepsBacklogs() {
			t.Fatalf("the policy is not marked: %v", err)
		}
		if string(policy.Encode()) != received() {
			t.Error("the router would neither persist the mark nor pass it to its edges")
		}
	})
}

func TestG19LeaderThatHasNotHeardOfTheLevelKeepsBacklogs(t *testing.T) {
	var heard atomic.Uint32
	heard.Store(storage.SafeDefaultsLevel)
	inCluster(t, 1, func(c *Config) { c.FeatureLevel = heard.Load }, func(t *testing.T, c *cluster) {
		link := c.open(attachRequest("billing", "orders", c.routers[0]))
		heard.Store(storage.ExchangesLevel)
		wantRefused(t, c.closeLink(link), rpc.CondKept, "is kept")
	})
}

func TestG19AttachWithoutALifetimeCancelsTheRequestedEnd(t *testing.T) {
	beforeAndAfterUpgrade(t, func(t *testing.T, c *cluster, finishUpgrade func()) {
		finishUpgrade()
		for name, change := range map[string]func(*pb.OpenRequest){
			"no source":        func(in *pb.OpenRequest) { in.Address, in.KeepSelector = "", true },
			"default lifetime": func(in *pb.OpenRequest) { in.Terminus = &pb.Terminus{ExpiryPolicy: "session-end"} },
		} {
			in := attachRequest(name, "orders", c.routers[0])
			link := c.open(in)
			wantRefused(t, c.closeLink(link), rpc.CondKept, "is kept")
			c.awaitExpiresAfter(link, requestedEndExpiry)

			// JMS's unsubscribe only looks the subscription up, which is no sign that the subscription is wanted.
			found, err := callMeta[*pb.LookupResponse](c.sim, c.client, &pb.LookupRequest{Identity: in.Identity})
			if err != nil || !found.Terminus.EndRequested {
				t.Errorf("%s: the lookup found %v, %v", name, found, err)
			}

			in.MayDisplace = link.Link
			change(in)
			if got := c.open(in).Terminus; got.EndRequested || got.ExpiryPolicy != "never" {
				t.Fatalf("%s: got the terminus %v", name, got)
			}
			c.awaitExpiresAfter(link, 0)
		}
	})
}

func TestG19WorkerGetsNoSubscriptionOnAQueue(t *testing.T) {
	beforeAndAfterUpgrade(t, func(t *testing.T, c *cluster, finishUpgrade func()) {
		if _, err := callMeta[*pb.OpenQueueResponse](c.sim, c.client, &pb.OpenQueueRequest{Address: "jobs", AutoCreate: true}); err != nil {
			t.Fatal(err)
		}
		early := c.open(attachRequest("early", "jobs", c.routers[0]))

		finishUpgrade()
		wantRefused(t, c.tryOpen(attachRequest("worker", "jobs", c.routers[0])), rpc.CondNoSubscription, "is a queue")
		for name, change := range map[string]func(*pb.OpenRequest){
			"early":  func(in *pb.OpenRequest) { in.MayDisplace = early.Link },
			"named":  func(in *pb.OpenRequest) { in.Identity.Name = "audit" },
			"shared": func(in *pb.OpenRequest) { in.Identity.Shared = true },
			"topic":  func(in *pb.OpenRequest) { in.Terminus.Capabilities = []string{"topic"} },
		} {
			in := attachRequest(name, "jobs", c.routers[0])
			change(in)
			if err := c.tryOpen(in); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		}
	})
}

func TestG19HandOverNeedsLevelThreeAndLowersNoLimit(t *testing.T) {
	beforeAndAfterUpgrade(t, func(t *testing.T, c *cluster, finishUpgrade func()) {
		handOver := func(id uint64, owner string) error {
			_, err := callMeta[*pb.SubscriptionInfo](c.sim, c.client, &pb.EditSubscriptionRequest{Id: id, Address: "orders", Owner: owner})
			return err
		}
		create := &pb.CreateSubscriptionRequest{Owner: "anna", Name: "billing", Address: "orders"}
		create.Limits = model.Limits{MaxBytes: 2 << 30}.Encode()
		s, err := callMeta[*pb.SubscriptionInfo](c.sim, c.client, create)
		if err != nil {
			t.Fatal(err)
		}
		wantRefused(t, handOver(s.Id, "bert"), amqp.ErrCondNotAllowed, "feature level 3")

		finishUpgrade()
		policy := model.Policy{UserPolicy: model.UserPolicy{Users: []model.UserRule{{Name: "small", UserCaps: model.UserCaps{MaxBytes: 1 << 30}}}}}
		if _, err := callMeta[*pb.PolicyResponse](c.sim, c.client, &pb.SetPolicyRequest{Policy: policy.Encode()}); err != nil {
			t.Fatal(err)
		}
		wantRefused(t, handOver(s.Id, "small"), amqp.ErrCondResourceLimitExceeded, "are limited to")
		unbounded := c.open(attachRequest("audit", "orders", c.routers[0]))
		c.until("the backlog is unbounded", func() bool { return c.machine().sub(unbounded.Sub).Limits.MaxBytes == model.Unlimited })
		wantRefused(t, handOver(unbounded.Sub, "small"), amqp.ErrCondPreconditionFailed, "would lower the limits")
		wantGranted(t, handOver(s.Id, "bert"))
		if got := c.machine().sub(s.Id); got.Identity.Owner != "bert" || got.Limits.MaxBytes != 2<<30 {
			t.Errorf("got %+v", got)
		}
	})
}
