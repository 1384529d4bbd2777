package bridge

import (
	"context"
	"log/slog"
	"net"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint"
)

func TestBrokerGetsOurAnnotationsAsStringsAndIntegers(t *testing.T) {
	at := amqp.Timestamp(1234)
	gap := amqp.Map{{Key: amqp.Symbol("ranges"), Value: []any{amqp.Map{{Key: amqp.Symbol("from"), Value: uint64(2)}}}}}
	stored := amqp.Message{Value: "body", MessageAnnotations: amqp.Map{
		{Key: amqp.Symbol("x-opt-posthouse-time"), Value: at},
		{Key: amqp.Symbol("x-opt-posthouse-gap"), Value: gap},
		{Key: amqp.Symbol("x-opt-posthouse-sequence"), Value: uint64(7)},
		{Key: amqp.Symbol("x-opt-publisher"), Value: at},
	}}
	head, tail, _ := trace{spec: &model.Bridge{Direction: model.BrokerOut, Broker: &model.Broker{}}}.forward(stored.Append(nil))
	sent, err := amqp.DecodeMessage(append(head, tail...))
	if err != nil {
		t.Fatal(err)
	}
	for key, want := range map[string]any{
		"x-opt-posthouse-time": int64(1234), "x-opt-posthouse-gap": `{"ranges":[{"from":2}]}`,
		"x-opt-posthouse-sequence": uint64(7), "x-opt-publisher": at,
	} {
		if got, _ := sent.MessageAnnotations.Get(key); got != want {
			t.Errorf("%s is %#v, want %#v", key, got, want)
		}
	}
}

func TestOnlyAGroupIDThatWasSetAtRabbitMQIsMarkedAsAnAppID(t *testing.T) {
	for _, c := range []struct {
		name        string
		isRabbitMQ  bool
		direction   model.BrokerMode
		annotations amqp.Map
		want        any
	}{
		{"published at RabbitMQ", true, model.BrokerIn, nil, "shop"},
		{"published at another broker", false, model.BrokerIn, nil, nil},
		{"on its way to RabbitMQ", true, model.BrokerOut, nil, nil},
		{"back from RabbitMQ", true, model.BrokerIn, amqp.Map{{Key: annotationTrace, Value: traceMoved + "0123456789abcdef"}}, nil},
	} {
		m := amqp.Message{MessageAnnotations: c.annotations, Properties: &amqp.Properties{GroupID: "shop"}, Value: "body"}
		spec := &model.Bridge{Direction: c.direction, Broker: &model.Broker{}}
		head, tail, _ := trace{spec: spec, isRabbitMQ: c.isRabbitMQ}.forward(m.Append(nil))
		sent, err := amqp.DecodeMessage(append(head, tail...))
		if err != nil {
			t.Fatal(err)
		}
		if got, _ := sent.MessageAnnotations.Get(string(amqp.AnnotationAppID)); got != c.want {
			t.Errorf("%s: the app ID is %v, want %v", c.name, got, c.want)
		}
	}
}

// refusingBroker sends a close together with its open.
type refusingBroker struct{ endpoint.BaseHandler }

func (refusingBroker) Opened(c *endpoint.Conn, _ *amqp.Open) {
	c.Close(amqp.Errorf(amqp.ErrCondInvalidField, "this name is taken"))
}

func TestRuleReportsWhyTheBrokerRefusesItsConnection(t *testing.T) {
	near, far := net.Pipe()
	var conns connections
	defer conns.close()
	conns.wg.Go(func() {
		_ = endpoint.Accept(far, endpoint.Config{ContainerID: "broker"}, refusingBroker{}).Run(context.Background())
	})
	b := newBridge(&Config{Logger: slog.New(slog.DiscardHandler)}, model.Bridge{})
	f := conns.open(near, b.config(), "broker", newRelay(b, "broker"), b.newAttach(), true).awaitAttach(t.Context())
	if f == nil || !strings.Contains(f.text, "this name is taken") {
		t.Errorf("got %+v, want the broker's reason", f)
	}
}
