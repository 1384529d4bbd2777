package node

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A large message is moved to the dead-letter queue in parts, and is intact after it is requeued.
func TestLargeDeadLetterIsRequeuedIntact(t *testing.T) {
	testenv.Slow(t)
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

func TestG15FloodEvictsNoDeadLettersOfOthers(t *testing.T) {
	t.Parallel()
	n := start(t, "--amqp.plain-without-tls=true", "--policies", "pattern=failed.#,type=queue,default-max-messages=3",
		"--policies", "pattern=orders.*,dead-letter-address=failed.${user}",
		"--policies", "pattern=jobs.*,type=queue,dead-letter-address=failed.${user}")
	ctx := t.Context()
	wantWarnings := func(address string, count int) {
		t.Helper()
		policy := model.Policy{Default: model.Rule{DeadLetterAddress: address}, Rules: []model.Rule{{Pattern: "failed.#", Type: model.Queue}}}
		change, err := n.client().SetPolicy(ctx, admin.SetPolicyRequest{Policy: admin.PolicyDocument{Policy: policy}, DryRun: true})
		if err != nil || len(change.Warnings) != count {
			t.Errorf("%s: got %q, %v; want %d warnings", address, change.Warnings, err, count)
		}
	}
	logIn := func(name string) manager {
		own := []string{"orders.*", "jobs.*", "failed.${user}"}
		return managerWith(t, n, admin.CreateRoleRequest{Name: name, Send: own, Receive: own, Create: own})
	}
	victim := logIn("ann.lee")
	managerWith(t, n, admin.CreateRoleRequest{Name: "sender", Send: []string{"#"}})
	wantWarnings("failed.all", 0)
	flooder := logIn("ann")
	wantWarnings("failed.all", 1)
	wantWarnings("failed.${user}", 0)

	reject := func(c manager, s plainamqp.Subscription, count int) *goamqp.Receiver {
		r, err := plainamqp.Subscribe(c.ctx, c.conn, s)
		if err != nil {
			t.Fatal(err)
		}
		for range count {
			c.send(c.sender(s.Address), message(s.Address))
			m, err := r.Receive(c.ctx, nil)
			if err != nil {
				t.Fatal(err)
			}
			if err := r.RejectMessage(c.ctx, m, nil); err != nil {
				t.Fatal(err)
			}
		}
		waitFor(t, "the dead letters have moved", func() bool {
			source, err := n.client().Subscription(ctx, admin.SubscriptionRef{Name: cmp.Or(s.Durable, s.Address)})
			return err == nil && source.Messages == 0
		})
		return r.Receiver
	}
	billing := reject(victim, plainamqp.Subscription{Address: "orders.eu", Durable: "billing"}, 2)
	reject(flooder, plainamqp.Subscription{Address: "orders.us", Durable: "flood"}, 10)
	reject(flooder, plainamqp.Subscription{Address: "jobs.x"}, 10)

	queues, err := n.client().DeadLetterQueues(ctx)
	var got []string
	for _, q := range queues {
		got = append(got, fmt.Sprintf("%s has %d, paid by %q", q.Address, q.Subscription.Messages, q.Subscription.Creator))
	}
	want := []string{`failed.ann has 3, paid by ""`, `failed.ann.lee has 2, paid by ""`, `failed.queue:jobs.x has 3, paid by "ann"`}
	if !slices.Equal(got, want) {
		t.Fatalf("got %q, %v; want %q", got, err, want)
	}
	if _, err := n.client().Requeue(ctx, admin.RequeueRequest{Name: "failed.ann.lee", Count: 1}); err != nil {
		t.Fatal(err)
	}
	victim.expect(billing, "orders.eu")
	victim.expect(victim.receiver("failed.ann.lee"), "orders.eu")
	_, err = flooder.NewReceiver(ctx, "failed.ann.lee", nil)
	wantCondition(t, "reading another user's dead letters", err, goamqp.ErrCondUnauthorizedAccess)
}
