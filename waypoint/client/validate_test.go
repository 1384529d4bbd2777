package client

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"reflect"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
)

func wantNamed(t *testing.T, what string, err error, field string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), field) || IsTemporary(err) {
		t.Errorf("%s: got %v, want a permanent error with %q", what, err, field)
	}
}

func connectToIdleScript(t *testing.T) *Client {
	c := connectToScript(t, answerAll(ignoreCredit))
	t.Cleanup(func() { c.Close() })
	return c
}

func TestValueThatCannotBeSentIsNamed(t *testing.T) {
	c := connectToIdleScript(t)
	cyclicMap := map[string]any{}
	cyclicMap["self"] = cyclicMap
	cyclicList := make([]any, 2)
	cyclicList[0], cyclicList[1] = cyclicList, cyclicList
	cyclicKey := map[any]any{}
	cyclicKey[&cyclicKey] = 1
	cyclicMessage := new(goamqp.Message)
	cyclicMessage.Value = cyclicMessage
	for _, v := range []any{
		(*string)(nil), (*time.Time)(nil), (*goamqp.UUID)(nil), []any{(*int)(nil)}, "\xff", struct{}{}, time.Second, func() {},
		make(chan int), map[int]int{1: 1}, goamqp.Annotations{1.5: 1}, cyclicMap, cyclicList, cyclicKey, cyclicMessage,
	} {
		for field, m := range map[string]Message{
			`Message.Properties["p"]`:         {Properties: map[string]any{"p": v}},
			`Base.ApplicationProperties["p"]`: {Base: &goamqp.Message{ApplicationProperties: map[string]any{"p": v}}},
			"Base.Annotations":                {Base: &goamqp.Message{Annotations: goamqp.Annotations{"a": v}}},
			"Base.DeliveryAnnotations":        {Base: &goamqp.Message{DeliveryAnnotations: goamqp.Annotations{"a": v}}},
			"Base.Footer":                     {Base: &goamqp.Message{Footer: goamqp.Annotations{"a": v}}},
			"Base.Properties":                 {Base: &goamqp.Message{Properties: &goamqp.MessageProperties{MessageID: v}}},
			"Base.Value":                      {Base: &goamqp.Message{Value: v}},
			"Base.Sequence":                   {Base: &goamqp.Message{Sequence: [][]any{{v}}}},
		} {
			wantNamed(t, fmt.Sprintf("%T", v), c.Publish(t.Context(), "a", m), field)
		}
	}
	for _, v := range []any{new("text"), int8(1), goamqp.UUID{}, []string{"a"}, map[string]any{"at": []any{time.Now(), nil, []byte{1}}}} {
		if err := checkValue(v); err != nil {
			t.Errorf("%T: %v", v, err)
		}
	}
}

func TestBadArgumentIsNamed(t *testing.T) {
	c := connectToIdleScript(t)
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	connect := func(o Options) error {
		_, err := Connect(t.Context(), "amqp://"+silent.Addr().String(), &o)
		return err
	}
	publish := func(m Message) error { return c.Publish(t.Context(), "a", m) }
	consume := func(s Subscription) error { return c.Consume(t.Context(), s, (*Delivery).Ack) }
	for field, err := range map[string]error{
		"Options.Name":             connect(Options{Name: "\xff"}),
		"Options.User":             connect(Options{User: strings.Repeat("x", 1<<20)}),
		"Options.Timeout":          connect(Options{Timeout: -1}),
		"Options.IdleTimeout":      connect(Options{IdleTimeout: math.MaxInt64}),
		"Options.Logger":           connect(Options{Logger: new(slog.Logger)}),
		"Options.WrapConn":         connect(Options{WrapConn: func(net.Conn) net.Conn { return nil }}),
		"Options.KeyFile":          connect(Options{CertFile: "doc.go"}),
		"Options.CertFile":         connect(Options{CertFile: "doc.go", KeyFile: "doc.go"}),
		"Options.PasswordFile":     connect(Options{User: "alice", PasswordFile: "doc.go"}),
		"the address":              c.Publish(t.Context(), "\xff", Message{}),
		"Message.ID":               publish(Message{ID: "\xff"}),
		"Message.Group":            publish(Message{Group: "\xff"}),
		"Message.Properties":       publish(Message{Properties: map[string]any{"\xff": 1}}),
		"Message.TTL":              publish(Message{TTL: math.MaxInt64}),
		"Message.Delay":            publish(Message{Delay: math.MinInt64}),
		"Message.Base.Header.TTL":  publish(Message{Base: &goamqp.Message{Header: &goamqp.MessageHeader{TTL: -1}}}),
		"the handler":              c.Consume(t.Context(), Subscription{Address: "a"}, nil),
		"Subscription.Concurrency": consume(Subscription{Address: "a", Concurrency: -1}),
		"Subscription.Prefetch":    consume(Subscription{Address: "a", Prefetch: math.MaxInt}),
		"Subscription.Start":       consume(Subscription{Address: "a", Start: Ago(-time.Hour)}),
	} {
		wantNamed(t, field, err, field)
	}
	if GapOf(nil) != nil || IsTemporary((*Error)(nil)) {
		t.Error("nil has a gap, or is temporary")
	}
}

