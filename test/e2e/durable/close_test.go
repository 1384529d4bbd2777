//go:build e2e

package durable

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
)

// Closing a link keeps its subscription, unless the link asks for the removal.
func TestClosingIsNotUnsubscribing(t *testing.T) {
	t.Parallel()
	s := begin(t)
	node := s.Cluster.Nodes[0]
	for _, test := range []struct {
		name         string
		operator     []string      // the arguments with which an operator creates the subscription, or nil
		capabilities []amqp.Symbol // of a link that names it as JMS does; nil for one that uses the property
		onClose      string
		keeps        bool
	}{
		{name: "property", keeps: true},
		{name: "property-remove", onClose: "remove"},
		{name: "operator", operator: []string{}, keeps: true},
		{name: "operator-shared", operator: []string{"--shared"}, capabilities: []amqp.Symbol{"shared", "global"}, keeps: true},
		{name: "operator-remove", operator: []string{}, onClose: "remove"},
		{name: "jms-shared", capabilities: []amqp.Symbol{"shared", "global"}, keeps: true},
		{name: "jms-shared-remove", capabilities: []amqp.Symbol{"shared", "global"}, onClose: "remove"},
	} {
		name := s.Name(test.name)
		if test.operator != nil {
			if out, err := node.Command(append([]string{"subscription", "create", name, name}, test.operator...)...); err != nil {
				t.Fatal(out, err)
			}
		}
		a := amqp.Attach{
			Name: name, Target: &amqp.Target{}, Properties: map[amqp.Symbol]any{},
			Source: &amqp.Source{Address: name, ExpiryPolicy: amqp.ExpireNever, Capabilities: test.capabilities},
		}
		if test.capabilities == nil {
			a.Properties[plainamqp.PropSubscription] = name
		}
		if test.onClose != "" {
			a.Properties[plainamqp.PropOnClose] = test.onClose
		}
		l := dialRaw(t, node, name).attach(a, 0)
		l.wantAttached()
		l.detach(true, nil)
		if !test.keeps {
			wantGone(s, name)
			continue
		}
		s.Publish(name, node, name, actor.Load{Count: 3}).Wait()
		if got := s.MustShow(node, name).Enqueued; got != 3 {
			t.Errorf("%s: %d messages were stored after the close, want 3", test.name, got)
		}
	}
}
