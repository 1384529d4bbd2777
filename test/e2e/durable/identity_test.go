//go:build e2e

package durable

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Qpid JMS leaves a durable subscription with a non-closing detach, and unsubscribes by attaching with a null source
// and closing. Each step may go to a different node.
func TestJMSClientResumesAndUnsubscribesAtAnyNode(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes := s.Cluster.Nodes
	orders, container := s.Name("orders"), s.Name("client")
	name := container + "/billing"

	c := dialRaw(t, nodes[0], container)
	c.lookup("billing").wantRefused(amqp.ErrCondNotFound)
	l := c.durable("billing", orders, 10, func(src *amqp.Source) {
		src.DistributionMode = "copy"
		src.DefaultOutcome = amqp.Modified{DeliveryFailed: true}
		src.Outcomes = []amqp.Symbol{amqp.OutcomeAccepted, amqp.OutcomeRejected, amqp.OutcomeReleased, amqp.OutcomeModified}
		src.Capabilities = []amqp.Symbol{"topic"}
	})
	response := l.wantAttached()
	wantSource(t, response.Source, orders)
	if response.Source.DistributionMode != "copy" {
		t.Errorf("distribution-mode %q", response.Source.DistributionMode)
	}

	s.Publish("shop", nodes[1], orders, actor.Load{Count: 5}).Wait()
	messages := l.take("shop/0", "shop/1", "shop/2", "shop/3", "shop/4")
	for _, m := range messages[:3] {
		m.Settle(amqp.Accepted{})
	}
	l.detach(false, nil)
	wantCounts(t, s.MustShow(nodes[2], name), 5, 3, 0, 2, nil) // the detach response follows the commit of earlier outcomes

	s.Step("reattach at another node, and get the unsettled messages with delivery-count 1")
	c = dialRaw(t, nodes[2], container)
	l = c.durable("billing", orders, 10, nil)
	l.wantAttached()
	for _, m := range l.take("shop/3", "shop/4") {
		if m.Header.FirstAcquirer || m.Header.DeliveryCount != 1 {
			t.Errorf("%v was redelivered with %+v", m.Properties.MessageID, *m.Header)
		}
	}
	l.detach(false, nil)

	s.Step("look it up at a third node, and remove it")
	c = dialRaw(t, nodes[1], container)
	l = c.lookup("billing")
	wantSource(t, l.wantAttached().Source, orders)
	l.detach(true, nil)
	wantGone(s, name)
	c.lookup("billing").wantRefused(amqp.ErrCondNotFound)
}

func TestG06ReplacedBacklogIsReportedAsAGap(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes, orders, invoices := s.Cluster.Nodes, s.Name("orders"), s.Name("invoices")
	c := dialRaw(t, nodes[0], s.Name("client"))
	subscribeAndLeave := func(address string) {
		l := c.durable("billing", address, 0, nil)
		l.wantAttached()
		l.detach(false, nil)
	}
	subscribeAndLeave(orders)
	s.Publish("shop", nodes[1], orders, actor.Load{Count: 5}).Wait()
	subscribeAndLeave(invoices)
	s.Publish("office", nodes[1], invoices, actor.Load{Count: 2}).Wait()

	s.Step("the third subscription reports both backlogs")
	l := c.durable("billing", orders, 1, nil)
	l.wantAttached()
	s.Publish("late", nodes[1], orders, actor.Load{Count: 1}).Wait()
	gap := fmt.Sprint(l.take("late/0")[0].MessageAnnotations)
	if !strings.Contains(gap, "{replaced 7}") {
		t.Errorf("got the annotations %s, want a gap of 7 replaced messages", gap)
	}
}

// A lookup followed by a non-closing detach removes nothing.
func TestLookupDoesNotRemove(t *testing.T) {
	t.Parallel()
	s := begin(t)
	name := s.Create(s.Cluster.Nodes[0], s.Name("billing"), s.Name("orders"), model.Limits{}).Name
	c := dialRaw(t, s.Cluster.Nodes[1], s.Name("client"))
	l := c.attach(amqp.Attach{Name: "any", Target: &amqp.Target{}, Properties: map[amqp.Symbol]any{plainamqp.PropSubscription: name}}, 0)
	l.wantAttached()
	l.detach(false, nil)
	s.MustShow(s.Cluster.Nodes[2], name)
}

