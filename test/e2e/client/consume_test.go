//go:build e2e

package client

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/waypoint/client"
)

func TestCloseKeepsTheSubscriptionAndUnsubscribeDeletesIt(t *testing.T) {
	f := begin(t)
	c := f.connect()
	s := client.Subscription{Address: "kept", Durable: "kept"}
	consumer := f.subscribe(c, s)
	f.publish(c, "kept", 1, 2)
	check(t, f.receive(consumer, "1").Ack())
	check(t, c.Close())

	c = f.connect()
	consumer = f.subscribe(c, s)
	if d := f.receive(consumer, "2"); d.Attempt != 1 {
		t.Errorf("a message that was only prefetched comes as attempt %d", d.Attempt)
	}
	check(t, consumer.Unsubscribe(f.ctx))
	if _, err := consumer.Receive(f.ctx); !errors.Is(err, client.ErrClosed) {
		t.Errorf("Receive after Unsubscribe: got %v", err)
	}

	consumer = f.subscribe(c, s)
	f.publish(c, "kept", 3, 3)
	f.receive(consumer, "3")
}

func TestClosedConsumerCannotDeleteItsSuccessorsSubscription(t *testing.T) {
	f := begin(t)
	c := f.connect()
	s := client.Subscription{Address: "succeeded", Durable: "succeeded"}
	closed := f.subscribe(c, s)
	check(t, closed.Close())
	successor := f.subscribe(f.connect(), s)
	f.publish(c, "succeeded", 1, 1)
	wantError(t, closed.Unsubscribe(f.ctx), permanent, "closed")
	f.receive(successor, "1")
}

func TestUnsubscribeReportsThatOthersShareTheSubscription(t *testing.T) {
	f := begin(t)
	c := f.connect()
	s := client.Subscription{Address: "shared", Durable: "shared", Shared: true}
	first := f.subscribe(c, s)
	second := f.subscribe(c, s)
	wantError(t, first.Unsubscribe(f.ctx), permanent, "in use")
	f.publish(c, "shared", 1, 1)
	f.receive(second, "1")
	check(t, second.Unsubscribe(f.ctx))
}

func TestConsumerDoesNotFightForASubscriptionThatWasTakenOverOrRemoved(t *testing.T) {
	f := begin(t)
	s := client.Subscription{Address: "contested", Durable: "contested"}
	first := f.subscribe(f.connect(), s)
	second := f.subscribe(f.connect(), s)
	_, err := first.Receive(f.ctx)
	wantError(t, err, permanent, "amqp:link:stolen")
	wantError(t, first.Unsubscribe(f.ctx), permanent, "amqp:link:stolen")

	f.admin("subscription", "rm", "contested", "--yes")
	_, err = second.Receive(f.ctx)
	wantError(t, err, permanent, "amqp:resource-deleted")
}

func TestEveryLimitReachesTheCluster(t *testing.T) {
	f := begin(t)
	limits := client.Limits{
		MaxMessages: 1001, MaxBytes: 2 << 20, Overflow: client.DropNewest, MaxAge: 3 * time.Hour,
		MaxDeliveries: 4, RedeliveryDelay: 5 * time.Second, MaxRedeliveryDelay: 6 * time.Minute, AckTimeout: client.Unlimited,
		MaxInFlight: 8, MaxActiveConsumers: 9, ExpiresAfter: 10 * time.Hour, KeepDropped: 11 * time.Hour, KeepDroppedBytes: 12 << 20,
		LastValue: client.Off, PriorityDelivery: client.On,
	}
	consumer := f.subscribe(f.connect(), client.Subscription{Address: "limited", Durable: "limited", Shared: true, Limits: limits})
	if got := consumer.Limits(); got != limits {
		t.Errorf("the effective limits are %+v, want %+v", got, limits)
	}
}

