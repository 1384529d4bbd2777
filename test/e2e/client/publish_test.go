//go:build e2e

package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/client"
)

func TestMessageArrivesWithAllItsFields(t *testing.T) {
	f := begin(t)
	c := f.connect()
	consumer := f.subscribe(c, client.Subscription{Address: "fields.*", Durable: "fields", Selector: "region = 'eu'"})
	sent := client.Message{
		Body: bytes.Repeat([]byte("many frames "), 200_000), Properties: map[string]any{"region": "eu", "total": int64(7)},
		ID: "4711", Subject: "order", ContentType: "text/plain", Group: "customer-1", ReplyTo: "replies", CorrelationID: "call-1",
	}
	check(t, c.Publish(f.ctx, "fields.new", client.Message{Properties: map[string]any{"region": "us"}}))
	check(t, c.Publish(f.ctx, "fields.new", sent))

	d := f.receive(consumer, string(sent.Body))
	d.Body = nil
	sent.Body = nil
	d.Message.ID = d.ID
	if !reflect.DeepEqual(d.Message, sent) {
		t.Errorf("received %+v, want %+v", d.Message, sent)
	}
	if d.Address != "fields.new" || d.Sequence == 0 || d.Time.IsZero() || d.Redelivered || d.Attempt != 1 || d.Gap != nil {
		t.Errorf("address %q, sequence %d, time %v, redelivered %t, attempt %d, gap %v", d.Address, d.Sequence, d.Time, d.Redelivered, d.Attempt, d.Gap)
	}
}

func TestG19MessageForNoOneFailsUnlessItIsForATopic(t *testing.T) {
	f := begin(t)
	c := f.connect()
	err := c.Publish(f.ctx, "misspelled", numbered(1))
	wantError(t, err, permanent, "check the spelling")
	if !errors.Is(err, client.ErrUnrouted) || errors.Is(err, client.ErrOutcomeUnknown) {
		t.Errorf("got %v, want ErrUnrouted", err)
	}
	check(t, c.Publish(f.ctx, "topic://misspelled", numbered(2)))
	check(t, must(c.NewPublisher(f.ctx, "misspelled", &client.PublisherOptions{Topic: true}))(t).Publish(f.ctx, numbered(3)))
	check(t, c.Publish(f.ctx, "retained.unread", numbered(4)))

	_, err = c.NewPublisher(f.ctx, "misspelled", &client.PublisherOptions{Topic: true, Queue: true})
	wantError(t, err, permanent, "use one of them")
}

func TestRepeatedIDIsStoredOnceAcrossClientsWithOneName(t *testing.T) {
	f := begin(t)
	consumer := f.subscribe(f.connect(), client.Subscription{Address: "repeated", Durable: "repeated"})
	for _, m := range []client.Message{{ID: "a", Body: []byte("first")}, {ID: "a", Body: []byte("again")}, {Body: []byte("last")}} {
		o := f.options()
		o.Name = "shop"
		check(t, connect(t, f.url(), o).Publish(f.ctx, "repeated", m))
	}
	f.receive(consumer, "first")
	f.receive(consumer, "last")
}

func TestG19RepeatedIDIsStoredAgainWithoutAName(t *testing.T) {
	f := begin(t)
	c := f.connect()
	consumer := f.subscribe(c, client.Subscription{Address: "order-events", Queue: true})
	for _, event := range []string{"created", "paid", "shipped"} {
		check(t, c.Publish(f.ctx, "order-events", client.Message{ID: "4711", Body: []byte(event)}))
		if d := f.receive(consumer, event); d.ID != "4711" || len(d.Raw.DeliveryAnnotations) > 0 {
			t.Errorf("%s has the ID %q and the delivery annotations %v", event, d.ID, d.Raw.DeliveryAnnotations)
		}
	}
}

func TestRepublishedMessageIsNotTakenForADuplicate(t *testing.T) {
	f := begin(t)
	c := f.connect()
	consumer := f.subscribe(c, client.Subscription{Address: "republished", Queue: true})
	check(t, c.Publish(f.ctx, "republished", numbered(1)))
	check(t, c.Publish(f.ctx, "republished", f.receive(consumer, "1").Message))
	check(t, c.Publish(f.ctx, "republished", numbered(2)))
	f.receive(consumer, "1")
}

