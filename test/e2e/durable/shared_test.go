//go:build e2e

package durable

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// jmsShared returns the attach of a shared consumer of Qpid JMS. A global one has no client ID.
func jmsShared(link, address string, durable, global bool) amqp.Attach {
	source := &amqp.Source{
		Address: address, ExpiryPolicy: amqp.ExpireLinkDetach, Capabilities: []amqp.Symbol{"topic", "shared"},
		DefaultOutcome: amqp.Modified{DeliveryFailed: true},
		Outcomes:       []amqp.Symbol{amqp.OutcomeAccepted, amqp.OutcomeRejected, amqp.OutcomeReleased, amqp.OutcomeModified},
	}
	if durable {
		source.Durable, source.ExpiryPolicy, source.DistributionMode = amqp.DurabilityUnsettledState, amqp.ExpireNever, "copy"
	}
	if global {
		source.Capabilities = append(source.Capabilities, "global")
	}
	return amqp.Attach{Name: link, Source: source, Target: &amqp.Target{}, DesiredCapabilities: []amqp.Symbol{"SHARED-SUBS"}}
}

// lookupGlobal sends the attach with which Qpid JMS unsubscribes if it has no client ID.
func (r *raw) lookupGlobal(name string) *rawLink {
	r.t.Helper()
	return r.attach(amqp.Attach{Name: name + "|global", Target: &amqp.Target{}, DesiredCapabilities: []amqp.Symbol{"shared", "global"}}, 0)
}

// sharedByProperty attaches to a shared subscription as a client does that is not JMS.
func (r *raw) sharedByProperty(name, address string, credit uint32, more map[amqp.Symbol]any) (*rawLink, *amqp.Attach) {
	r.t.Helper()
	properties := map[amqp.Symbol]any{plainamqp.PropSubscription: name, plainamqp.PropShared: true}
	maps.Copy(properties, more)
	l := r.attach(amqp.Attach{Name: name, Source: &amqp.Source{Address: address}, Target: &amqp.Target{}, Properties: properties}, credit)
	return l, l.wantAttached()
}

func wantSubscription(s *actor.Scenario, n *cluster.Node, name string, ok func(admin.Subscription) bool) {
	s.T.Helper()
	var got admin.Subscription
	s.Eventually(func() bool {
		var err error
		got, err = s.Show(n, name)
		return err == nil && ok(got)
	}, func() string { return fmt.Sprintf("unexpected subscription %+v", got) })
}

func TestJMSConsumersShareADurableSubscription(t *testing.T) {
	t.Parallel()
	s := begin(t)
	testSharedDurable(t, s, s.Cluster.Nodes[0], s.Cluster.Nodes[1])
}

func testSharedDurable(t *testing.T, s *actor.Scenario, nodeA, nodeB *cluster.Node) {
	member := s.Cluster.Nodes[2]
	orders, name := s.Name("orders"), s.Name("workers")
	a, b := dialRaw(t, nodeA, s.Name("a")), dialRaw(t, nodeB, s.Name("b"))
	first := a.attach(jmsShared(name+"|global", orders, true, true), 1)
	response := first.wantAttached()
	wantSource(t, response.Source, orders)
	if got := fmt.Sprint(response.Source.Capabilities, response.OfferedCapabilities); got != "[topic shared global] [SHARED-SUBS]" {
		t.Errorf("got capabilities %s", got)
	}
	second := b.attach(jmsShared(name+"|global2", orders, true, true), 1)
	second.wantAttached()
	s.Publish("shop", member, orders, actor.Load{Count: 3}).Wait()
	fromA, fromB := first.next(), second.next()
	if fromA.Properties.MessageID == fromB.Properties.MessageID {
		t.Fatalf("both consumers got %v", fromA.Properties.MessageID)
	}
	if got := s.MustShow(member, name); !got.Shared || got.Consumers != 2 || got.InFlight != 2 {
		t.Errorf("unexpected subscription %+v", got)
	}

	s.Step("while it is in use, nothing removes, replaces or takes over the subscription")
	c := dialRaw(t, nodeA, s.Name("c"))
	c.lookupGlobal(name).wantRefused(amqp.ErrCondResourceLocked)
	c.attach(jmsShared(name+"|global", s.Name("other"), true, true), 0).wantRefused(amqp.ErrCondPreconditionFailed)
	c.named(name, orders, 0).wantRefused(amqp.ErrCondPreconditionFailed)
	fromA.Settle(amqp.Accepted{})
	first.detach(true, nil)
	fromB.Settle(amqp.Accepted{})
	second.detach(false, nil)
	wantCounts(t, s.MustShow(member, name), 3, 2, 0, 1, nil)

	s.Step("once it is unused, another address replaces it, and a lookup removes it")
	l := c.attach(jmsShared(name+"|global", s.Name("other"), true, true), 0)
	wantSource(t, l.wantAttached().Source, s.Name("other"))
	l.detach(false, nil)
	l = c.lookupGlobal(name)
	l.wantAttached()
	l.detach(true, nil)
	wantGone(s, name)
}