func TestG06GapsAddUpAcrossAReconnect(t *testing.T) {
	f := begin(t)
	c := f.connect()
	direct := connect(t, "amqps://"+f.node.AMQPS, f.options())
	consumer := f.subscribe(c, client.Subscription{Address: "gaps", Durable: "gaps", Limits: client.Limits{MaxMessages: 10}, Prefetch: 1})
	f.publish(direct, "gaps", 1, 50)
	if gap := f.receive(consumer, "41").Gap; gap == nil || gap.String() != "40 messages lost (max-messages)" {
		t.Fatalf("the first gap is %+v", gap)
	}

	// The gap is not acknowledged, so the next link repeats it.
	f.reconnect(c)
	if d := f.receive(consumer, "41"); d.Gap != nil || !d.Redelivered {
		t.Errorf("after a reconnect: gap %v, redelivered %t", d.Gap, d.Redelivered)
	}
	f.disconnect(c)
	await(t, "the node has taken the delivery back", func() bool {
		return strings.Contains(f.admin("subscription", "show", "gaps", "--output", "json"), `"inFlight": 0`)
	})
	f.publish(direct, "gaps", 51, 65)
	f.proxy.Heal()
	if gap := f.receive(consumer, "56").Gap; gap == nil || gap.Messages != 15 || gap.Total != 55 || gap.Causes[client.CauseMaxMessages] != 15 {
		t.Errorf("after further drops, the gap is %+v", gap)
	}
}

// A purge or a seek also drops the message that the consumer is processing, so the gap counts more than it has lost.
func TestG06GapThatCountsADeliveryIsAnUpperBound(t *testing.T) {
	f := begin(t)
	c := f.connect()
	for cause, command := range map[string][]string{
		"operator": {"subscription", "purge", "--yes"},
		"seek":     {"subscription", "seek", "--yes", "--to", "latest"},
	} {
		name := "dropped-by-" + cause
		consumer := f.subscribe(c, client.Subscription{Address: name, Durable: name, Limits: client.Limits{MaxInFlight: 1}})
		f.publish(c, name, 1, 5)
		inFlight := f.receive(consumer, "1")
		f.admin(append(command, name)...)
		check(t, inFlight.Ack())

		f.publish(c, name, 6, 6)
		want := "up to 5 messages lost (" + cause + ")"
		if gap := f.receive(consumer, "6").Gap; gap == nil || gap.String() != want {
			t.Errorf("the gap is %q, want %q", gap, want)
		}
	}
}

func TestSubscriberWithoutANameLearnsThatItWasDisconnected(t *testing.T) {
	f := begin(t)
	c := f.connect()
	consumer := f.subscribe(c, client.Subscription{Address: "live"})
	f.reconnect(c)
	// A message is lost if it is published before the consumer has attached again.
	var d *client.Delivery
	await(t, "a message arrives", func() bool {
		check(t, c.Publish(f.ctx, "live", numbered(1)))
		d, _ = consumer.Receive(brief(t))
		return d != nil
	})
	if d.Gap == nil || d.Gap.UnknownCause != client.CauseDisconnected {
		t.Errorf("the gap is %+v", d.Gap)
	}
}

func TestPrefetchedMessagesOfALostLinkAreDeliveredOnce(t *testing.T) {
	f := begin(t)
	c := f.connect()
	consumer := f.subscribe(c, client.Subscription{Address: "prefetched", Durable: "prefetched"})
	f.publish(c, "prefetched", 1, 20)
	d := f.receive(consumer, "1")
	f.publish(c, "prefetched", 21, 21) // a round trip, during which the others arrive
	f.reconnect(c)
	if err := d.Ack(); !errors.Is(err, client.ErrDeliveryLost) {
		t.Errorf("Ack after a reconnect: got %v", err)
	}
	for i := 1; i <= 21; i++ {
		check(t, f.receive(consumer, fmt.Sprint(i)).Ack())
	}
}

func TestReplayResumesAfterAReconnect(t *testing.T) {
	f := begin(t)
	c := f.connect()
	f.publish(c, "retained.a", 1, 5)
	for _, start := range []client.Position{client.Earliest(), client.Ago(time.Minute), client.AtTime(time.Now().Add(-time.Minute))} {
		consumer := f.subscribe(c, client.Subscription{Address: "retained.a", Start: start})
		check(t, f.receive(consumer, "1").Ack())
		check(t, f.receive(consumer, "2").Ack())
		f.reconnect(c)
		check(t, f.receive(consumer, "3").Ack())
		check(t, consumer.Close())
	}
}

