package node

import (
	"bytes"
	"context"
	"regexp"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A large message is moved to the dead-letter queue in parts, and is intact after it is requeued.
func TestLargeDeadLetterIsRequeuedIntact(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=orders,dead-letter-address=dead", "--policies", "pattern=dead,type=queue")
	if code := n.call("POST", admin.PathSubscriptions, `{"name": "billing", "address": "orders"}`, nil); code != 200 {
		t.Fatal(code)
	}
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	session := n.dial(ctx, "")
	sender, err := session.NewSender(ctx, "orders", nil)
	if err != nil {
		t.Fatal(err)
	}
	body := bytes.Repeat([]byte("a large order. "), 150_000)
	if err := sender.Send(ctx, goamqp.NewMessage(body), nil); err != nil {
		t.Fatal(err)
	}
	orders, err := session.NewReceiver(ctx, "orders",
		&goamqp.ReceiverOptions{Name: "any",
			SourceExpiryPolicy: goamqp.ExpiryPolicyNever,
			Properties:         map[string]any{plainamqp.PropSubscription: "billing"}})
	if err != nil {
		t.Fatal(err)
	}
	receive := func(r *goamqp.Receiver) *goamqp.Message {
		t.Helper()
		m, err := r.Receive(ctx, nil)
		if err != nil {
			t.Fatal(err)
		}
		if !bytes.Equal(m.GetData(), body) {
			t.Errorf("received %d bytes that differ from those sent", len(m.GetData()))
		}
		return m
	}
	if err := orders.RejectMessage(ctx, receive(orders), nil); err != nil {
		t.Fatal(err)
	}
	var dead admin.Subscription
	for ; dead.Messages != 1; time.Sleep(5 * time.Millisecond) {
		if n.call("GET", admin.PathSubscriptions+"/dead", "", &dead); ctx.Err() != nil {
			t.Fatalf("the message did not reach the dead-letter queue: %+v", dead)
		}
	}
	// The alert rules compare these counters to find rejected messages that have no dead-letter address.
	counted := regexp.MustCompile(`(?m)^posthouse_leader_(dead_letters|dropped)_total\{cause="rejected",.*\} 1$`)
	for metrics := new(bytes.Buffer); len(counted.FindAll(metrics.Bytes(), -1)) != 2; time.Sleep(5 * time.Millisecond) {
		metrics.Reset()
		if n.call("GET", admin.PathMetrics, "", metrics); ctx.Err() != nil {
			t.Fatalf("the message is not counted as both dropped and dead-lettered: %q", counted.FindAll(metrics.Bytes(), -1))
		}
	}
	var back admin.RequeueResult
	if code := n.call("POST", admin.PathSubscriptions+"/dead/requeue", "{}", &back); code != 200 || back.Requeued != 1 {
		t.Fatalf("%d %+v", code, back)
	}
	if err := orders.AcceptMessage(ctx, receive(orders)); err != nil {
		t.Fatal(err)
	}
}

// A dead letter whose subscription is gone stays in its queue, and the error says what to do.
func TestRequeueToADeletedSubscriptionFails(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=orders,dead-letter-address=dead,dead-letter-expired=true", "--policies", "pattern=dead,type=queue")
	mustCall := func(method, path, body string, out any) {
		t.Helper()
		if code := n.call(method, admin.PathSubscriptions+path, body, out); code != 200 {
			t.Fatalf("%s %s: status %d", method, path, code)
		}
	}
	mustCall("POST", "", `{"name": "billing", "address": "orders"}`, nil)
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	sender, err := n.dial(ctx, "").NewSender(ctx, "orders", nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := sender.Send(ctx, &goamqp.Message{Header: &goamqp.MessageHeader{TTL: time.Millisecond}, Value: "x"}, nil); err != nil {
		t.Fatal(err)
	}
	var dead admin.Subscription
	for ; dead.Messages != 1; time.Sleep(5 * time.Millisecond) {
		if n.call("GET", admin.PathSubscriptions+"/dead", "", &dead); ctx.Err() != nil {
			t.Fatalf("the message did not reach the dead-letter queue: %+v", dead)
		}
	}
	wantFailure := func(when string) {
		t.Helper()
		var result admin.RequeueResult
		mustCall("POST", "/dead/requeue", "{}", &result)
		if result.Requeued != 0 || len(result.Failed) != 1 || !strings.Contains(result.Failed[0].Error, "no longer exists") {
			t.Errorf("%s: got %+v, want one failure because the subscription no longer exists", when, result)
		}
	}
	mustCall("DELETE", "/billing?now=true", "", nil)
	wantFailure("without a subscription")
	mustCall("POST", "", `{"name": "audit", "address": "orders"}`, nil)
	wantFailure("with another subscription")
}