var contextType = reflect.TypeFor[context.Context]()

// callAll calls the methods of receiver that return an error, with ctx and zero values. It returns the errors by method.
func callAll(ctx context.Context, receiver any) map[string]error {
	errs := map[string]error{}
	for method, f := range reflect.ValueOf(receiver).Methods() {
		last := f.Type().NumOut() - 1
		if last < 0 || f.Type().Out(last) != reflect.TypeFor[error]() {
			continue
		}
		var arguments []reflect.Value
		for in := range f.Type().Ins() {
			argument := reflect.Zero(in)
			if in == contextType && ctx != nil {
				argument = reflect.ValueOf(ctx)
			}
			arguments = append(arguments, argument)
		}
		errs[method.Name], _ = f.Call(arguments)[last].Interface().(error)
	}
	return errs
}

// An application's test makes its own Delivery.
func TestDeliveryThatWasNotReceivedFails(t *testing.T) {
	for _, receiver := range []*Delivery{{ReplyTo: "a"}, nil} {
		for method, err := range callAll(t.Context(), receiver) {
			wantNamed(t, fmt.Sprintf("%T.%s", receiver, method), err, "is nil")
		}
	}
}

func TestNilContextsAndUseAfterCloseFail(t *testing.T) {
	c := connectToIdleScript(t)
	publisher, publisherErr := c.NewPublisher(t.Context(), "a", &PublisherOptions{Window: math.MaxInt})
	consumer, consumerErr := c.Subscribe(t.Context(), Subscription{Address: "a"})
	if err := errors.Join(publisherErr, consumerErr, c.Close()); err != nil {
		t.Fatal(err)
	}
	var nilContext context.Context
	for _, receiver := range []any{c, publisher, consumer} {
		for method, err := range callAll(nilContext, receiver) {
			if method != "Close" {
				wantNamed(t, method, err, "is nil")
			}
		}
	}
	_, err := Connect(nilContext, "amqp://a", nil)
	wantNamed(t, "Connect", err, "the context")

	_, err = c.Request(t.Context(), "a", Message{})
	wantNamed(t, "Request", err, "closed")
	wantNamed(t, "Publish", c.Publish(t.Context(), "a", Message{}), "closed")
	wantNamed(t, "Consume", c.Consume(t.Context(), Subscription{Address: "a"}, (*Delivery).Ack), "closed")
	wantNamed(t, "PublishAsync", callAll(t.Context(), publisher)["PublishAsync"], "closed")
	wantNamed(t, "Receive", callAll(t.Context(), consumer)["Receive"], "closed")

	d := newDelivery(c, consumer.reading, goamqp.NewMessage(nil), "a")
	d.ReplyTo = "a" // although the message has no properties
	wantNamed(t, "Reply", d.Reply(t.Context(), Message{}), "closed")
	if first, second := d.Ack(), d.Retry(); first != ErrDeliveryLost || second != ErrSettled {
		t.Errorf("settling twice: got %v and %v", first, second)
	}
}

func TestDecodeSurvivesDeepNesting(t *testing.T) {
	const valueSection, described, null = "\x00\x53\x77", "\x00\x53\xf0", "\x40"
	encoded := []byte(valueSection + strings.Repeat(described, 10_000_000) + null)
	if _, err := Decode(encoded); err == nil {
		t.Error("there is no error")
	}
}