func TestReplayThatHasReceivedNothingKeepsItsStart(t *testing.T) {
	f := begin(t)
	c := f.connect()
	consumer := f.subscribe(c, client.Subscription{Address: "retained.b", Start: client.Latest()})
	time.Sleep(time.Second) // the start is kept only to within the time that an attach takes
	f.disconnect(c)
	f.publish(connect(t, "amqps://"+f.node.AMQPS, f.options()), "retained.b", 1, 1)
	f.proxy.Heal()
	f.receive(consumer, "1")
}

func TestCloseDuringAnOutageReportsThatAcknowledgementsAreInDoubt(t *testing.T) {
	f := begin(t)
	c := f.connect()
	consumer := f.subscribe(c, client.Subscription{Address: "doubted", Durable: "doubted"})
	f.publish(c, "doubted", 1, 1)
	check(t, f.receive(consumer, "1").Ack())
	f.disconnect(c)
	wantError(t, consumer.Close(), temporary, "lost the connection")
}

func TestHandlerAcknowledgesRetriesAndRejects(t *testing.T) {
	f := begin(t)
	c := f.connect()
	for _, job := range []string{"malformed", "good", "failing"} {
		check(t, c.Publish(f.ctx, "failing.jobs", client.Message{Body: []byte(job)}))
	}
	var calls []string
	check(t, c.Consume(f.ctx, client.Subscription{Address: "failing.jobs", Queue: true, StopAfter: 4}, func(d *client.Delivery) error {
		calls = append(calls, fmt.Sprintf("%s %d", d.Body, d.Attempt))
		switch string(d.Body) {
		case "malformed":
			return d.Reject("not JSON")
		case "failing":
			return fmt.Errorf("failure %d", d.Attempt)
		}
		return nil
	}))
	if got, want := strings.Join(calls, ", "), "malformed 1, good 1, failing 1, failing 2"; got != want {
		t.Errorf("the handler got %s, want %s", got, want)
	}

	dead := f.subscribe(c, client.Subscription{Address: "dead", Queue: true})
	if letter := f.receive(dead, "malformed").DeadLetter; letter.Reason != "rejected" || !strings.Contains(letter.Error, "not JSON") {
		t.Errorf("the first dead letter is %+v", letter)
	}
	if letter := f.receive(dead, "failing").DeadLetter; letter.Reason != "max-deliveries" || letter.Address != "failing.jobs" || letter.Deliveries != 2 || letter.Error != "failure 2" {
		t.Errorf("the second dead letter is %+v", letter)
	}
}

func TestG16HandlerChoosesTheDelayOfARetry(t *testing.T) {
	const delay = 100 * time.Millisecond
	f := begin(t)
	c := f.connect()
	s := client.Subscription{Address: "later", Durable: "later", StopAfter: 3, Limits: client.Limits{RedeliveryDelay: time.Hour}}
	check(t, f.subscribe(c, s).Close())
	f.publish(c, "later", 1, 1)
	var calls []time.Time
	check(t, c.Consume(f.ctx, s, func(d *client.Delivery) error {
		calls = append(calls, time.Now())
		switch len(calls) {
		case 1:
			return d.RetryAfter(delay)
		case 2:
			return fmt.Errorf("mail: %w", client.RetryAfter(delay, context.DeadlineExceeded))
		}
		return nil
	}))
	if len(calls) != 3 || calls[2].Sub(calls[0]) < delay*3/2 {
		t.Errorf("the handler ran at %v, want three calls %v apart", calls, delay)
	}
}

func TestCanceledConsumeFinishesItsMessageAndFailsNoOther(t *testing.T) {
	f := begin(t)
	c := f.connect()
	s := client.Subscription{Address: "canceled", Durable: "canceled", Limits: client.Limits{MaxDeliveries: 1}}
	check(t, f.subscribe(c, s).Close())
	f.publish(c, "canceled", 1, 50)
	ctx, cancel := context.WithCancel(f.ctx)
	check(t, c.Consume(ctx, s, func(*client.Delivery) error {
		cancel()
		return nil
	}))
	if d := f.receive(f.subscribe(c, s), "2"); d.Gap != nil {
		t.Errorf("closing has cost %v", d.Gap)
	}
}

// rawSender returns a sender for what go-amqp cannot send.
func (f *fixture) rawSender(address string) *endpointtest.Sender {
	f.Helper()
	c := must(endpointtest.Dial(f.ctx, f.node.AMQP, endpoint.Config{SASL: &endpoint.Credentials{User: "alice", Password: password}}))(f.T)
	f.Cleanup(func() { c.Close() })
	return must(c.Sender(f.ctx, address))(f.T)
}

