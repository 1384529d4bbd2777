package node

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// amqpClient is a session with one node. Its methods fail the test on unexpected errors.
type amqpClient struct {
	*goamqp.Session
	conn    *goamqp.Conn
	address string // of the node's listener
	t       *testing.T
	ctx     context.Context
}

func connect(t *testing.T, n *testNode) amqpClient {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	t.Cleanup(cancel)
	conn, err := goamqp.Dial(ctx, "amqp://"+n.clientListener.Addr().String(), nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return amqpClient{conn: conn, address: n.clientListener.Addr().String(), t: t, ctx: ctx}.newSession()
}

// newSession returns a client with another session of the connection. A link that the node will detach needs its own,
// because go-amqp can reuse the link's handle before it has answered the detach.
func (c amqpClient) newSession() amqpClient {
	c.t.Helper()
	var err error
	if c.Session, err = c.conn.NewSession(c.ctx, nil); err != nil {
		c.t.Fatal(err)
	}
	return c
}

func (c amqpClient) sender(address string, capabilities ...string) *goamqp.Sender {
	c.t.Helper()
	s, err := c.NewSender(c.ctx, address, &goamqp.SenderOptions{TargetCapabilities: capabilities})
	if err != nil {
		c.t.Fatal(err)
	}
	return s
}

func (c amqpClient) receiver(address string, capabilities ...string) *goamqp.Receiver {
	c.t.Helper()
	r, err := c.NewReceiver(c.ctx, address, &goamqp.ReceiverOptions{SourceCapabilities: capabilities})
	if err != nil {
		c.t.Fatal(err)
	}
	return r
}

func (c amqpClient) send(s *goamqp.Sender, m *goamqp.Message) {
	c.t.Helper()
	if err := s.Send(c.ctx, m, nil); err != nil {
		c.t.Fatal(err)
	}
}

// expect receives and accepts the next message, which must have the given body.
func (c amqpClient) expect(r *goamqp.Receiver, body string) *goamqp.Message {
	c.t.Helper()
	m, err := r.Receive(c.ctx, nil)
	if err != nil {
		c.t.Fatal(err)
	}
	if string(m.GetData()) != body {
		c.t.Fatalf("received %.20q, want %.20q", m.GetData(), body)
	}
	if err := r.AcceptMessage(c.ctx, m); err != nil {
		c.t.Fatal(err)
	}
	return m
}

func message(body string) *goamqp.Message { return goamqp.NewMessage([]byte(body)) }

// Values of x-opt-jms-dest.
const jmsQueue, jmsTopic int8 = 0, 1

func jmsMessage(to string, destination int8, body string) *goamqp.Message {
	m := message(body)
	m.Properties, m.Annotations = &goamqp.MessageProperties{To: &to}, goamqp.Annotations{"x-opt-jms-dest": destination}
	return m
}

func wantCondition(t *testing.T, what string, err error, want goamqp.ErrCond) {
	t.Helper()
	var remote *goamqp.Error
	if link := (*goamqp.LinkError)(nil); errors.As(err, &link) {
		remote = link.RemoteErr
	} else {
		errors.As(err, &remote)
	}
	if remote == nil || remote.Condition != want {
		t.Errorf("%s: got %v, want %s", what, err, want)
	}
}

// atInteriorAndEdge runs each test with clients of a single node, and with clients of an edge router connected to it.
// Addresses that begin with prefix belong to that run alone.
func atInteriorAndEdge(t *testing.T, tests map[string]func(t *testing.T, interior *testNode, c amqpClient, prefix string)) {
	interior := start(t, "--listeners", "address=127.0.0.1:0,role=edge",
		"--policies", "pattern=/*/news,distribution=multicast", "--policies", "pattern=*/calls,distribution=balanced",
		"--policies", "pattern=*/locked,auto-create-queues=false")
	edge := start(t, "--node", "edge", "--waypoint=false",
		"--connectors", "role=edge,address="+interior.edgeListeners[0].Addr().String())
	for name, test := range tests {
		for where, n := range map[string]*testNode{"interior": interior, "edge": edge} {
			t.Run(name+" at "+where, func(t *testing.T) {
				test(t, interior, connect(t, n), strings.ReplaceAll(name, " ", "-")+"-"+where+"/")
			})
		}
	}
}

func TestG01QueueIsAutoCreatedUnlessTheAddressConflicts(t *testing.T) {
	t.Parallel()
	atInteriorAndEdge(t, map[string]func(*testing.T, *testNode, amqpClient, string){
		"send then receive": func(t *testing.T, _ *testNode, c amqpClient, p string) {
			c.send(c.sender(p+"work", "queue"), message("1"))
			c.send(c.sender(p+"work"), message("2"))
			r := c.receiver(p + "work")
			c.expect(r, "1")
			c.expect(r, "2")
		},
		"anonymous producer": func(t *testing.T, _ *testNode, c amqpClient, p string) {
			relay, large := c.sender(""), strings.Repeat("x", 3<<20)
			c.send(relay, jmsMessage(p+"small", jmsQueue, "1"))
			c.send(relay, jmsMessage(p+"large", jmsQueue, large))
			c.expect(c.receiver(p+"small"), "1")
			c.expect(c.receiver(p+"large"), large)
		},
		"consumer sets limits": func(t *testing.T, _ *testNode, c amqpClient, p string) {
			for property, want := range map[string]goamqp.ErrCond{
				"posthouse:max-deliveries": goamqp.ErrCondNotAllowed, "posthouse:typo": goamqp.ErrCondInvalidField,
			} {
				_, err := c.NewReceiver(c.ctx, p+"work", &goamqp.ReceiverOptions{
					SourceCapabilities: []string{"queue"}, Properties: map[string]any{property: 1}})
				wantCondition(t, property, err, want)
			}
		},
		"refused presettled message": func(t *testing.T, _ *testNode, c amqpClient, p string) {
			relay := c.sender("")
			var err error
			for err == nil { // until the detach arrives
				err = relay.Send(c.ctx, jmsMessage(p+"locked", jmsQueue, "1"), &goamqp.SendOptions{Settled: true})
				time.Sleep(10 * time.Millisecond)
			}
			wantCondition(t, "the anonymous link", err, goamqp.ErrCondNotAllowed)
		},
		"workers share": func(t *testing.T, _ *testNode, c amqpClient, p string) {
			c.sender(p+"work", "queue") // a receiver without a capability would keep the address a topic
			// Each worker has one credit and settles nothing, so each gets one of the two messages.
			early := c.receiver(p + "work")
			durable, err := c.NewReceiver(c.ctx, p+"work", &goamqp.ReceiverOptions{
				SourceCapabilities: []string{"queue"}, SourceExpiryPolicy: goamqp.ExpiryPolicyNever})
			if err != nil {
				t.Fatal(err)
			}
			s := c.sender(p + "work")
			c.send(s, message("1"))
			c.send(s, message("2"))
			var got []string
			for _, r := range []*goamqp.Receiver{early, durable} {
				m, err := r.Receive(c.ctx, nil)
				if err != nil {
					t.Fatal(err)
				}
				got = append(got, string(m.GetData()))
			}
			if slices.Sort(got); !slices.Equal(got, []string{"1", "2"}) {
				t.Errorf("the workers received %v", got)
			}
		},
		"earlier links": func(t *testing.T, _ *testNode, c amqpClient, p string) {
			plain, topic, topicSender := c.receiver(p+"a"), c.receiver(p+"a", "topic"), c.sender(p+"a", "topic")
			_, err := c.Session.NewSender(c.ctx, p+"a", &goamqp.SenderOptions{TargetCapabilities: []string{"queue"}})
			wantCondition(t, "queue sender on a topic with subscribers", err, goamqp.ErrCondNotAllowed)
			c.send(topicSender, message("direct"))
			c.expect(topic, "direct")
			c.expect(plain, "direct")

			topicSender = c.sender(p+"b", "topic")
			c.sender(p+"b", "queue")
			wantCondition(t, "topic sender", topicSender.Send(c.ctx, message("x"), nil), goamqp.ErrCondNotAllowed)
		},
		"contradictions": func(t *testing.T, interior *testNode, c amqpClient, p string) {
			interior.call(http.MethodPost, admin.PathSubscriptions, fmt.Sprintf(`{"name": %q, "address": %q}`, p, p+"subscribed"), nil)
			c.sender(p+"work", "queue")
			relay := c.sender("")
			for address, capability := range map[string]string{
				"news": "queue", "locked": "queue", "subscribed": "queue", "work": "topic",
			} {
				_, err := c.NewSender(c.ctx, p+address, &goamqp.SenderOptions{TargetCapabilities: []string{capability}})
				wantCondition(t, "sender to "+address, err, goamqp.ErrCondNotAllowed)
				_, err = c.NewReceiver(c.ctx, p+address, &goamqp.ReceiverOptions{SourceCapabilities: []string{capability}})
				wantCondition(t, "receiver from "+address, err, goamqp.ErrCondNotAllowed)
				m := jmsMessage(p+address, map[string]int8{"queue": jmsQueue, "topic": jmsTopic}[capability], "x")
				wantCondition(t, "message to "+address, relay.Send(c.ctx, m, nil), goamqp.ErrCondNotAllowed)
				c.send(c.sender(p+address), message("other publishers are not affected"))
			}
			audit, err := c.NewReceiver(c.ctx, p+"work", &goamqp.ReceiverOptions{
				SourceCapabilities: []string{"topic"}, SourceExpiryPolicy: goamqp.ExpiryPolicyNever})
			if err != nil {
				t.Fatal(err)
			}
			c.send(relay, jmsMessage(p+"work", jmsQueue, "copy"))
			c.expect(audit, "copy")
		},
		"balanced": func(t *testing.T, interior *testNode, c amqpClient, p string) {
			r := c.receiver(p+"calls", "queue")
			for _, capability := range []string{"queue", "topic"} {
				if _, err := c.sender(p+"calls", capability).SendWithReceipt(c.ctx, message(capability), nil); err != nil {
					t.Fatal(err)
				}
				c.expect(r, capability)
			}
			if code := interior.call(http.MethodGet, subscriptionURL(p+"calls"), "", nil); code != http.StatusNotFound {
				t.Errorf("looking for a queue: status %d, want 404", code)
			}
		},
		"removal": func(t *testing.T, interior *testNode, c amqpClient, p string) {
			s, path := c.sender(p+"work", "queue"), subscriptionURL("/"+p+"work")
			c.send(s, message("old"))
			var queue admin.Subscription
			if interior.call(http.MethodGet, path, "", &queue); !queue.AutoCreated || queue.Messages != 1 {
				t.Errorf("got %+v, want an auto-created queue with one message", queue)
			}
			if code := interior.call(http.MethodDelete, path+"?now=true", "", nil); code != http.StatusOK {
				t.Fatalf("remove: status %d", code)
			}
			c.sender(p+"work", "topic")
			c.send(s, message("new")) // creates the queue again
			c.expect(c.receiver(p+"work"), "new")
		},
	})
}

func subscriptionURL(name string) string { return admin.PathSubscriptions + "/" + url.PathEscape(name) }

func TestLeadingSlashIsStripped(t *testing.T) {
	t.Parallel()
	atInteriorAndEdge(t, map[string]func(*testing.T, *testNode, amqpClient, string){
		"links": func(t *testing.T, interior *testNode, c amqpClient, p string) {
			interior.call(http.MethodPost, admin.PathSubscriptions, fmt.Sprintf(`{"name": %q, "address": %q}`, p, "/"+p+"x"), nil)
			durable, err := c.NewReceiver(c.ctx, "/"+p+"x", &goamqp.ReceiverOptions{
				Properties: map[string]any{"posthouse:subscription": p}})
			if err != nil {
				t.Fatal(err)
			}
			plain, slashed, other := c.receiver(p+"x"), c.receiver("/"+p+"x"), c.receiver("//"+p+"x")
			c.send(c.sender(""), jmsMessage("/"+p+"x", jmsTopic, "relayed"))
			c.send(c.sender("/"+p+"x"), message("sent"))
			for _, r := range []*goamqp.Receiver{durable, plain, slashed} {
				if to := *c.expect(r, "relayed").Properties.To; to != "/"+p+"x" {
					t.Errorf("the message's to was changed to %q", to)
				}
				c.expect(r, "sent")
			}
			if _, err := connect(t, interior).sender("//"+p+"x").SendWithReceipt(c.ctx, message("two slashes"), nil); err != nil {
				t.Fatal(err)
			}
			c.expect(other, "two slashes")
			_, err = c.NewSender(c.ctx, "/", nil)
			wantCondition(t, "the address /", err, goamqp.ErrCondInvalidField)
		},
		"admin": func(t *testing.T, interior *testNode, c amqpClient, p string) {
			c.receiver("/" + p + "news")
			for path, want := range map[string]string{
				admin.PathExplain: `"rule":"*/news"`, admin.PathNetworkPaths: `"address":"` + p + `news"`,
			} {
				var body bytes.Buffer
				if interior.call(http.MethodGet, path+"?address=/"+p+"news", "", &body); !strings.Contains(body.String(), want) {
					t.Errorf("%s: got %s, want %s", path, &body, want)
				}
			}
		},
	})
}

func TestG01RemovedQueueRejectsPublishes(t *testing.T) {
	t.Parallel()
	remove := func(t *testing.T, interior *testNode, address string, now bool) {
		t.Helper()
		request := admin.DeleteSubscriptionRequest{Name: address, Now: now}
		if _, err := interior.client().DeleteSubscription(t.Context(), request); err != nil {
			t.Fatal(err)
		}
	}
	untilCreatedAgain := func(now bool) func(*testing.T, *testNode, amqpClient, string) {
		return func(t *testing.T, interior *testNode, c amqpClient, p string) {
			c.sender(p+"work", "queue")
			s := c.newSession().sender(p + "work")
			remove(t, interior, p+"work", now)
			wantCondition(t, "the earlier sender", s.Send(c.ctx, message("x"), nil), goamqp.ErrCondResourceDeleted)
			wantCondition(t, "a new sender", c.newSession().sender(p+"work").Send(c.ctx, message("x"), nil), goamqp.ErrCondResourceDeleted)
			r := c.receiver(p+"work", "queue")
			wantCondition(t, "the earlier sender's link", s.Send(c.ctx, message("x"), nil), goamqp.ErrCondResourceDeleted)
			c.send(c.sender(p+"work"), message("kept"))
			c.expect(r, "kept")
		}
	}
	atInteriorAndEdge(t, map[string]func(*testing.T, *testNode, amqpClient, string){
		"rm":     untilCreatedAgain(false),
		"rm now": untilCreatedAgain(true),
		"presettled": func(t *testing.T, interior *testNode, c amqpClient, p string) {
			c.sender(p+"work", "queue")
			remove(t, interior, p+"work", true)
			s := c.newSession().sender(p + "work")
			var err error
			for err == nil { // until the detach arrives
				err = s.Send(c.ctx, message("x"), &goamqp.SendOptions{Settled: true})
				time.Sleep(10 * time.Millisecond)
			}
			wantCondition(t, "the link", err, goamqp.ErrCondResourceDeleted)
		},
	})
}

func TestG16RemovingAStrayQueueRestoresItsTopic(t *testing.T) {
	t.Parallel()
	atInteriorAndEdge(t, map[string]func(*testing.T, *testNode, amqpClient, string){
		"pattern": func(t *testing.T, interior *testNode, c amqpClient, p string) {
			api := interior.client()
			subscriber, err := c.NewReceiver(c.ctx, p+"#", &goamqp.ReceiverOptions{Properties: map[string]any{"posthouse:subscription": p}})
			if err != nil {
				t.Fatal(err)
			}
			publisher := c.sender(p + "eu")
			c.sender(p+"eu", "queue")
			queue := admin.SubscriptionRef{Name: p + "eu"}
			s, err := api.SetLimits(c.ctx, admin.SetLimitsRequest{SubscriptionRef: queue, Limits: model.Limits{MaxMessages: 1}})
			if err != nil || !strings.Contains(s.Warning, p+"#") {
				t.Fatalf("the queue has the warning %q (%v), want one that names the pattern", s.Warning, err)
			}
			c.send(publisher, message("before"))
			wantCondition(t, "the full queue", publisher.Send(c.ctx, message("x"), nil), goamqp.ErrCondResourceLimitExceeded)

			if _, err := api.DeleteSubscription(c.ctx, admin.DeleteSubscriptionRequest{SubscriptionRef: queue, Now: true}); err != nil {
				t.Fatal(err)
			}
			// The news that nothing is full any more may still be on its way to the router.
			for err := publisher.Send(c.ctx, message("after"), nil); err != nil; err = publisher.Send(c.ctx, message("after"), nil) {
				if wantCondition(t, "after the removal", err, goamqp.ErrCondResourceLimitExceeded); t.Failed() {
					return
				}
			}
			c.expect(subscriber, "before")
			c.expect(subscriber, "after")
		},
	})
}

func TestG06RefusedLimitsLeaveTheSubscriptionUnchanged(t *testing.T) {
	t.Parallel()
	refused := func(property string, value any, want goamqp.ErrCond) func(*testing.T, *testNode, amqpClient, string) {
		return func(t *testing.T, interior *testNode, c amqpClient, p string) {
			properties := map[string]any{"posthouse:subscription": p, "posthouse:lower-limits": "refuse", "posthouse:max-age": "1h"}
			subscriber, err := c.NewReceiver(c.ctx, p+"orders", &goamqp.ReceiverOptions{Properties: properties})
			if err != nil {
				t.Fatal(err)
			}
			properties[property] = value
			_, err = c.newSession().NewReceiver(c.ctx, p+"orders", &goamqp.ReceiverOptions{Properties: properties})
			wantCondition(t, "the second link", err, want)
			if e, ok := errors.AsType[*goamqp.Error](err); !ok || len(e.Info) == 0 {
				t.Errorf("the refusal has no info: %v", err)
			}
			s, err := interior.client().Subscription(c.ctx, admin.SubscriptionRef{Name: p})
			if err != nil || s.Limits.MaxAge() != time.Hour {
				t.Errorf("max-age is %v (%v), want 1h", s.Limits.MaxAge(), err)
			}
			if strings.HasSuffix(p, "-edge/") {
				return // an edge ends the earlier link before it asks its interior router
			}
			c.send(c.sender(p+"orders"), message("kept"))
			c.expect(subscriber, "kept")
		}
	}
	atInteriorAndEdge(t, map[string]func(*testing.T, *testNode, amqpClient, string){
		"lower limit":    refused("posthouse:max-age", "1m", goamqp.ErrCondPreconditionFailed),
		"forbidden mode": refused("posthouse:overflow", "reject", goamqp.ErrCondInvalidField),
	})
}

// The address of a removed queue rejects publishes also after a restart, and is a topic when limits.undelete has passed.
// It never is one for a link that was attached to the queue.
func TestG01RemovedQueueSurvivesRestartAndExpires(t *testing.T) {
	t.Parallel()
	data := t.TempDir()
	remove := func(t *testing.T, n *testNode, address string) {
		connect(t, n).sender(address, "queue")
		if code := n.call(http.MethodDelete, subscriptionURL(address)+"?now=true", "", nil); code != http.StatusOK {
			t.Fatalf("remove: status %d", code)
		}
	}
	t.Run("before", func(t *testing.T) { remove(t, start(t, "--data", data), "long") })

	n := start(t, "--data", data, "--limits.undelete", "1ms")
	c := connect(t, n)
	olderThanQueue := c.newSession().sender("short")
	c.sender("short", "queue")
	c.send(olderThanQueue, message("stored"))
	idle := c.newSession().sender("short")
	remove(t, n, "short")
	for c.newSession().sender("short").Send(c.ctx, message("x"), nil) != nil {
		time.Sleep(20 * time.Millisecond)
	}
	wantCondition(t, "a sender that was idle", idle.Send(c.ctx, message("x"), nil), goamqp.ErrCondResourceDeleted)
	wantCondition(t, "a sender older than the queue", olderThanQueue.Send(c.ctx, message("x"), nil), goamqp.ErrCondResourceDeleted)
	wantCondition(t, "after the restart", c.newSession().sender("long").Send(c.ctx, message("x"), nil), goamqp.ErrCondResourceDeleted)

	policy, err := n.client().Policy(c.ctx)
	if err != nil {
		t.Fatal(err)
	}
	policy.Rules = append(policy.Rules, model.Rule{Pattern: "long", Type: model.Topic})
	if _, err := n.client().SetPolicy(c.ctx, admin.SetPolicyRequest{Policy: policy}); err != nil {
		t.Fatal(err)
	}
	c.send(c.sender("long"), message("the policy has declared a topic"))
}
