package bridge

import (
	"log/slog"
	"net"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint"
)

// subscriptionBroker records what decides the lifetime of a subscription.
type subscriptionBroker struct {
	endlessBroker
	expiry   amqp.ExpiryPolicy
	detached endpoint.Detached
}

func (b *subscriptionBroker) Attached(l endpoint.Link) {
	b.expiry = l.Remote().Source.ExpiryPolicy
	b.endlessBroker.Attached(l)
}

func (b *subscriptionBroker) Detached(_ endpoint.Link, d endpoint.Detached) { b.detached = d }

func TestSubscriptionAtTheBrokerOutlastsTheRulesConnection(t *testing.T) {
	for _, c := range []struct {
		product, capability string
		want                amqp.ExpiryPolicy
		warns               bool
	}{
		{"qpid-cpp", "", amqp.ExpireNever, false},
		{"RabbitMQ", "", amqp.ExpireNever, true},
		{"Posthouse", "topic", amqp.ExpireNever, false},
		{"Posthouse", "", amqp.ExpireSessionEnd, false}, // the address is a queue
	} {
		synctest.Test(t, func(t *testing.T) {
			cfg := &Config{Limits: endpoint.Config{Budget: endpoint.NewBudget(64 << 20)}, Logger: slog.New(slog.DiscardHandler)}
			rule := model.BrokerRule{Name: "news", Mode: model.BrokerIn, Address: "news", BrokerAddress: "/topic/news", BrokerCapability: c.capability}
			b := newBridge(cfg, model.Bridge{Rule: rule, Direction: model.BrokerIn, Broker: new(model.Broker)})
			broker, conns := new(subscriptionBroker), new(connections)
			near, far := net.Pipe()
			brokerConfig := endpoint.Config{ContainerID: "broker", Properties: map[amqp.Symbol]any{"product": c.product}}
			conns.wg.Go(func() { endpoint.Accept(far, brokerConfig, broker).Run(t.Context()) })
			h := conns.open(near, b.config(), "broker", newRelay(b, "broker"), b.brokerAttach(nil), false)
			if f := h.awaitAttach(t.Context()); f != nil {
				t.Error(f.text)
			}
			conns.close()

			if broker.expiry != c.want {
				t.Errorf("%s with the capability %q: got the expiry policy %q, want %q", c.product, c.capability, broker.expiry, c.want)
			}
			if notes := b.stats.snapshot().Notes; (len(notes) > 0) != c.warns {
				t.Errorf("%s: got the notes %q", c.product, notes)
			}
			if broker.detached.Closed {
				t.Errorf("%s: the link was closed, which deletes its subscription", c.product)
			}
		})
	}
}
