//go:build e2e

package chaos

import (
	"context"
	"errors"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// If the client asks not to wait, every request gets a response or an error from a node that has lost its quorum
// or its interior router.
func TestRequestsCompleteWithoutQuorum(t *testing.T) {
	forEachVictim(t, func(o *outage) {
		type request func(context.Context) error
		t, setup := o.T, o.T.Context()
		session := func() (*goamqp.Conn, *goamqp.Session) {
			conn := valueOf(actor.DialRejecting(o.victim))(t)
			t.Cleanup(func() { conn.Close() })
			return conn, valueOf(conn.NewSession(setup, nil))(t)
		}
		durable := func(name string, mode goamqp.ReceiverSettleMode) *goamqp.ReceiverOptions {
			return &goamqp.ReceiverOptions{Name: name, Credit: -1, SettlementMode: &mode,
				SourceDurability: goamqp.DurabilityUnsettledState, SourceExpiryPolicy: goamqp.ExpiryPolicyNever}
		}
		// subscriber is a durable subscriber that holds one unsettled message.
		type subscriber struct {
			conn    *goamqp.Conn
			session *goamqp.Session
			*goamqp.Receiver
			accept request
		}
		subscribe := func(name string, mode goamqp.ReceiverSettleMode) subscriber {
			conn, s := session()
			r := valueOf(s.NewReceiver(setup, name, durable(name, mode)))(t)
			err := errors.Join(valueOf(s.NewSender(setup, name, nil))(t).Send(setup, goamqp.NewMessage(nil), nil), r.IssueCredit(2))
			m := valueOf(r.Receive(setup, nil))(t)
			if err != nil {
				t.Fatal(err)
			}
			return subscriber{conn, s, r, func(ctx context.Context) error { return r.AcceptMessage(ctx, m) }}
		}
		attach := func(address string, options *goamqp.ReceiverOptions) request {
			_, s := session()
			return func(ctx context.Context) error { _, err := s.NewReceiver(ctx, address, options); return err }
		}
		publish := func(address string, size int) request {
			_, s := session()
			sender := valueOf(s.NewSender(setup, address, nil))(t)
			m := goamqp.NewMessage(make([]byte, size))
			m.Properties = &goamqp.MessageProperties{To: &o.queue}
			return func(ctx context.Context) error { return sender.Send(ctx, m, nil) }
		}
		call := func(method, path, body string) request {
			r := valueOf(http.NewRequest(method, "http://"+o.victim.Admin+path, strings.NewReader(body)))(t)
			r.Header.Set("Content-Type", "application/json")
			return func(ctx context.Context) error {
				response, err := http.DefaultClient.Do(r.WithContext(ctx))
				if err != nil {
					return err
				}
				return response.Body.Close()
			}
		}
		first := goamqp.ReceiverSettleModeFirst
		drain, end, closing := subscribe("drain", first), subscribe("end", first), subscribe("close", first)
		_, s := session()
		worker := valueOf(s.NewReceiver(setup, o.queue, &goamqp.ReceiverOptions{Credit: -1}))(t)
		requests := map[string]request{
			"attach a durable subscriber": attach(o.topic, durable("new", first)),
			"attach to a queue":           attach(o.queue, nil),
			"attach to a topic":           attach(o.topic, nil),
			"detach from a queue":         worker.Close,
			"unsubscribe":                 subscribe("unsubscribe", first).Close,
			"accept in mode second":       subscribe("second", goamqp.ReceiverSettleModeSecond).accept,
			"drain":                       func(ctx context.Context) error { return drain.DrainCredit(ctx, nil) },
			"end":                         func(ctx context.Context) error { return errors.Join(end.accept(ctx), end.session.Close(ctx)) },
			"close":                       func(ctx context.Context) error { return errors.Join(closing.accept(ctx), closing.conn.Close()) },
			"publish to a queue":          publish(o.queue, 10),
			"publish by the relay":        publish("", 10),
			"publish a large message":     publish(o.topic, 5<<20),
			"publish without subscribers": publish("nobody", 10),
			"list subscriptions":          call(http.MethodGet, admin.PathSubscriptions, ""),
			"create a subscription":       call(http.MethodPost, admin.PathSubscriptions, `{"name": "x", "address": "x"}`),
			"remove a subscription":       call(http.MethodDelete, admin.PathSubscriptions+"/x", ""),
			"show the policy":             call(http.MethodGet, admin.PathPolicy, ""),
			"show the cluster":            call(http.MethodGet, admin.PathCluster, ""),
		}

		o.partition()
		o.awaitPartitioned()
		ctx, cancel := context.WithTimeout(setup, actor.Timeout)
		defer cancel()
		var wg sync.WaitGroup
		for name, do := range requests {
			wg.Go(func() {
				start := time.Now()
				err := do(ctx)
				t.Logf("%s: %v after %v", name, err, time.Since(start).Round(time.Second))
				if timeout := net.Error(nil); errors.As(err, &timeout) && timeout.Timeout() {
					t.Errorf("%s: no response", name)
				}
			})
		}
		wg.Wait()
	})
}

// valueOf returns a function that returns v, or fails the test if err is not nil. The constraint rejects valueOf(t, err),
// which would check nothing.
func valueOf[T *goamqp.Conn | *goamqp.Session | *goamqp.Sender | *goamqp.Receiver | *goamqp.Message | *http.Request](
	v T, err error) func(testing.TB) T {
	return func(t testing.TB) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}
