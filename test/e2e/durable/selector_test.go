//go:build e2e

package durable

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// A subscription with a selector stores only matching messages, across a leader change, and its limits count only
// those. "subscription why" reports a selector that matches nothing.
func TestSelectorStoresOnlyMatchingMessages(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*actor.Timeout)
	defer cancel()
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	address := s.Name("strict.paint")
	subscribe := func(n *cluster.Node, name string, sub plainamqp.Subscription) (*plainamqp.Subscriber, func()) {
		t.Helper()
		conn, err := actor.Dial(n, "", actor.User{})
		if err != nil {
			t.Fatal(err)
		}
		sub.Address, sub.Durable = address, name
		r, err := plainamqp.Subscribe(ctx, conn, sub)
		if err != nil {
			t.Fatal(err)
		}
		return r, func() { r.Leave(ctx); conn.Close() }
	}
	selects := func(colour string) *string { text := fmt.Sprintf("colour = '%s'", colour); return &text }
	red, blue := s.Name("red"), s.Name("blue")
	r, leave := subscribe(nodes[0], red, plainamqp.Subscription{Selector: selects("red")})
	if v := r.LinkSourceFilterValue("apache.org:selector-filter:string"); v != *selects("red") {
		t.Errorf("the attach response has the selector %v", v)
	}
	leave()
	_, leave = subscribe(nodes[0], blue, plainamqp.Subscription{Selector: selects("blue"), Limits: map[string]any{plainamqp.PropMaxMessages: 20, plainamqp.PropOverflow: "reject"}})
	leave()
	green := s.Name("green")
	command(t, nodes[1], *selects("green"), "subscription", "create", green, address, "--selector", *selects("green"))
	leader := s.LeaderOf(red)
	others := s.Cluster.Others(leader)

	conn, err := actor.Dial(others[0], "", actor.User{})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	sender, err := session.NewSender(ctx, address, nil)
	if err != nil {
		t.Fatal(err)
	}
	const n = 100
	accepted := map[string]int{}
	for i := range 2 * n {
		if i == n {
			s.Step("node %s, which leads, is killed", leader.Name)
			leader.Kill()
		}
		colour := [...]string{"red", "blue"}[i%2]
		err := sender.Send(ctx, &goamqp.Message{ApplicationProperties: map[string]any{"colour": colour}, Value: int64(i)}, nil)
		var refused *goamqp.Error
		switch {
		case err == nil:
			accepted[colour]++
		case colour != "blue" || !errors.As(err, &refused) || refused.Condition != goamqp.ErrCondResourceLimitExceeded:
			t.Fatalf("message %d, which is %s: %v", i, colour, err)
		}
	}
	if accepted["red"] != n || accepted["blue"] != 20 {
		t.Errorf("accepted %v, want all red messages and 20 blue ones", accepted)
	}
	if got := s.MustShow(others[1], blue); got.Messages != 20 || got.Selector != *selects("blue") {
		t.Errorf("blue holds %d messages by the selector %q", got.Messages, got.Selector)
	}
	r, leave = subscribe(others[1], red, plainamqp.Subscription{Selector: selects("red")})
	defer leave()
	for i := range n {
		m, err := r.Receive(ctx, nil)
		if err != nil {
			t.Fatal(err)
		}
		if m.Value != int64(2*i) {
			t.Fatalf("red message %d is %v, want %d", i, m.Value, 2*i)
		}
		if err := r.AcceptMessage(ctx, m); err != nil {
			t.Fatal(err)
		}
	}
	s.Eventually(func() bool { return s.MustShow(others[0], red).Acknowledged == n }, func() string { return "not all red messages are acknowledged" })
	wantCounts(t, s.MustShow(others[0], red), n, n, 0, 0, nil)
	s.Step("all messages are consumed")
	// Only the current leader counts unmatched messages, so publish one more in case it has changed again.
	if err := sender.Send(ctx, &goamqp.Message{ApplicationProperties: map[string]any{"colour": "yellow"}, Value: "last"}, nil); err != nil {
		t.Fatal(err)
	}
	command(t, others[1], "its selector matches nothing: ", "subscription", "why", green)
	command(t, others[1], `"unmatched":`, "subscription", "show", green, "-o", "json")
	s.End()
}

// A large message in a foreign format arrives unchanged at subscriptions with and without a selector.
func TestForeignFormatPassesASelectorUnchanged(t *testing.T) {
	testenv.SoakOnly(t)
	s := beginIsolated(t)
	ctx, cancel := context.WithTimeout(context.Background(), 2*actor.Timeout)
	defer cancel()
	conn, err := actor.Dial(s.Cluster.Nodes[0], "", actor.User{})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	address := s.Name("foreign")
	text := "colour IS NULL"
	subs := map[string]plainamqp.Subscription{s.Name("all"): {}, s.Name("some"): {Selector: &text}}
	for name, sub := range subs {
		sub.Address, sub.Durable = address, name
		r, err := plainamqp.Subscribe(ctx, conn, sub)
		if err != nil {
			t.Fatal(err)
		}
		r.Leave(ctx)
	}
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	sender, err := session.NewSender(ctx, address, nil)
	if err != nil {
		t.Fatal(err)
	}
	const format = 7
	body := bytes.Repeat([]byte("x"), 200_000)
	if err := sender.Send(ctx, &goamqp.Message{Format: format, Data: [][]byte{body}}, nil); err != nil {
		t.Fatal(err)
	}
	for name := range subs {
		r, err := plainamqp.Subscribe(ctx, conn, plainamqp.Subscription{Address: address, Durable: name})
		if err != nil {
			t.Fatal(err)
		}
		m, err := r.Receive(ctx, nil)
		if err != nil {
			t.Fatalf("%s: %v; %+v", name, err, s.MustShow(s.Cluster.Nodes[0], name))
		}
		if m.Format != format || !bytes.Equal(m.GetData(), body) {
			t.Errorf("%s gets %d bytes of the format %d", name, len(m.GetData()), m.Format)
		}
		if err := r.AcceptMessage(ctx, m); err != nil {
			t.Fatal(err)
		}
	}
	s.End()
}
