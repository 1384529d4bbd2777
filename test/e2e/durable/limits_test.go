//go:build e2e

package durable

import (
	"context"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/client"
)

// wantGapCause checks that a delivery reports a gap with the given cause and size.
func wantGapCause(t *testing.T, m *goamqp.Message, cause string, messages uint64) {
	t.Helper()
	if g := client.GapOf(m); g == nil || g.Messages != messages || g.Causes[client.Cause(cause)] != messages {
		t.Errorf("%v has gap %+v, want %d %s", m.Properties.MessageID, g, messages, cause)
	}
}

// A message is dropped after three failures, and an unsettled one is redelivered after the ack timeout, across a leader
// change. A late release changes nothing, and redeliveries come before new messages.
func TestMaxDeliveriesDropsAndAckTimeoutRedelivers(t *testing.T) {
	ctx := context.Background()
	s := beginIsolated(t)
	orders := s.Name("orders")
	sub := s.Subscribe("billing", s.Cluster.Nodes[0], actor.Subscription{Address: orders, Limits: map[string]any{plainamqp.PropMaxDeliveries: 3, plainamqp.PropAckTimeout: 2500}})
	if p := sub.Properties(); p[plainamqp.PropMaxDeliveries] != uint64(3) || p[plainamqp.PropAckTimeout] != uint64(2500) {
		t.Errorf("attached with %v", p)
	}
	sub.Record.MayRepeat()
	sub.Record.MayMiss()
	sub.Leave()
	leader := s.LeaderOf(sub.Name())
	others := s.Cluster.Others(leader)
	s.Publish("shop", others[1], orders, actor.Load{Count: 4}).Wait()
	h := s.AttachManual(sub, others[0])
	fails := h.Next()
	wantMessage(t, fails, "shop/0", true, 0)
	unsettled := h.Next()
	wantMessage(t, unsettled, "shop/1", true, 0)
	for i := range 3 {
		if i == 2 {
			s.Step("node %s, which leads, is killed", leader.Name)
			leader.Kill()
		}
		if err := h.ModifyMessage(ctx, fails, &goamqp.ModifyMessageOptions{DeliveryFailed: true}); err != nil {
			t.Fatal(err)
		}
		if i < 2 {
			fails = h.Next()
			wantMessage(t, fails, "shop/0", false, uint32(i+1))
		}
	}
	s.Eventually(func() bool {
		show := s.MustShow(others[1], sub.Name())
		return show.AttachedNode != "" && show.Dropped == 1 && show.InFlight == 0
	}, func() string { return "the ack timeout has not fired" })
	s.Step("the ack timeout has fired")
	again := h.Next()
	wantMessage(t, again, "shop/1", false, 1)
	wantGapCause(t, again, "max-deliveries", 1)
	if err := h.ReleaseMessage(ctx, unsettled); err != nil {
		t.Errorf("late outcome: %v", err)
	}
	if err := h.RejectMessage(ctx, again, nil); err != nil {
		t.Fatal(err)
	}
	h.Take(2)
	h.Leave()
	s.Eventually(func() bool { return s.MustShow(others[1], sub.Name()).Messages == 0 }, func() string { return "the backlog is not empty" })
	wantCounts(t, s.MustShow(others[1], sub.Name()), 4, 2, 2, 0, map[string]uint64{"max-deliveries": 1, "rejected": 1})
	s.End()
}

// Two detached subscriptions overflow across a leader change, one with drop-newest and one with suspend. Both retain
// exactly the first 100 messages and report one gap. The first resumes when it is consumed, and the second when the
// operator resumes it.
func TestG06DropNewestAndSuspendKeepTheOldestMessages(t *testing.T) {
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	limited := func(overflow string) *actor.Subscriber {
		return s.Subscribe(overflow, nodes[0], actor.Subscription{Address: orders, MayDrop: true, Limits: map[string]any{plainamqp.PropMaxMessages: 100, plainamqp.PropOverflow: overflow}})
	}
	newest, suspended := limited("drop-newest"), limited("suspend")
	newest.Leave()
	suspended.Leave()
	leader := s.LeaderOf(newest.Name())
	others := s.Cluster.Others(leader)
	shop := s.Publish("shop", others[0], orders, actor.Load{Count: 3000, Window: 100})
	shop.More(500)
	s.Step("node %s, which leads, is killed", leader.Name)
	leader.Kill()
	shop.Wait()
	wantCounts(t, s.MustShow(others[1], newest.Name()), 3000, 0, 2900, 100, map[string]uint64{"max-messages": 2900})
	wantCounts(t, s.MustShow(others[1], suspended.Name()), 3000, 0, 2900, 100, map[string]uint64{"suspended": 2900})
	s.Eventually(func() bool {
		out, err := others[1].Command("subscription", "ls", "--risk")
		return err == nil && strings.Contains(out, newest.Name()) && strings.Contains(out, suspended.Name())
	}, func() string { return "ls --risk does not list the full subscriptions" })

	newest.Attach(others[0])
	newest.Until(100)
	newest.WaitEmpty()
	suspended.Attach(others[1])
	suspended.Until(100)
	suspended.WaitEmpty()
	s.Publish("second", others[0], orders, actor.Load{Count: 50}).Wait()
	newest.CatchUp()
	wantGaps(t, newest, 2900)
	command(t, others[0], "suspended by its limit", "subscription", "why", suspended.Name())
	command(t, others[0], suspended.Name(), "subscription", "resume", suspended.Name())
	s.Publish("third", others[0], orders, actor.Load{Count: 50}).Wait()
	newest.CatchUp()
	suspended.CatchUp()
	wantGaps(t, suspended, 2950)
	if n, m := newest.Record.Len(), suspended.Record.Len(); n != 200 || m != 150 {
		t.Errorf("they got %d and %d messages, want 200 and 150", n, m)
	}
	s.End()
}