func TestCallerMayReuseTheBodyOfAMessageThatWaitsForAConnection(t *testing.T) {
	f := begin(t)
	c := f.connect()
	consumer := f.subscribe(c, client.Subscription{Address: "reused", Queue: true})
	p := must(c.NewPublisher(f.ctx, "reused", nil))(t)
	f.disconnect(c)
	body := []byte("before")
	receipt := must(p.PublishAsync(f.ctx, client.Message{Body: body}))(t)
	copy(body, "after!")
	f.proxy.Heal()
	check(t, receipt.Wait(f.ctx))
	f.receive(consumer, "before")
}

func TestFullQueueIsATemporaryErrorThatFlushReports(t *testing.T) {
	f := begin(t)
	p := must(f.connect().NewPublisher(f.ctx, "small.full", nil))(t)
	check(t, p.Publish(f.ctx, numbered(1)))
	check(t, p.Publish(f.ctx, numbered(2)))

	err := p.Publish(f.ctx, numbered(3))
	wantError(t, err, temporary, "at its limit")
	if e, ok := errors.AsType[*client.Error](err); !ok || e.Reason != "limit" || e.RetryAfter == 0 || errors.Is(err, client.ErrOutcomeUnknown) {
		t.Errorf("got %#v from %v", e, err)
	}
	for range 3 {
		must(p.PublishAsync(f.ctx, numbered(4)))(t)
	}
	wantError(t, p.Flush(f.ctx), temporary, "3 messages have failed")
	check(t, p.Close())
	if err := p.Publish(f.ctx, numbered(5)); !errors.Is(err, client.ErrClosed) {
		t.Errorf("after Close: got %v", err)
	}
}

func TestBadMessageFailsAlone(t *testing.T) {
	f := begin(t)
	c := f.connect()
	consumer := f.subscribe(c, client.Subscription{Address: "bad", Queue: true})
	wantError(t, c.Publish(f.ctx, "bad", client.Message{Properties: map[string]any{"p": struct{}{}}}), permanent, "publish to bad")
	wantError(t, c.Publish(f.ctx, "bad", client.Message{Subject: "\xff"}), permanent, "publish to bad")
	wantError(t, c.Publish(f.ctx, "bad.*", numbered(0)), permanent, "publish to bad.*")
	_, err := c.NewPublisher(f.ctx, "$events", nil)
	wantError(t, err, permanent, "publish to $events")
	check(t, c.Publish(f.ctx, "bad", numbered(1)))
	f.receive(consumer, "1")
}

func TestMessageWithoutCreditTimesOutAndIsNeverSent(t *testing.T) {
	f := begin(t)
	o := f.options()
	o.Timeout = 2 * time.Second
	c := connect(t, f.url(), o)
	p := must(c.NewPublisher(f.ctx, "rpc.unserved", nil))(t)

	err := must(p.PublishAsync(f.ctx, numbered(1)))(t).Wait(f.ctx)
	wantError(t, err, temporary, "no consumer")
	if !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("got %v, want a timeout", err)
	}
	_, err = p.PublishAsync(f.ctx, numbered(9))
	wantError(t, err, temporary, "earlier messages have failed")

	consumer := f.subscribe(c, client.Subscription{Address: "rpc.unserved"})
	receipt := must(p.PublishAsync(f.ctx, numbered(2)))(t)
	check(t, f.receive(consumer, "2").Ack())
	check(t, receipt.Wait(f.ctx))
}