// With a client ID, the subscription belongs to the container. A volatile one has a name of its own, and is gone when the
// detach of its last link is answered.
func TestSharedVolatileSubscriptionEndsWithItsLastLink(t *testing.T) {
	t.Parallel()
	s := begin(t)
	testSharedVolatile(t, s, s.Cluster.Nodes[0])
}

func testSharedVolatile(t *testing.T, s *actor.Scenario, n *cluster.Node) {
	member := s.Cluster.Nodes[1]
	news, container := s.Name("strict.news"), s.Name("client")
	c := dialRaw(t, n, container)
	durable := c.attach(jmsShared("feed", news, true, false), 0)
	durable.wantAttached()
	attach := jmsShared("feed|volatile1", news, false, false)
	attach.Properties = map[amqp.Symbol]any{plainamqp.PropOverflow: "reject"}
	dialRaw(t, n, s.Name("strict")).attach(attach, 0).wantRefused(amqp.ErrCondInvalidField)
	attach.Properties = map[amqp.Symbol]any{plainamqp.PropMaxMessages: uint64(1)}
	first := c.attach(attach, 0)
	if source := first.wantAttached().Source; source.Durable != 0 || source.ExpiryPolicy != amqp.ExpireLinkDetach {
		t.Errorf("attached with source %+v", source)
	}
	second := c.attach(jmsShared("feed|volatile2", news, false, false), 0)
	second.wantAttached()
	p := s.Publish("desk", member, news, actor.Load{Count: 3})
	if p.Wait(); p.Accepted() != 3 {
		t.Errorf("a non-durable subscriber made the publisher fail (G9): %v", p.Refusal())
	}
	name := container + "/feed|volatile"
	first.detach(true, nil)
	if got := s.MustShow(member, name); !got.NonDurable || got.Limits.KeepsDropped() || got.Consumers != 1 || got.Messages != 1 {
		t.Errorf("unexpected subscription %+v", got)
	}
	second.detach(true, nil)
	if got, err := s.Show(member, name); err == nil {
		t.Errorf("the subscription has outlived its last link: %+v", got)
	}
	deleted, err := member.API().Subscriptions(t.Context(), admin.ListSubscriptionsRequest{Deleted: true})
	if err != nil || slices.ContainsFunc(deleted, func(d admin.Subscription) bool { return d.Name == name }) {
		t.Errorf("the subscription can be undeleted: %v", err)
	}
	wantCounts(t, s.MustShow(member, container+"/feed"), 3, 0, 0, 3, nil)
	if err := durable.Err(); err != nil {
		t.Errorf("the link of the durable subscription has ended: %v", err)
	}
}

// Replicas that can only close their links keep the subscription. It expires after the last one has left.
func TestSubscriptionSharedByPropertySurvivesLinkCloses(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes, orders, name := s.Cluster.Nodes, s.Name("orders"), s.Name("workers")
	a, b := dialRaw(t, nodes[0], "replica"), dialRaw(t, nodes[1], "replica")
	first, _ := a.sharedByProperty(name, orders, 0, nil)
	second, _ := b.sharedByProperty(name, orders, 0, map[amqp.Symbol]any{plainamqp.PropOnClose: "remove"})
	second.Link.Detach(true, nil)
	if d := second.wantDetached(); d.Err == nil || d.Err.Condition != amqp.ErrCondResourceLocked {
		t.Errorf("removing a subscription in use: got %v", d.Err)
	}
	_, err := nodes[2].Command("sub", orders, "--durable", name, "--shared", "--unsubscribe", "--idle", "1ms")
	if err == nil || !strings.Contains(err.Error(), "unsubscribe "+name+": ") || !strings.Contains(err.Error(), "(amqp:resource-locked)") {
		t.Errorf("sub --unsubscribe of a subscription in use: got %v", err)
	}
	first.detach(true, nil)
	s.MustShow(nodes[2], name)
	last, _ := a.sharedByProperty(name, orders, 0, map[amqp.Symbol]any{plainamqp.PropExpiresAfter: "1ms"})
	last.detach(true, nil)
	wantGone(s, name)
}