// A link without a source receives once it gives credit, and closing it then keeps a named subscription.
func TestG14AttachByNameAloneDelivers(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes, orders := s.Cluster.Nodes, s.Name("orders")
	name := s.Create(nodes[0], s.Name("billing"), orders, model.Limits{}).Name
	s.Publish("shop", nodes[0], orders, actor.Load{Count: 2}).Wait()
	byName := amqp.Attach{Name: "any", Target: &amqp.Target{}, Properties: map[amqp.Symbol]any{plainamqp.PropSubscription: name}}

	s.Step("a link that closes before it has given credit leaves the backlog alone")
	early := dialRaw(t, nodes[0], s.Name("early")).attach(byName, 0)
	early.wantAttached()
	early.detach(true, nil)

	first := dialRaw(t, nodes[1], s.Name("first")).attach(byName, 1)
	first.take("shop/0")

	s.Step("a second link takes over, but only when it gives credit")
	second := dialRaw(t, nodes[2], s.Name("second")).attach(byName, 0)
	wantSource(t, second.wantAttached().Source, orders)
	second.Link.SetCredit(2, nil)
	second.take("shop/0", "shop/1")
	second.detach(true, nil)
	wantCounts(t, s.MustShow(nodes[0], name), 2, 0, 0, 2, nil)
}

// A script that unsubscribes may give credit without meaning to. It must not take the subscription from its consumer.
func TestG16CreditDoesNotLetALookupTakeASubscriptionInUse(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes, container := s.Cluster.Nodes, s.Name("app")
	source := &amqp.Source{Address: s.Name("orders"), Durable: amqp.DurabilityConfiguration, ExpiryPolicy: amqp.ExpireNever}
	dialRaw(t, nodes[0], container).attach(amqp.Attach{Name: "billing", Source: source, Target: &amqp.Target{}}, 1).wantAttached()

	lookup := dialRaw(t, nodes[1], container).attach(amqp.Attach{Name: "billing", Target: &amqp.Target{}}, 10)
	if d := lookup.wantDetached(); d.Err == nil || d.Err.Condition != amqp.ErrCondResourceLocked {
		t.Errorf("got %v, want the lookup to be refused", d.Err)
	}
}

// A closing detach removes the subscription only if it carries no error, and the link has on-close=remove.
func TestG19OnlyARequestedCloseRemovesTheSubscription(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes := s.Cluster.Nodes
	for _, test := range []struct {
		name  string
		keeps bool
		end   func(*raw, *rawLink)
		on    string
	}{
		{"detach", true, func(_ *raw, l *rawLink) { l.detach(false, nil) }, ""},
		{"close", true, func(_ *raw, l *rawLink) { l.detach(true, nil) }, ""},
		{"close with an error", true, func(_ *raw, l *rawLink) { l.detach(true, amqp.Errorf(amqp.ErrCondInternalError, "crash")) }, "remove"},
		{"close, on-close=keep", true, func(_ *raw, l *rawLink) { l.detach(true, nil) }, "keep"},
		{"close, on-close=remove", false, func(_ *raw, l *rawLink) { l.detach(true, nil) }, "remove"},
		{"end of the session", true, func(c *raw, l *rawLink) { c.Session.End(nil); l.wantDetached() }, ""},
		{"close of the connection", true, func(c *raw, l *rawLink) { c.Conn.Close(nil); l.wantDetached() }, ""},
		{"loss of the connection", true, func(c *raw, _ *rawLink) { c.Abort() }, ""},
	} {
		t.Run(test.name, func(t *testing.T) {
			orders, container := s.Name("orders"), s.Name("client "+test.name)
			c := dialRaw(t, nodes[0], container)
			a := amqp.Attach{Name: "billing", Source: &amqp.Source{Address: orders, Durable: amqp.DurabilityConfiguration, ExpiryPolicy: amqp.ExpireNever}, Target: &amqp.Target{}}
			if test.on != "" {
				a.Properties = map[amqp.Symbol]any{plainamqp.PropOnClose: test.on}
			}
			l := c.attach(a, 10)
			l.wantAttached()
			test.end(c, l)
			if !test.keeps {
				wantGone(s, container+"/billing")
				return
			}
			// The subscription still stores new messages.
			before := s.MustShow(nodes[1], container+"/billing").Enqueued
			s.Publish("after "+test.name, nodes[1], orders, actor.Load{Count: 3}).Wait()
			if show := s.MustShow(nodes[2], container+"/billing"); show.Enqueued != before+3 {
				t.Errorf("%d messages enqueued, want %d", show.Enqueued, before+3)
			}
		})
	}
}

