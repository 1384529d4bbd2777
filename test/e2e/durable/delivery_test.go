//go:build e2e

package durable

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// attachLimited connects and attaches to a named subscription with max-deliveries 2, as Qpid JMS would.
func attachLimited(t *testing.T, n *cluster.Node, name, address string, maxSize uint64) *rawLink {
	t.Helper()
	l := dialRaw(t, n, name).attach(amqp.Attach{
		Name: name, Target: &amqp.Target{}, MaxMessageSize: maxSize,
		Source:     &amqp.Source{Address: address, ExpiryPolicy: amqp.ExpireNever, DefaultOutcome: amqp.Modified{DeliveryFailed: true}},
		Properties: map[amqp.Symbol]any{plainamqp.PropSubscription: name, plainamqp.PropMaxDeliveries: uint32(2)},
	}, 10)
	l.wantAttached()
	return l
}

func TestG06OnlyTheMessageThatCrashesItsConsumerIsDropped(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes, name, orders := s.Cluster.Nodes, s.Name("billing"), s.Name("orders")
	crash := func(l *rawLink) {
		l.Link.Conn().Abort()
		s.Eventually(func() bool { return s.MustShow(nodes[2], name).InFlight == 0 }, func() string { return "deliveries are still in flight" })
	}
	for i := range 2 {
		l := attachLimited(t, nodes[i], name, orders, 0)
		if i == 0 {
			s.Publish("shop", nodes[2], orders, actor.Load{Count: 3}).Wait()
		}
		l.take("shop/0", "shop/1", "shop/2")
		crash(l)
	}
	// All three are suspects now, and come one at a time. The second is the culprit.
	for i := range 2 {
		l := attachLimited(t, nodes[i], name, orders, 0)
		if i == 0 {
			l.take("shop/0")[0].Settle(amqp.Accepted{})
		}
		l.take("shop/1")
		crash(l)
	}
	if m := attachLimited(t, nodes[2], name, orders, 0).take("shop/2")[0]; m.Header.DeliveryCount != 2 {
		t.Errorf("delivery-count %d, want 2", m.Header.DeliveryCount)
	}
	wantCounts(t, s.MustShow(nodes[0], name), 3, 1, 1, 1, map[string]uint64{"max-deliveries": 1})
}

func TestG01OversizedMessageStaysStored(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes, name, orders := s.Cluster.Nodes, s.Name("billing"), s.Name("orders")
	l := attachLimited(t, nodes[0], name, orders, 1000)
	s.Publish("shop", nodes[1], orders, actor.Load{Count: 1, Size: 2000}).Wait()
	if d := l.wantDetached(); d.Err == nil || d.Err.Condition != amqp.ErrCondMessageSizeExceeded {
		t.Fatalf("the link ends with %v", d.Err)
	}
	var output string
	s.Eventually(func() bool {
		output, _ = nodes[2].Command("subscription", "why", name)
		return strings.Contains(output, "max-message-size is 1000")
	}, func() string { return "subscription why printed " + output })
	if m := attachLimited(t, nodes[1], name, orders, 0).take("shop/0")[0]; m.Header.DeliveryCount != 0 {
		t.Errorf("delivery-count %d, want 0", m.Header.DeliveryCount)
	}
}

// A message that fits into the link's max-message-size only without the gap report must neither end the link nor acknowledge the gap.
func TestG06GapReportWaitsForAMessageThatHasRoom(t *testing.T) {
	t.Parallel()
	t.Run("accepted directly", func(t *testing.T) { testGapReportWaits(t, false) })
	t.Run("accepted in a transaction", func(t *testing.T) { testGapReportWaits(t, true) })
}

func testGapReportWaits(t *testing.T, isTransacted bool) {
	t.Parallel()
	s := begin(t)
	nodes, name, orders := s.Cluster.Nodes, s.Name("billing"), s.Name("orders")
	gapOf := func(m *endpointtest.Message) amqp.Map {
		gap, _ := m.MessageAnnotations.Get("x-opt-posthouse-gap")
		fields, _ := gap.(amqp.Map)
		return fields
	}
	s.Create(nodes[0], name, orders, model.Limits{MaxMessages: 2})
	s.Publish("large", nodes[1], orders, actor.Load{Count: 3, Size: 1000}).Wait()
	s.Eventually(func() bool { return s.MustShow(nodes[0], name).Unreported == 1 }, func() string { return "no message was dropped" })

	client := dialRaw(t, nodes[0], name)
	l := client.attach(amqp.Attach{
		Name: name, Source: &amqp.Source{}, Target: &amqp.Target{}, MaxMessageSize: 1220,
		Properties: map[amqp.Symbol]any{plainamqp.PropSubscription: name},
	}, 10)
	l.wantAttached()
	for _, m := range l.take("large/1", "large/2") {
		if gap := gapOf(m); gap != nil {
			t.Fatalf("a large message has room for the gap %v; lower the link's limit", gap)
		}
		if isTransacted {
			client.acceptInTransaction(m)
		} else {
			m.Settle(amqp.Accepted{})
		}
	}
	s.Eventually(func() bool { return s.MustShow(nodes[0], name).Messages == 0 }, func() string { return "the backlog is not empty" })

	s.Publish("small", nodes[1], orders, actor.Load{Count: 1}).Wait()
	if messages, _ := gapOf(l.take("small/0")[0]).Get("messages"); messages != uint64(1) {
		t.Errorf("the small message reports %v dropped messages, want 1", messages)
	}
}

// Restarts and deaths of nodes raise the delivery-count every time, and never count toward max-deliveries.
func TestG04NodeFailuresRaiseDeliveryCount(t *testing.T) {
	testenv.SoakOnly(t)
	s := beginIsolated(t)
	nodes, name, orders := s.Cluster.Nodes, s.Name("billing"), s.Name("orders")
	l := attachLimited(t, nodes[0], name, orders, 0)
	s.Publish("shop", nodes[1], orders, actor.Load{Count: 1}).Wait()
	count := l.take("shop/0")[0].Header.DeliveryCount
	terminate := func(n *cluster.Node) {
		if err := n.Terminate(); err != nil {
			t.Fatal(err)
		}
	}
	kill, killAll := (*cluster.Node).Kill, func(*cluster.Node) { s.Cluster.KillAll() }
	for i, stop := range []func(*cluster.Node){terminate, terminate, terminate, kill, kill, kill, killAll, killAll} {
		stop(nodes[i%3])
		for _, n := range nodes {
			if !n.Running() {
				n.Start()
			}
		}
		s.Cluster.WaitReady(actor.Timeout)
		h := attachLimited(t, nodes[(i+1)%3], name, orders, 0).take("shop/0")[0].Header
		if h.FirstAcquirer || h.DeliveryCount <= count {
			t.Fatalf("after stop %d the header is %+v, want a delivery-count above %d", i+1, *h, count)
		}
		count = h.DeliveryCount
	}
}