func TestConsumersShareAWildcardSubscription(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes, prefix := s.Cluster.Nodes, s.Name("events")
	a, b := dialRaw(t, nodes[0], "a"), dialRaw(t, nodes[1], "b")
	first, _ := a.sharedByProperty(s.Name("workers"), prefix+".#", 1, nil)
	second, _ := b.sharedByProperty(s.Name("workers"), prefix+".#", 1, nil)
	s.Publish("vm", nodes[2], prefix+".vm", actor.Load{Count: 1}).Wait()
	s.Publish("disk", nodes[2], prefix+".disk", actor.Load{Count: 1}).Wait()
	if x, y := first.next(), second.next(); x.Properties.MessageID == y.Properties.MessageID {
		t.Errorf("both consumers got %v", x.Properties.MessageID)
	}
}

// A lookup neither removes nor steals an exclusive subscription that has a link.
func TestUnsubscribeIsRefusedWhileInUse(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes, orders, container := s.Cluster.Nodes, s.Name("orders"), s.Name("client")
	a, b := dialRaw(t, nodes[0], container), dialRaw(t, nodes[1], container)
	l := a.durable("billing", orders, 1, nil)
	l.wantAttached()
	b.lookup("billing").wantRefused(amqp.ErrCondResourceLocked)

	s.Step("a link that attaches between the lookup and its close keeps the subscription too")
	l.detach(false, nil)
	lookup := b.lookup("billing")
	lookup.wantAttached()
	l = a.durable("billing", orders, 1, nil)
	l.wantAttached()
	lookup.Link.Detach(true, nil)
	if d := lookup.wantDetached(); d.Err == nil || d.Err.Condition != amqp.ErrCondResourceLocked {
		t.Errorf("got %v, want amqp:resource-locked", d.Err)
	}
	s.Publish("shop", nodes[2], orders, actor.Load{Count: 1}).Wait()
	l.take("shop/0")
}

func TestStandbyTakesOverFromTheSingleActiveConsumer(t *testing.T) {
	t.Parallel()
	s := begin(t)
	testSingleActive(t, s, s.Name("orders"), s.Cluster.Nodes[0], s.Cluster.Nodes[1], func() {})
}

// testSingleActive calls disturb while the first consumer is active and has a message.
func testSingleActive(t *testing.T, s *actor.Scenario, orders string, nodeA, nodeB *cluster.Node, disturb func()) {
	name, single := s.Name("ledger"), map[amqp.Symbol]any{plainamqp.PropMaxActiveConsumers: 1}
	a, b := dialRaw(t, nodeA, "a"), dialRaw(t, nodeB, "b")
	first, active := a.sharedByProperty(name, orders, 1, single)
	second, standby := b.sharedByProperty(name, orders, 10, single)
	if active.Properties[plainamqp.PropActive] != true || standby.Properties[plainamqp.PropActive] != false {
		t.Fatalf("attached with %v and %v", active.Properties, standby.Properties)
	}
	s.Publish("shop", nodeA, orders, actor.Load{Count: 3}).Wait()
	m := first.take("shop/0")[0]
	disturb()
	m.Settle(amqp.Accepted{})
	first.Link.SetCredit(1, nil)
	first.take("shop/1")
	wantSubscription(s, nodeA, name, func(got admin.Subscription) bool {
		return got.Standby == 1 && slices.Equal(got.ActiveNodes, []string{nodeA.Name})
	})
	a.Abort()
	second.take("shop/1", "shop/2")
	s.Eventually(func() bool { return second.FlowProperty(plainamqp.PropActive) == true },
		func() string { return "the standby was not told that it is active" })
}