func TestMessageThatGoAMQPCannotDecodeIsDelivered(t *testing.T) {
	f := begin(t)
	consumer := f.subscribe(f.connect(), client.Subscription{Address: "odd", Queue: true})
	sender := f.rawSender("odd")
	listAsKey := amqp.Map{{Key: []any{"key"}, Value: "value"}}
	for _, m := range []amqp.Message{
		{MessageAnnotations: amqp.Map{{Key: amqp.Symbol("x-opt-odd"), Value: listAsKey}}, Value: "body"},
		{Value: listAsKey},
		{Value: amqp.Map{{Key: "order", Value: int64(7)}}},
	} {
		must(sender.Transfer(f.ctx, endpoint.Outgoing{Prefix: m.Append(nil)}))(t)
	}
	for _, body := range []string{"body", ""} {
		if d := f.receive(consumer, body); d.DecodeError == nil || d.Sequence == 0 || d.Ack() != nil {
			t.Errorf("%q: error %v, sequence %d", body, d.DecodeError, d.Sequence)
		}
	}
	f.receive(consumer, `{"order":7}`)
}

func TestG04ReplayRepeatsWhatWasNotAcknowledged(t *testing.T) {
	f := begin(t)
	c := f.connect()
	f.publish(c, "retained.c", 1, 4)
	slowRetries := client.Limits{RedeliveryDelay: time.Hour, MaxRedeliveryDelay: time.Hour}
	consumer := f.subscribe(c, client.Subscription{Address: "retained.c", Start: client.Earliest(), Limits: slowRetries})
	check(t, f.receive(consumer, "1").Ack())
	check(t, f.receive(consumer, "2").Retry())

	f.reconnect(c)
	retried := f.receive(consumer, "2")
	check(t, retried.Ack())
	unsettled := f.receive(consumer, "3")

	f.reconnect(c)
	repeated := f.receive(consumer, "3")
	if !retried.Redelivered || unsettled.Redelivered || !repeated.Redelivered {
		t.Errorf("Redelivered is %t, %t and %t, want true, false and true", retried.Redelivered, unsettled.Redelivered, repeated.Redelivered)
	}
}

func TestG06ConsumerLearnsThatItsSubscriptionWasRemovedDuringAnOutage(t *testing.T) {
	f := begin(t)
	c := f.connect()
	consumer := f.subscribe(c, client.Subscription{Address: "vanished", Durable: "vanished", Shared: true})
	f.reconnect(c)
	f.publish(c, "vanished", 1, 2)
	if gap := f.receive(consumer, "1").Gap; gap != nil {
		t.Errorf("the subscription has stayed, but the gap is %v", gap)
	}

	f.disconnect(c)
	f.admin("subscription", "rm", "vanished", "--yes")
	f.proxy.Heal()
	await(t, "the consumer has attached again", func() bool { return !consumer.AttachedSince().IsZero() })
	f.publish(c, "vanished", 3, 4)
	if gap := f.receive(consumer, "3").Gap; gap == nil || gap.UnknownCause != client.CauseRemoved {
		t.Errorf("the gap is %+v", gap)
	}
	if gap := f.receive(consumer, "4").Gap; gap != nil {
		t.Errorf("the gap is repeated: %v", gap)
	}
}

// go-amqp closes the connection if it cannot encode an attach frame.
func TestTextThatCannotBeSentFailsAlone(t *testing.T) {
	f := begin(t)
	c := f.connect()
	for _, text := range []string{"\xff", strings.Repeat("x", 100_000)} {
		_, err := c.NewPublisher(brief(t), text, nil)
		wantError(t, err, permanent, "the address")
		for field, s := range map[string]client.Subscription{
			"Subscription.Address":  {Address: text},
			"Subscription.Durable":  {Address: "text", Durable: text},
			"Subscription.Selector": {Address: "text", Selector: text},
			"Limits.Overflow":       {Address: "text", Durable: "text", Limits: client.Limits{Overflow: client.Overflow(text)}},
		} {
			_, err := c.Subscribe(brief(t), s)
			wantError(t, err, permanent, field)
		}
	}
}