// With go-amqp's defaults, only the link property names the subscription. Closing the connection keeps the subscription
// and its backlog, whether an operator or such a link created it.
func TestSubscriptionNamedByPropertyOutlivesItsConnection(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	created := s.Create(nodes[0], s.Name("billing"), orders, model.Limits{}).Name
	s.Publish("shop", nodes[1], orders, actor.Load{Count: 5}).Wait()
	for i, name := range []string{created, s.Name("new"), created} {
		ctx, cancel := context.WithTimeout(t.Context(), actor.Timeout)
		defer cancel()
		conn, err := actor.Dial(nodes[i], "", actor.User{})
		if err != nil {
			t.Fatal(err)
		}
		session, err := conn.NewSession(ctx, nil)
		if err != nil {
			t.Fatal(err)
		}
		r, err := session.NewReceiver(ctx, orders, &goamqp.ReceiverOptions{Credit: -1, Properties: map[string]any{plainamqp.PropSubscription: name}})
		if err != nil {
			t.Fatalf("attach to %s: %v", name, err)
		}
		if name == created {
			if err := r.IssueCredit(1); err != nil {
				t.Fatal(err)
			}
			m, err := r.Receive(ctx, nil)
			if err != nil {
				t.Fatal(err)
			}
			if err := r.AcceptMessage(ctx, m); err != nil {
				t.Fatal(err)
			}
			s.Eventually(func() bool { return s.MustShow(nodes[2], name).Acknowledged == uint64(1+i/2) }, func() string { return "the message is not acknowledged" })
		}
		if err := conn.Close(); err != nil {
			t.Fatal(err)
		}
	}
	s.Publish("late", nodes[1], orders, actor.Load{Count: 1}).Wait()

	s.Step("wait for a subscription that was detached later to expire")
	c := dialRaw(t, nodes[0], s.Name("client"))
	l := c.durable("other", orders, 10, func(src *amqp.Source) { src.ExpiryPolicy, src.Timeout = amqp.ExpireLinkDetach, 1 })
	l.wantAttached()
	l.detach(false, nil)
	wantGone(s, s.Name("client")+"/other")
	wantCounts(t, s.MustShow(nodes[2], created), 6, 2, 0, 4, nil)
	wantCounts(t, s.MustShow(nodes[2], s.Name("new")), 1, 0, 0, 1, nil)
}