// testGroups calls disturb between two rounds of messages, when nothing is in flight.
func testGroups(t *testing.T, s *actor.Scenario, orders string, nodes []*cluster.Node, disturb func()) {
	name := s.Name("workers")
	owners := map[string]*rawLink{}
	a, _ := dialRaw(t, nodes[0], "a").sharedByProperty(name, orders, 100, nil)
	b, _ := dialRaw(t, nodes[1], "b").sharedByProperty(name, orders, 100, nil)
	for _, groups := range []string{"uvwxyz", "zxvywu"} {
		for group := range strings.SplitSeq(groups, "") {
			if out, err := nodes[0].Command("pub", orders, "m", "--group-id", group); err != nil {
				t.Fatal(out, err)
			}
			s.Eventually(func() bool { return a.Queued()+b.Queued() > 0 }, func() string { return "no message" })
			c := a
			if a.Queued() == 0 {
				c = b
			}
			if owners[group] = cmp.Or(owners[group], c); owners[group] != c {
				t.Errorf("group %s has changed its consumer", group)
			}
			c.next().Settle(amqp.Accepted{})
			wantSubscription(s, nodes[0], name, func(got admin.Subscription) bool { return got.Messages == 0 })
		}
		disturb()
		disturb = func() {}
	}
}

func TestSharedSubscriptionsWorkAtAnEdgeAndAcrossFailures(t *testing.T) {
	testenv.SoakOnly(t)
	options := sharedCluster.Options
	options.Routers = []cluster.Router{{Name: "edge", To: []string{"a"}, Edge: true}}
	c := cluster.Start(t, options)
	edge := c.Named("edge")
	t.Run("durable", func(t *testing.T) { testSharedDurable(t, actor.Begin(t, c), edge, edge) })
	t.Run("volatile", func(t *testing.T) { testSharedVolatile(t, actor.Begin(t, c), edge) })
	t.Run("burst", func(t *testing.T) { testBurstAboveTheLimit(actor.Begin(t, c), edge) })
	t.Run("standby", func(t *testing.T) {
		s := actor.Begin(t, c)
		testSingleActive(t, s, s.Name("orders"), c.Nodes[1], edge, func() {})
	})
	withLeaderKill := func(name string, test func(t *testing.T, s *actor.Scenario, address string, others []*cluster.Node, kill func())) {
		t.Run(name, func(t *testing.T) {
			c.WaitBalanced(actor.Timeout)
			s := actor.Begin(t, c)
			leader := s.LeaderOf(s.Create(c.Nodes[0], s.Name("probe"), s.Name("orders"), model.Limits{}).Name)
			test(t, s, s.Name("orders"), c.Others(leader)[:2], leader.Kill)
			leader.Restart()
			c.WaitReady(actor.Timeout)
		})
	}
	withLeaderKill("standby, leader killed", func(t *testing.T, s *actor.Scenario, address string, others []*cluster.Node, kill func()) {
		testSingleActive(t, s, address, others[0], others[1], kill)
	})
	withLeaderKill("groups, leader killed", testGroups)
	t.Run("node killed", func(t *testing.T) {
		s := actor.Begin(t, c)
		news, orphan, kept := s.Name("news"), s.Name("orphan"), s.Name("kept")
		leader := s.LeaderOf(s.Create(c.Nodes[0], s.Name("probe"), news, model.Limits{}).Name)
		others := c.Others(leader)
		doomed, survivor := dialRaw(t, leader, "a"), dialRaw(t, others[0], "b")
		var doomedLinks []*rawLink
		for _, name := range []string{orphan, kept} {
			l := doomed.attach(jmsShared(name+"|global-volatile1", news, false, true), 1)
			l.wantAttached()
			doomedLinks = append(doomedLinks, l)
		}
		l := survivor.attach(jmsShared(kept+"|global-volatile1", news, false, true), 0)
		l.wantAttached()
		s.Publish("desk", others[0], news, actor.Load{Count: 1}).Wait()
		for _, l := range doomedLinks {
			l.take("desk/0")
		}
		leader.Kill()
		wantGone(s, orphan+"|volatile")
		l.Link.SetCredit(1, nil)
		l.take("desk/0")
	})
}
