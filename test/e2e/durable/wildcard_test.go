//go:build e2e

package durable

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// wildcardClient publishes through an anonymous link, and subscribes, at one node.
type wildcardClient struct {
	t      *testing.T
	ctx    context.Context
	conn   *goamqp.Conn
	sender *goamqp.Sender
}

func dialWildcardClient(t *testing.T, n *cluster.Node) *wildcardClient {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 2*actor.Timeout)
	t.Cleanup(cancel)
	conn, err := actor.Dial(n, "", actor.User{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	sender, err := session.NewSender(ctx, "", nil)
	if err != nil {
		t.Fatal(err)
	}
	return &wildcardClient{t, ctx, conn, sender}
}

func (c *wildcardClient) publish(address string, value any) {
	c.t.Helper()
	if err := c.sender.Send(c.ctx, &goamqp.Message{Properties: &goamqp.MessageProperties{To: &address}, Value: value}, nil); err != nil {
		c.t.Fatal(err)
	}
}

func (c *wildcardClient) subscribe(name, pattern string) *plainamqp.Subscriber {
	c.t.Helper()
	r, err := plainamqp.Subscribe(c.ctx, c.conn, plainamqp.Subscription{Address: pattern, Durable: name})
	if err != nil {
		c.t.Fatal(err)
	}
	return r
}

// next returns the next message, which must have been published to address.
func (c *wildcardClient) next(r *plainamqp.Subscriber, address string) *goamqp.Message {
	c.t.Helper()
	m, err := r.Receive(c.ctx, nil)
	if err != nil {
		c.t.Fatal(err)
	}
	if got := m.Annotations["x-opt-posthouse-address"]; got != address {
		c.t.Fatalf("got a message to %v, want one to %s", got, address)
	}
	return m
}

// A durable pattern stores each new address from its first message, in one order, also across a leader kill.
func TestG02WildcardStoresNewAddressesFromTheFirstMessage(t *testing.T) {
	var s *actor.Scenario
	if testenv.Soak() {
		s = beginIsolated(t)
	} else {
		s = begin(t)
	}
	name, prefix, start := s.Name("all"), s.Name("alerts"), time.Now()
	command(t, s.Cluster.Nodes[0], prefix+".#", "subscription", "create", name, prefix+".#")
	leader := s.LeaderOf(name)
	others := s.Cluster.Others(leader)
	publisher, subscriber := dialWildcardClient(t, others[0]), dialWildcardClient(t, others[1])
	const n = 20
	value := func(i int) string { return strings.Repeat("x", i%10/9*(3<<20)) + fmt.Sprint(i) } // two are large
	for i := range n {
		if i == n/2 && testenv.Soak() {
			leader.Kill()
		}
		publisher.publish(fmt.Sprint(prefix, ".", i), value(i))
		publisher.publish(fmt.Sprint(prefix, "x.", i), "for no one")
	}
	if got := s.MustShow(others[0], name).Messages; got != n {
		t.Errorf("the backlog has %d messages, want %d", got, n)
	}
	command(t, others[0], "to "+prefix+".0", "subscription", "peek", name, "--count", "1")
	r := subscriber.subscribe(name, prefix+".#")
	var last uint64
	for i := range n {
		m := subscriber.next(r, fmt.Sprint(prefix, ".", i))
		seq, _ := m.Annotations["x-opt-posthouse-sequence"].(uint64)
		stored, _ := m.Annotations["x-opt-posthouse-time"].(time.Time)
		if m.Value != value(i) || seq <= last || stored.Sub(start).Abs() > time.Hour {
			t.Fatalf("message %d has the wrong body, or annotations %v after sequence %d", i, m.Annotations, last)
		}
		if last = seq; r.AcceptMessage(subscriber.ctx, m) != nil {
			t.Fatal("cannot accept the message")
		}
	}
	for pattern, want := range map[string]string{"#": "first segment", "*.error": "first segment", "a.#.b": "last segment", "_temp/#": "temporary"} {
		if _, err := others[0].Command("subscription", "create", s.Name("bad"), pattern); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want a refusal with %q", pattern, err, want)
		}
	}
}

// A message that a wildcard subscriber rejects goes where the policy of its own address says, and is requeued from there.
func TestWildcardDeadLettersFollowThePolicyOfTheirAddress(t *testing.T) {
	s := begin(t)
	rejectAndRequeue(t, s, s.Name("all"), "mixed.#")
	rejectAndRequeue(t, s, s.Name("list"), "mixed.dlq,mixed.failing,mixed.plain")
}

func rejectAndRequeue(t *testing.T, s *actor.Scenario, name, pattern string) {
	node := s.Cluster.Nodes[0]
	c := dialWildcardClient(t, node)
	r := c.subscribe(name, pattern)
	reject := func(address string) {
		t.Helper()
		if err := r.RejectMessage(c.ctx, c.next(r, address), nil); err != nil {
			t.Fatal(err)
		}
	}
	c.publish("mixed.plain", "dropped")
	c.publish("mixed.failing", "moved")
	reject("mixed.plain")
	reject("mixed.failing")
	// The pattern matches the dead-letter queue too, but the dead letter must not return.
	s.Eventually(func() bool { return s.MustShow(node, name).Messages == 0 }, func() string { return "rejected messages remain" })
	if got := s.MustShow(node, "mixed.dlq").Messages; got != 1 {
		t.Fatalf("got %d dead letters, want 1", got)
	}
	command(t, node, "requeued", "dlq", "requeue", "mixed.dlq")
	if m := c.next(r, "mixed.failing"); m.Value != "moved" {
		t.Errorf("got %v", m.Value)
	}
	r.Leave(c.ctx)
	s.Remove(node, name)
}

func TestListDeliversEachMatchingMessageOnce(t *testing.T) {
	s := begin(t)
	node, name, root := s.Cluster.Nodes[0], s.Name("list"), s.Name("sales")
	paid, refunds, refundEU := root+".paid", root+".refund.#", root+".refund.eu"
	command(t, node, paid, "subscription", "create", name, refunds+", "+paid+",/"+refundEU)
	c := dialWildcardClient(t, s.Cluster.Nodes[1])
	for _, address := range []string{refundEU, root + ".other", paid, root + ".refund.us"} {
		c.publish(address, "x")
	}
	command(t, node, name, "address", "show", refunds)
	r := c.subscribe(name, refundEU+","+refunds+","+paid)
	for _, address := range []string{refundEU, paid, root + ".refund.us"} {
		c.next(r, address)
	}
	for want, args := range map[string][]string{
		"one subscription for each namespace": {"subscription", "create", s.Name("bad"), paid + ",elsewhere"},
		"another broker's spelling":           {"subscription", "create", s.Name("bad"), paid + ",topic://" + refundEU},
		"needs a durable or shared":           {"sub", paid + "," + refundEU},
		"a comma separates addresses":         {"pub", paid + "," + refundEU, "x"},
	} {
		if _, err := node.Command(args...); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%v: got %v, want a refusal with %q", args, err, want)
		}
	}
	r.Leave(c.ctx)
	s.Remove(node, name)
}
