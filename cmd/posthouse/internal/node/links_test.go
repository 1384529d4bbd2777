package node

import (
	"bytes"
	"errors"
	"net/http"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

type linkTests = map[string]func(t *testing.T, interior *testNode, c amqpClient, prefix string)

// durableSource returns the options of a receiver that uses only standard AMQP. An empty policy is AMQP's default.
func durableSource(link string, policy goamqp.ExpiryPolicy) *goamqp.ReceiverOptions {
	return &goamqp.ReceiverOptions{Name: link, SourceDurability: goamqp.DurabilityUnsettledState, SourceExpiryPolicy: policy}
}

// attach attaches a receiver on a session of its own.
func (c amqpClient) attach(address string, o *goamqp.ReceiverOptions) (amqpClient, *goamqp.Receiver) {
	c.t.Helper()
	c = c.newSession()
	r, err := c.NewReceiver(c.ctx, address, o)
	if err != nil {
		c.t.Fatal(err)
	}
	return c, r
}

// subscriptionsOn returns the subscriptions on an address, without its queue.
func (r *testNode) subscriptionsOn(address string) (found []admin.Subscription) {
	r.t.Helper()
	all, err := r.client().Subscriptions(r.t.Context(), admin.ListSubscriptionsRequest{})
	if err != nil {
		r.t.Fatal(err)
	}
	for _, s := range all {
		if s.Address == address && !s.Queue {
			found = append(found, s)
		}
	}
	return found
}

func TestG19StandardSubscriberKeepsItsBacklog(t *testing.T) {
	t.Parallel()
	tests := linkTests{"balanced": func(_ *testing.T, _ *testNode, c amqpClient, p string) {
		_, r := c.attach(p+"calls", durableSource(p, "")) // durable alone asks for nothing where nothing can be stored
		if _, err := c.sender(p+"calls").SendWithReceipt(c.ctx, message("call"), nil); err != nil {
			c.t.Fatal(err)
		}
		c.expect(r, "call")
	}}
	for name, policy := range map[string]goamqp.ExpiryPolicy{"never": goamqp.ExpiryPolicyNever, "default": ""} {
		tests[name] = func(t *testing.T, interior *testNode, c amqpClient, p string) {
			first, r := c.attach(p+"orders", durableSource(p, policy))
			if err := errors.Join(r.Close(c.ctx), first.Close(c.ctx)); err != nil {
				t.Fatal(err)
			}
			waitFor(t, "the subscription expires after seven days", func() bool {
				found := interior.subscriptionsOn(p + "orders")
				return len(found) == 1 && found[0].Limits.ExpiresAfter() == 7*24*time.Hour
			})
			c.send(c.sender(p+"orders"), message("meanwhile"))
			_, r = c.attach(p+"orders", durableSource(p, policy))
			c.expect(r, "meanwhile")
		}
	}
	atInteriorAndEdge(t, tests)
}

func TestG19DurableSourceConsumesAQueue(t *testing.T) {
	t.Parallel()
	tests := linkTests{"earlier subscription": func(t *testing.T, interior *testNode, c amqpClient, p string) {
		jobs := c.sender(p+"jobs", "queue")
		asTopic := durableSource(p, goamqp.ExpiryPolicyNever)
		asTopic.SourceCapabilities = []string{"topic"}
		first, _ := c.attach(p+"jobs", asTopic)
		if err := first.Close(c.ctx); err != nil {
			t.Fatal(err)
		}
		c.send(jobs, message("job"))
		c.expect(c.receiver(p+"jobs"), "job")
		_, audit := c.attach(p+"jobs", durableSource(p, ""))
		c.expect(audit, "job")
	}}
	for name, policy := range map[string]goamqp.ExpiryPolicy{"never": goamqp.ExpiryPolicyNever, "default": ""} {
		tests[name] = func(t *testing.T, interior *testNode, c amqpClient, p string) {
			jobs := c.sender(p+"jobs", "queue")
			c.send(jobs, message("waiting"))
			// The workers have the same container ID and link name, and yet neither takes over from the other.
			var workers []*goamqp.Receiver
			for range 2 {
				conn, err := goamqp.Dial(c.ctx, "amqp://"+c.address, &goamqp.ConnOptions{ContainerID: "worker"})
				if err != nil {
					t.Fatal(err)
				}
				defer conn.Close()
				o := durableSource(p, policy)
				o.Credit = -1
				_, r := amqpClient{conn: conn, t: t, ctx: c.ctx}.attach(p+"jobs", o)
				workers = append(workers, r)
			}
			if found := interior.subscriptionsOn(p + "jobs"); len(found) > 0 {
				t.Fatalf("the worker has a subscription of its own: %s", found[0].Name)
			}
			c.send(jobs, message("new"))
			for i, job := range []string{"waiting", "new"} {
				if err := workers[i].IssueCredit(1); err != nil {
					t.Fatalf("worker %d: %v", i, err)
				}
				c.expect(workers[i], job)
			}
		}
	}
	atInteriorAndEdge(t, tests)
}

func TestG19NoFilterIsSilentlyKeptOrIgnored(t *testing.T) {
	t.Parallel()
	named := func(name string, filters ...goamqp.LinkFilter) *goamqp.ReceiverOptions {
		return &goamqp.ReceiverOptions{Properties: map[string]any{"posthouse:subscription": name}, Filters: filters}
	}
	leave := func(c amqpClient, _ *goamqp.Receiver) {
		if err := c.Close(c.ctx); err != nil {
			c.t.Fatal(err)
		}
	}
	atInteriorAndEdge(t, linkTests{
		"dropped selector": func(t *testing.T, interior *testNode, c amqpClient, p string) {
			leave(c.attach(p+"orders", named(p, goamqp.NewSelectorFilter("region = 'eu'"))))
			_, err := c.newSession().NewReceiver(c.ctx, p+"orders", named(p))
			wantCondition(t, "a link without the selector", err, goamqp.ErrCondPreconditionFailed)
			leave(c.attach("", named(p)))

			edit := admin.EditSubscriptionRequest{Name: p, Selector: new("region = 'us'")}
			if _, err := interior.client().EditSubscription(c.ctx, edit); err != nil {
				t.Fatal(err)
			}
			c.attach(p+"orders", named(p))
		},
		"operator's selector": func(t *testing.T, interior *testNode, c amqpClient, p string) {
			create := admin.CreateSubscriptionRequest{Name: p, Address: p + "orders", Selector: "region = 'eu'"}
			if _, err := interior.client().CreateSubscription(c.ctx, create); err != nil {
				t.Fatal(err)
			}
			c.attach(p+"orders", named(p))
		},
		"RabbitMQ's consumer timeout": func(t *testing.T, _ *testNode, c amqpClient, p string) {
			o := &goamqp.ReceiverOptions{Properties: map[string]any{"rabbitmq:consumer-timeout": uint64(60_000)}}
			_, err := c.newSession().NewReceiver(c.ctx, "/queues/"+p+"jobs", o)
			wantCondition(t, "a consumer with a timeout", err, goamqp.ErrCondNotImplemented)
		},
		"RabbitMQ's consumer priority": func(t *testing.T, _ *testNode, c amqpClient, p string) {
			o := &goamqp.ReceiverOptions{Properties: map[string]any{"rabbitmq:priority": int32(5)}}
			_, err := c.newSession().NewReceiver(c.ctx, p+"news", o)
			wantCondition(t, "a consumer with a priority", err, goamqp.ErrCondNotImplemented)
			c.attach(p+"news", &goamqp.ReceiverOptions{Properties: map[string]any{"rabbitmq:priority": int32(0)}})
		},
		"unknown filter": func(t *testing.T, interior *testNode, c amqpClient, p string) {
			sql := goamqp.NewLinkFilter("amqp:sql-filter", 0, "place = 'EBBR'")
			for kind, o := range map[string]*goamqp.ReceiverOptions{"durable": named(p, sql), "non-durable": {Filters: []goamqp.LinkFilter{sql}}} {
				_, err := c.newSession().NewReceiver(c.ctx, p+"weather", o)
				wantCondition(t, kind, err, goamqp.ErrCondNotImplemented)
			}
			c.attach(p+"weather", named(p, goamqp.NewLinkFilter("rabbitmq:stream-offset-spec", 0, "next")))
		},
	})
}

func TestG19ChangedLoginIsRefusedUntilTheHandOver(t *testing.T) {
	t.Parallel()
	n := start(t, "--amqp.plain-without-tls=true")
	anonymous, api := connect(t, n), n.client()
	ctx := anonymous.ctx
	login := func(user string) amqpClient {
		o := &goamqp.ConnOptions{ContainerID: "app"}
		if user != "anonymous" {
			o.SASLType = goamqp.SASLTypePlain(user, "password")
		}
		conn, err := goamqp.Dial(ctx, "amqp://"+anonymous.address, o)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		return amqpClient{conn: conn, t: t, ctx: ctx}.newSession()
	}
	// The filter no-local depends on the user, and yet must not make the new owner's link replace the subscription.
	o := durableSource("billing", goamqp.ExpiryPolicyNever)
	o.Credit = -1
	o.Filters = []goamqp.LinkFilter{goamqp.NewLinkFilter("no-local", amqp.FilterNoLocalCode, "x")}
	handOver := func(from, to string) error {
		_, err := api.EditSubscription(ctx, admin.EditSubscriptionRequest{Name: "app/billing", Owner: from, NewOwner: to})
		return err
	}
	wantRefusal := func(err error, text string) {
		t.Helper()
		if err == nil || !strings.Contains(err.Error(), text) {
			t.Fatalf("got %v, want an error with %q", err, text)
		}
	}
	leave := func(c amqpClient, _ *goamqp.Receiver) {
		if err := c.Close(ctx); err != nil {
			t.Fatal(err)
		}
	}
	for _, user := range []string{"ann", "bob", "eve"} {
		managerWith(t, n, admin.CreateRoleRequest{Name: user, Receive: []string{"#"}, Create: []string{"#"}})
	}
	first, r := login("anonymous").attach("orders", o)
	anonymous.send(anonymous.sender("orders"), message("waiting"))

	_, err := login("ann").NewReceiver(ctx, "orders", o)
	wantRefusal(err, "posthouse subscription set app/billing --owner anonymous --new-owner ann")
	wantRefusal(handOver("anonymous", "ann"), "is in use")
	leave(first, r)
	wantRefusal(handOver("anonymous", "nobody"), "could not attach")
	if err := handOver("anonymous", "ann"); err != nil {
		t.Fatal(err)
	}
	leave(login("ann").attach("orders", o))

	t.Log("a live user's subscription is no obstacle, but a removed user's is")
	leave(login("eve").attach("orders", o))
	wantRefusal(handOver("ann", "eve"), "already has a subscription")
	if _, err := api.DeleteUser(ctx, admin.DeleteRequest{Name: "ann"}); err != nil {
		t.Fatal(err)
	}
	_, err = login("bob").NewReceiver(ctx, "orders", o)
	wantRefusal(err, "--owner ann --new-owner bob")
	if err := handOver("ann", "bob"); err != nil {
		t.Fatal(err)
	}
	bob, r := login("bob").attach("orders", o)
	if err := r.IssueCredit(1); err != nil {
		t.Fatal(err)
	}
	bob.expect(r, "waiting")

	var metrics bytes.Buffer
	waitFor(t, "the shard has the new owner", func() bool {
		metrics.Reset()
		n.call(http.MethodGet, "/metrics", "", &metrics)
		return strings.Contains(metrics.String(), `owner="bob"`)
	})
}

func TestG19GeneratedContainerIDsRaiseACondition(t *testing.T) {
	t.Parallel()
	n := start(t)
	api := n.client()
	warnings := func() (text string) {
		status, err := api.ClusterDetails(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		for _, c := range status.Conditions {
			if c.Kind == admin.Orphaned {
				text += c.Message
			}
		}
		return text
	}
	for range 3 {
		c, _ := connect(t, n).attach("orders", durableSource("orders-in", goamqp.ExpiryPolicyNever))
		if got := warnings(); got != "" {
			t.Errorf("the warning is too early: %s", got)
		}
		if err := c.Close(c.ctx); err != nil {
			t.Fatal(err)
		}
	}
	waitFor(t, "the status warns", func() bool { return strings.HasPrefix(warnings(), `3 subscriptions of user "anonymous" on "orders"`) })
	ref := admin.SubscriptionRef{Name: n.subscriptionsOn("orders")[0].Name}
	if why, err := api.Diagnose(t.Context(), ref); err != nil || !strings.Contains(why.Text, "without a subscriber (2)") {
		t.Errorf("got the diagnosis %q, %v", why.Text, err)
	}

	if _, err := api.SetLimits(t.Context(), admin.SetLimitsRequest{SubscriptionRef: ref, Limits: model.Limits{ExpiresAfterMS: 3_600_000}}); err != nil {
		t.Fatal(err)
	}
	if got := warnings(); got != "" {
		t.Errorf("a subscription with a chosen expiry still counts: %s", got)
	}
}