// A subscription is removed after expires-after without a link. One without the limit stays, and so does an attached
// one, even if meta has no leader for longer than the limit.
func TestExpiresAfterRemovesOnlyDetachedSubscriptions(t *testing.T) {
	s := beginIsolated(t)
	leader := s.Cluster.Leader(0, actor.Timeout)
	nodes := s.Cluster.Others(leader)
	orders := s.Name("orders")
	expiring := s.Subscribe("goes", nodes[0], actor.Subscription{Address: orders, Limits: map[string]any{plainamqp.PropExpiresAfter: 500}})
	stays := s.Subscribe("stays", nodes[1], actor.Subscription{Address: orders})
	attached := s.Subscribe("there", nodes[0], actor.Subscription{Address: orders, Limits: map[string]any{plainamqp.PropExpiresAfter: 500}})
	stays.Leave()
	expiring.Leave()
	s.Step("node %s, which leads meta, is killed", leader.Name)
	leader.Kill()
	wantGone(s, expiring.Name())
	command(t, nodes[1], stays.Name(), "subscription", "ls", "--idle", "0s")
	s.Publish("shop", nodes[0], orders, actor.Load{Count: 10}).Wait()
	stays.Attach(nodes[0])
	stays.CatchUp()
	attached.CatchUp()
	expiring.Record.MayMiss()
	s.End()
}

// A user's subscriptions share that user's cap: the second gets the remainder, and the third is refused. Other users
// are unaffected. This holds at every node and under a new leader.
func TestSubscriptionsOfAUserShareItsCap(t *testing.T) {
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	var before admin.PolicyDocument
	if err := nodes[0].Get(admin.PathPolicy, &before); err != nil {
		t.Fatal(err)
	}
	apply := func(p admin.PolicyDocument) {
		t.Helper()
		p.Version = ""
		if _, err := nodes[1].API().SetPolicy(t.Context(), admin.SetPolicyRequest{Policy: p}); err != nil {
			t.Fatal(err)
		}
	}
	next := before
	next.UserPolicy.Users = []model.UserRule{{Name: "carol", MaxBytes: 10 << 20}}
	apply(next)
	defer apply(before)
	carol, bob := actor.User{Name: "carol", Password: "secret-c"}, actor.User{Name: "bob", Password: "secret-b"}
	subscribe := func(name string, u actor.User, n *cluster.Node, want uint64) *actor.Subscriber {
		t.Helper()
		sub := s.Subscribe(name, n, actor.Subscription{Address: orders, User: u, Limits: map[string]any{plainamqp.PropMaxBytes: 6 << 20}})
		if got := sub.Properties()[plainamqp.PropMaxBytes]; got != want {
			t.Errorf("%s has max-bytes %v, want %d", name, got, want)
		}
		return sub
	}
	first, second := subscribe("first", carol, nodes[0], 6<<20), subscribe("second", carol, nodes[1], 4<<20)
	subscribe("other", bob, nodes[1], 6<<20).Leave()
	first.Leave()
	second.Leave()
	leader := s.Cluster.Leader(0, actor.Timeout)
	s.Step("restart meta's leader, node %s", leader.Name)
	leader.Kill()
	leader.Restart()
	s.Cluster.WaitReady(actor.Timeout)
	wantAttachError(t, nodes[2], carol, s.Name("third"), orders, goamqp.ErrCondResourceLimitExceeded)
	first.Attach(nodes[1])
	first.Unsubscribe()
	third := subscribe("third", carol, nodes[2], 6<<20)
	third.Leave()
	for _, sub := range []*actor.Subscriber{second, third} { // free the user's quota
		s.Remove(nodes[0], sub.Name())
	}
}
