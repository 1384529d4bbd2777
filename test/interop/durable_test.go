//go:build external

package interop

import (
	"errors"
	"fmt"
	"net/url"
	"testing"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// subscription fetches a subscription from the admin API by container ID and link name.
func subscription(n *cluster.Node, container, link string) (admin.Subscription, error) {
	return namedSubscription(n, container+"/"+link)
}

func namedSubscription(n *cluster.Node, name string) (admin.Subscription, error) {
	var s admin.Subscription
	err := n.Get(admin.PathSubscriptions+"/"+url.PathEscape(name), &s)
	return s, err
}

// waitSubscription polls the admin API until the subscription satisfies ok.
func waitSubscription(t *testing.T, n *cluster.Node, container, link, what string, ok func(admin.Subscription) bool) {
	t.Helper()
	waitNamedSubscription(t, n, container+"/"+link, what, ok)
}

func waitNamedSubscription(t *testing.T, n *cluster.Node, name, what string, ok func(admin.Subscription) bool) {
	t.Helper()
	var s admin.Subscription
	var err error
	cluster.Eventually(t, timeout, func() bool {
		s, err = namedSubscription(n, name)
		return err == nil && ok(s)
	}, func() string { return what + ": " + formatSubscription(s, err) })
}

func formatSubscription(s admin.Subscription, err error) string {
	if err != nil {
		return err.Error()
	}
	return fmt.Sprintf("enqueued %d, acknowledged %d, dropped %d %v, backlog %d, in flight %d, attached at %q",
		s.Enqueued, s.Acknowledged, s.Dropped, s.Causes, s.Messages, s.InFlight, s.AttachedNode)
}

// wantNoSubscription fails the test if the subscription exists.
func wantNoSubscription(t *testing.T, n *cluster.Node, container, link string) {
	t.Helper()
	s, err := subscription(n, container, link)
	var apiErr *admin.Error
	if !errors.As(err, &apiErr) || apiErr.Condition != "amqp:not-found" {
		t.Errorf("subscription %s/%s still exists: %s", container, link, formatSubscription(s, err))
	}
}

// allAcked returns a predicate that holds when exactly n messages were enqueued and all are acknowledged.
func allAcked(n uint64) func(admin.Subscription) bool {
	return func(s admin.Subscription) bool { return s.Messages == 0 && s.Acknowledged == n && s.Enqueued == n }
}

// TestG19DurableSubscriptionSurvivesDetachAndClose checks that a standard durable subscription survives a detach and the closing of
// its link, and resumes at another node without loss or duplicates.
func TestG19DurableSubscriptionSurvivesDetachAndClose(t *testing.T) {
	a, b, c := sharedNodes(t)
	forEachLibrary(t, func(t *testing.T, l library) {
		container, address := unique("durable"), unique("durable.topic")
		p := l.start(t, container)
		p.connect("pub", b)
		p.sender("pub", "to", address)

		p.connect("1", a)
		e := p.receiver("1", "sub", address, "durable=1")
		if s := e.Terminus; s.Address != address || (l.name != "go-amqp" && (s.Durable != 2 || s.Expiry != "never")) {
			t.Errorf("attach response has source %+v", s)
		}
		p.publish("to", 1, 5)
		p.wantNew("sub", 1, 5)
		p.detach("sub")

		p.publish("to", 6, 40)
		p.connect("2", c)
		p.receiver("2", "sub", address, "durable=1")
		p.wantNew("sub", 6, 40)
		waitSubscription(t, a, container, "sub", "40 acknowledged", allAcked(40))

		p.disconnect("2") // also detaches
		// A message that is published before the shard learns of the detach may be sent to the old link, and would then
		// be marked as redelivered.
		waitSubscription(t, a, container, "sub", "no consumer attached", func(s admin.Subscription) bool { return s.AttachedNode == "" })
		p.publish("to", 41, 45)
		p.receiver("1", "sub", address, "durable=1")
		p.wantNew("sub", 41, 45)
		waitSubscription(t, b, container, "sub", "45 acknowledged", allAcked(45))

		p.close("sub")
		p.publish("to", 46, 46)
		p.receiver("1", "sub", address, "durable=1")
		p.publish("to", 47, 47)
		p.wantNew("sub", 46, 47)
		p.close("sub")

		p.disconnect("1")
		p.disconnect("pub")
		p.finish()
	})
}

// TestSelectorStoresOnlyMatchingMessages checks that a durable subscription stores only the messages that match its selector, also while
// detached, and that attaching with a different selector replaces the subscription.
func TestSelectorStoresOnlyMatchingMessages(t *testing.T) {
	a, b, c := sharedNodes(t)
	forEachLibrary(t, func(t *testing.T, l library) {
		container, address := unique("selector"), unique("selector.topic")
		p := l.start(t, container)
		p.connect("pub", b)
		p.sender("pub", "to", address)
		p.connect("1", a)
		p.receiver("1", "all", address, "durable=1")
		const some = "amqp.message_id LIKE 'm_' OR amqp.message_id LIKE 'm2_'"
		p.receiver("1", "some", address, "durable=1", "selector="+some)
		p.publish("to", 1, 15)
		p.wantNew("some", 1, 9)
		detach := func() {
			t.Helper()
			p.detach("some")
			// otherwise later messages may be marked as redelivered
			waitSubscription(t, a, container, "some",
				"no consumer attached", func(s admin.Subscription) bool { return s.AttachedNode == "" })
		}
		detach()
		p.publish("to", 16, 40)
		waitSubscription(t, c, container, "some",
			"10 stored", func(s admin.Subscription) bool { return s.Selector == some && s.Messages == 10 && s.Enqueued == 19 })
		p.connect("2", c)
		p.receiver("2", "some", address, "durable=1", "selector="+some)
		p.wantNew("some", 20, 29)
		waitSubscription(t, a, container, "some", "19 acknowledged", allAcked(19))
		detach()

		p.receiver("2", "some", address, "durable=1", "selector=amqp.message_id LIKE 'm4_'")
		p.publish("to", 41, 52)
		p.wantNew("some", 41, 49)
		p.close("some")
		p.wantNew("all", 1, 52)
		p.close("all")
		for _, conn := range []string{"1", "2", "pub"} {
			p.disconnect(conn)
		}
		p.finish()
	})
}

// TestAnyLibraryResumesTheSameSubscription checks that container ID and link name identify a subscription regardless of the client
// library.
func TestAnyLibraryResumesTheSameSubscription(t *testing.T) {
	a, b, c := sharedNodes(t)
	nodes := []*cluster.Node{a, b, c}
	container, address := unique("across"), unique("across.topic")
	publisher := startGo(t, unique("publisher"))
	publisher.connect("pub", a)
	publisher.sender("pub", "to", address)
	next, rounds := 1, 0
	for i, l := range libraries {
		t.Run(l.name, func(t *testing.T) {
			p := l.start(t, container)
			p.connect("1", nodes[i%len(nodes)])
			p.receiver("1", "sub", address, "durable=1")
			p.wantNew("sub", next-5*min(rounds, 1), next-1) // published after the previous library detached
			publisher.publish("to", next, next+4)
			p.wantNew("sub", next, next+4)
			p.detach("sub")
			p.disconnect("1")
			p.finish()
			publisher.publish("to", next+5, next+9)
			next, rounds = next+10, rounds+1
		})
	}
	waitSubscription(t, a, container, "sub",
		"5 stored", func(s admin.Subscription) bool { return s.Messages == 5 && s.Enqueued == uint64(10*rounds) })
	publisher.finish()
}

// TestSecondAttachStealsTheSubscription checks that a second attach takes over a subscription immediately. The first client gets
// amqp:link:stolen, and its detach in response does not delete the subscription.
func TestSecondAttachStealsTheSubscription(t *testing.T) {
	a, b, c := sharedNodes(t)
	forEachLibrary(t, func(t *testing.T, l library) {
		container, address := unique("takeover"), unique("takeover.topic")
		first, second := l.start(t, container), l.start(t, container)
		first.connect("1", a)
		first.receiver("1", "sub", address, "durable=1")
		second.connect("pub", c)
		second.sender("pub", "to", address)
		second.publish("to", 1, 3)
		first.wantNew("sub", 1, 3)
		waitSubscription(t, a, container, "sub", "3 acknowledged", allAcked(3))

		second.connect("2", b)
		second.receiver("2", "sub", address, "durable=1")
		if e := first.awaitLink("error", "sub"); e.Condition != "amqp:link:stolen" {
			t.Errorf("first client got %s, want amqp:link:stolen", e)
		}
		second.publish("to", 4, 9)
		second.wantNew("sub", 4, 9)
		first.disconnect("1")
		second.publish("to", 10, 12)
		second.wantNew("sub", 10, 12)
		waitSubscription(t, a, container, "sub", "12 acknowledged", allAcked(12))
		second.disconnect("2")
		second.disconnect("pub")
		first.finish()
		second.finish()
	})
}
