package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// Durable and non-durable subscribers receive subscription events, and clients cannot publish them.
func TestClientsReceiveEventsButCannotPublishThem(t *testing.T) {
	t.Parallel()
	n := start(t)
	ctx, cancel := context.WithTimeout(context.Background(), 60*time.Second)
	defer cancel()
	session := n.dial(ctx, "monitor")
	durable := &goamqp.ReceiverOptions{Name: "monitor", SourceDurability: goamqp.DurabilityUnsettledState,
		SourceExpiryPolicy: goamqp.ExpiryPolicyNever}
	var receivers []*goamqp.Receiver
	for _, o := range []*goamqp.ReceiverOptions{nil, durable} {
		r, err := session.NewReceiver(ctx, admin.EventsAddress, o)
		if err != nil {
			t.Fatal(err)
		}
		receivers = append(receivers, r)
	}
	want := func(subscription, event string, is func(*admin.Event) bool) {
		t.Helper()
		for i, r := range receivers {
			for { // skip other events
				m, err := r.Receive(ctx, nil)
				if err != nil {
					t.Fatalf("receiver %d got no event for %s %s: %v", i, subscription, event, err)
				}
				r.AcceptMessage(ctx, m)
				var e admin.Event
				if err := json.Unmarshal(m.GetData(), &e); err != nil ||
					m.ApplicationProperties["event"] != e.Event ||
					m.ApplicationProperties["subscription"] != e.Subscription {
					t.Fatalf("%v: %s %v", err, m.GetData(), m.ApplicationProperties)
				}
				if e.Subscription == subscription && e.Event == event {
					if e.Node != n.cfg.Node || e.ID == 0 || e.Time.IsZero() || !is(&e) {
						t.Errorf("receiver %d: unexpected event %+v", i, e)
					}
					break
				}
			}
		}
	}
	if code := n.call("POST", admin.PathSubscriptions, `{"name": "billing", "address": "orders", "limits": {"maxMessages": 10}}`,
		nil); code != 200 {
		t.Fatalf("create: %d", code)
	}
	want("billing", "created", func(e *admin.Event) bool { return e.By == "operator" && e.Address == "orders" })
	sender, err := session.NewSender(ctx, "orders", nil)
	if err != nil {
		t.Fatal(err)
	}
	for i := range 10 {
		if err := sender.Send(ctx, goamqp.NewMessage(fmt.Append(nil, i)), nil); err != nil {
			t.Fatal(err)
		}
	}
	want("billing", "limit-reached", func(e *admin.Event) bool { return e.Limit == "max-messages" && e.Max == 10 && e.Used == 10 })
	if code := n.call("DELETE", admin.PathSubscriptions+"/billing/messages", "", nil); code != 200 {
		t.Fatalf("purge: %d", code)
	}
	want("billing", "limit-cleared", func(e *admin.Event) bool { return e.Used == 0 })
	if code := n.call("DELETE", admin.PathSubscriptions+"/billing", "", nil); code != 200 {
		t.Fatalf("remove: %d", code)
	}
	want("billing", "removed", func(e *admin.Event) bool { return e.Reason == "removed by an operator" && e.RestorableUntil != nil })

	var refused *goamqp.Error
	if _, err := session.NewSender(ctx, admin.EventsAddress, nil); !errors.As(err, &refused) ||
		refused.Condition != goamqp.ErrCondNotAllowed {
		t.Errorf("attach a sender to the events address: got %v, want amqp:not-allowed", err)
	}
	relay, err := session.NewSender(ctx, "", nil)
	if err != nil {
		t.Fatal(err)
	}
	to := admin.EventsAddress
	forged := goamqp.NewMessage([]byte("{}"))
	forged.Properties = &goamqp.MessageProperties{To: &to}
	if err := relay.Send(ctx, forged, nil); err == nil || !strings.Contains(err.Error(), "only nodes publish events") {
		t.Errorf("publish an event on an anonymous link: got %v, want a rejection", err)
	}
}