func TestEachRequestGetsItsOwnReply(t *testing.T) {
	f := begin(t)
	c := f.connect()
	if _, err := c.Request(f.ctx, "rpc.upper", numbered(0)); !errors.Is(err, client.ErrNoConsumer) || !client.IsTemporary(err) {
		t.Errorf("without a responder: got %v", err)
	}

	words := []string{"one", "two", "three"}
	responder := f.subscribe(f.connect(), client.Subscription{Address: "rpc.upper"})
	results := make(chan error)
	for _, word := range words {
		go func() {
			reply, err := c.Request(f.ctx, "rpc.upper", client.Message{Body: []byte(word)})
			if err == nil && string(reply.Body) != strings.ToUpper(word) {
				err = errors.New(word + " got the reply " + string(reply.Body))
			}
			results <- err
		}()
	}
	// The deferred calls reply in the reverse order.
	func() {
		for range words {
			d := must(responder.Receive(f.ctx))(t)
			defer func() { check(t, errors.Join(d.Reply(f.ctx, client.Message{Body: bytes.ToUpper(d.Body)}), d.Ack())) }()
		}
	}()
	for range words {
		check(t, <-results)
	}
}

func TestFailoverFailsAWaitingRequestButNotTheNext(t *testing.T) {
	f := begin(t)
	c := f.connect()
	responder := f.subscribe(connect(t, "amqps://"+f.node.AMQPS, f.options()), client.Subscription{Address: "requests", Queue: true})
	results := make(chan error)
	request := func(n int) {
		_, err := c.Request(f.ctx, "requests", numbered(n))
		results <- err
	}

	go request(1)
	check(t, f.receive(responder, "1").Ack())
	f.reconnect(c)
	err := <-results
	if wantError(t, err, temporary, "lost the connection"); !errors.Is(err, client.ErrOutcomeUnknown) {
		t.Errorf("got %v, want an unknown outcome", err)
	}

	go request(2)
	check(t, f.receive(responder, "2").Reply(f.ctx, numbered(2)))
	check(t, <-results)
}

// linkCredit is the number of messages that a link can have without an outcome, at the node and in the client.
const linkCredit = 1000

// startRequests starts n requests of c, and receives them with c too. It returns the last one, and a channel for the results.
// They go to several addresses, because the node refunds the credit of an address that has a quarter of it for long.
func (f *fixture) startRequests(ctx context.Context, c *client.Client, prefix string, n int) (last *client.Delivery, results chan error) {
	const perAddress = linkCredit / 5
	results = make(chan error, n)
	for left := n; left > 0; left -= perAddress {
		address := fmt.Sprint(prefix, left)
		responder := f.subscribe(c, client.Subscription{Address: address, Prefetch: linkCredit})
		for range min(left, perAddress) {
			go func() {
				_, err := c.Request(ctx, address, numbered(0))
				results <- err
			}()
		}
		for range min(left, perAddress) {
			last = f.receive(responder, "0")
		}
	}
	return last, results
}

func TestWaitingRequestsDoNotHoldUpReplies(t *testing.T) {
	f := begin(t)
	ctx, cancel := context.WithCancel(f.ctx)
	defer cancel()
	last, results := f.startRequests(ctx, f.connect(), "rpc.busy", linkCredit)
	check(t, last.Reply(f.ctx, numbered(1)))
	check(t, <-results)
}

func TestRequestIsNotRepeatedWhenAnotherTimesOutWithoutCredit(t *testing.T) {
	f := begin(t)
	c := f.connect()
	// A canceled request keeps its credit until its responder settles it.
	ctx, cancel := context.WithCancel(f.ctx)
	_, canceled := f.startRequests(ctx, c, "rpc.stuck", linkCredit-1)
	cancel()
	for range linkCredit - 1 {
		<-canceled
	}
	responder := f.subscribe(c, client.Subscription{Address: "rpc.slow"})
	running := make(chan error, 1)
	go func() {
		_, err := c.Request(f.ctx, "rpc.slow", numbered(1))
		running <- err
	}()
	f.receive(responder, "1")

	// The client can withdraw this request only by ending the link.
	_, err := c.Request(brief(t), "rpc.slow", numbered(2))
	wantError(t, err, temporary, "takes no messages")

	go c.Request(f.ctx, "rpc.slow", numbered(3))
	f.receive(responder, "3")
	if err := <-running; !errors.Is(err, client.ErrOutcomeUnknown) || !client.IsTemporary(err) {
		t.Errorf("the running request got %v, want an unknown outcome", err)
	}
}
