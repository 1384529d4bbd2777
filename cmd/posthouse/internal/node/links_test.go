package node

import (
	"errors"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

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
