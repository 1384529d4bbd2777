//go:build e2e

package durable

import (
	"context"
	"errors"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// A no-local subscription never stores the messages of its client ID, wherever and whenever they are published, and its
// limits do not apply to them. Without the filter it is another subscription.
func TestG06NoLocalSubscriptionSkipsItsClientsMessages(t *testing.T) {
	var s *actor.Scenario
	if testenv.Soak() {
		s = beginIsolated(t)
	} else {
		s = begin(t)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*actor.Timeout)
	defer cancel()
	id, address := s.Name("app"), s.Name("strict.chat")
	name := id + "/sub"
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	dial := func(n *cluster.Node, container string) *goamqp.Session {
		t.Helper()
		conn, err := actor.Dial(n, container, actor.User{})
		must(err)
		t.Cleanup(func() { conn.Close() })
		session, err := conn.NewSession(ctx, nil)
		must(err)
		return session
	}
	subscribe := func(session *goamqp.Session, filters ...goamqp.LinkFilter) (*goamqp.Receiver, error) {
		return session.NewReceiver(ctx, address, &goamqp.ReceiverOptions{
			Name: "sub", SourceExpiryPolicy: goamqp.ExpiryPolicyNever, SourceDurability: goamqp.DurabilityUnsettledState, Filters: filters,
			Properties: map[string]any{plainamqp.PropMaxMessages: 2, plainamqp.PropOverflow: "reject"},
		})
	}
	noLocal, red := goamqp.NewLinkFilter("no-local", amqp.FilterNoLocalCode, "NoLocalFilter{}"), goamqp.NewSelectorFilter("color = 'red'")
	session := dial(s.Cluster.Nodes[0], id)
	r, err := subscribe(session, noLocal, red)
	must(err)
	if r.LinkSourceFilterValue("no-local") == nil || r.LinkSourceFilterValue("apache.org:selector-filter:string") != "color = 'red'" {
		t.Error("the attach response lacks a filter")
	}
	must(session.Close(ctx))

	leader := s.LeaderOf(name)
	nodes := s.Cluster.Others(leader)
	own, err := dial(nodes[0], id).NewSender(ctx, address, nil)
	must(err)
	foreign, err := dial(nodes[0], id+"-2").NewSender(ctx, address, nil)
	must(err)
	publish := func(by *goamqp.Sender, color, body string) error {
		return by.Send(ctx, &goamqp.Message{ApplicationProperties: map[string]any{"color": color}, Value: body}, nil)
	}
	for i := range 2 {
		must(publish(own, "red", "own"))
		must(publish(foreign, "blue", "blue"))
		must(publish(foreign, "red", "foreign"))
		if i == 0 && testenv.Soak() {
			leader.Kill()
		}
	}
	var refused *goamqp.Error
	if err := publish(foreign, "red", "excess"); !errors.As(err, &refused) || refused.Condition != goamqp.ErrCondResourceLimitExceeded {
		t.Errorf("a publish to the full subscription got %v", err)
	}
	must(publish(own, "red", "own"))
	shown := s.MustShow(nodes[1], name)
	if shown.Messages != 2 || !strings.HasPrefix(shown.Selector, "NO-LOCAL(") {
		t.Errorf("got %d messages and selector %q, want 2 and NO-LOCAL", shown.Messages, shown.Selector)
	}

	// Users cannot name the client to exclude.
	session = dial(nodes[1], id)
	if _, err := subscribe(session, goamqp.NewSelectorFilter(shown.Selector)); !errors.As(err, &refused) ||
		refused.Condition != goamqp.ErrCondInvalidField {
		t.Errorf("a link with the selector %q got %v", shown.Selector, err)
	}
	if _, err := nodes[1].Command("subscription", "create", s.Name("forged"), address, "--selector", shown.Selector); err == nil {
		t.Errorf("a subscription with the selector %q was created", shown.Selector)
	}

	r, err = subscribe(session, noLocal, red)
	must(err)
	m, err := r.Receive(ctx, nil)
	if must(err); m.Value != "foreign" {
		t.Errorf("got %v, want the other client's message", m.Value)
	}
	must(session.Close(ctx))

	r, err = subscribe(dial(nodes[1], id), red)
	must(err)
	must(publish(own, "red", "wanted"))
	m, err = r.Receive(ctx, nil)
	if must(err); m.Value != "wanted" {
		t.Errorf("got %v from the subscription that was replaced", m.Value)
	}
	must(r.Close(ctx))
}