// A subscription expires when its timeout has passed after the event that its expiry policy names, and not after an
// earlier event.
func TestSubscriptionExpiresAfterTheEventItsPolicyNames(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes := s.Cluster.Nodes
	container := s.Name("client")
	c := dialRaw(t, nodes[0], container)
	policies := []amqp.ExpiryPolicy{amqp.ExpireConnectionClose, amqp.ExpireSessionEnd, amqp.ExpireLinkDetach}
	var links []*rawLink
	for _, policy := range policies {
		l := c.durable(string(policy), s.Name("orders"), 10, func(src *amqp.Source) { src.ExpiryPolicy, src.Timeout = policy, 1 })
		links = append(links, l)
		if src := l.wantAttached().Source; src.ExpiryPolicy != policy || src.Timeout != 1 {
			t.Errorf("attached with %+v", src)
		}
	}
	name := func(policy amqp.ExpiryPolicy) string { return container + "/" + string(policy) }
	// A timer that started too early would have fired by now.
	wantLeft := func(policies ...amqp.ExpiryPolicy) {
		t.Helper()
		for _, policy := range policies {
			if _, err := s.Show(nodes[1], name(policy)); err != nil {
				t.Errorf("%s: %v", policy, err)
			}
		}
	}
	for _, l := range links {
		l.detach(false, nil)
	}
	wantGone(s, name(amqp.ExpireLinkDetach))
	wantLeft(amqp.ExpireConnectionClose, amqp.ExpireSessionEnd)
	s.Step("the session ends")
	c.Session.End(nil)
	wantGone(s, name(amqp.ExpireSessionEnd))
	wantLeft(amqp.ExpireConnectionClose)
	s.Step("the connection is closed")
	c.Conn.Close(nil)
	wantGone(s, name(amqp.ExpireConnectionClose))
}

// A subscription that expires with its connection outlives one that expires with its session.
func TestExpiryFollowsItsOwnEvent(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes := s.Cluster.Nodes
	container, orders := s.Name("client"), s.Name("orders")
	c := dialRaw(t, nodes[0], container)
	var links []*rawLink
	for name, policy := range map[string]amqp.ExpiryPolicy{"stays": amqp.ExpireConnectionClose, "goes": amqp.ExpireSessionEnd} {
		l := c.durable(name, orders, 10, func(src *amqp.Source) { src.ExpiryPolicy, src.Timeout = policy, 1 })
		l.wantAttached()
		links = append(links, l)
	}
	c.Session.End(nil)
	for _, l := range links {
		l.wantDetached()
	}
	wantGone(s, container+"/goes")
	s.MustShow(nodes[1], container+"/stays")
	c.Conn.Close(nil)
	wantGone(s, container+"/stays")
}

// A second link at any node steals the subscription. It first gets the old link's unsettled messages, in order and
// flagged as redelivered.
func TestSecondLinkStealsTheSubscriptionWithoutLoss(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	sub := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, Limits: highLimits, Hold: 50, Credit: 100})
	sub.Record.MayRepeat()
	pub := s.Publish("shop", nodes[1], orders, actor.Load{Window: 100, Every: 200 * time.Microsecond})
	for i := range 6 {
		sub.More(100)
		s.Step("steal the link from node %s", nodes[(i+1)%3].Name)
		sub.Attach(nodes[(i+1)%3])
	}
	sub.More(100)
	pub.Stop()
	sub.CatchUp()
	s.End()
}

func wantAttachError(t *testing.T, n *cluster.Node, u actor.User, name, address string, condition goamqp.ErrCond) {
	t.Helper()
	conn, err := actor.Dial(n, "", u)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), actor.Timeout)
	defer cancel()
	_, err = plainamqp.Subscribe(ctx, conn, plainamqp.Subscription{Address: address, Durable: name})
	var e *goamqp.Error
	if l, ok := errors.AsType[*goamqp.LinkError](err); ok {
		e = l.RemoteErr
	} else {
		errors.As(err, &e)
	}
	if e == nil || e.Condition != condition {
		t.Errorf("user %q attaches: %v, want %s", u.Name, err, condition)
	}
}

func wantSource(t *testing.T, src *amqp.Source, address string) {
	t.Helper()
	if src == nil || src.Address != address || src.Durable != amqp.DurabilityUnsettledState || src.ExpiryPolicy != amqp.ExpireNever {
		t.Errorf("attached with source %+v", src)
	}
}

// wantGone waits until every running node reports that the subscription does not exist.
func wantGone(s *actor.Scenario, name string) {
	s.T.Helper()
	for _, n := range s.Cluster.Nodes {
		if !n.Running() {
			continue
		}
		s.Eventually(func() bool {
			_, err := s.Show(n, name)
			var e *admin.Error
			return errors.As(err, &e) && e.Condition == string(goamqp.ErrCondNotFound)
		}, func() string { return "subscription " + name + " still exists" })
	}
}
