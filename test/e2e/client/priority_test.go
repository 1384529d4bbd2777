//go:build e2e

package client

import (
	"testing"

	"github.com/posthouse/posthouse/waypoint/client"
)

func TestPriorityDeliveryNeedsAnUnorderedSubscription(t *testing.T) {
	f := begin(t)
	c := f.connect()
	s := client.Subscription{Address: "urgent", Durable: "urgent", Limits: client.Limits{PriorityDelivery: client.On}}
	_, err := c.Subscribe(f.ctx, s)
	wantError(t, err, permanent, "an exclusive subscription keeps the order")

	s.Shared = true
	check(t, f.subscribe(c, s).Close())
	single := s
	single.Limits = client.Limits{MaxActiveConsumers: 1}
	_, err = c.Subscribe(f.ctx, single)
	wantError(t, err, permanent, "max-active-consumers 1 keeps the order")

	check(t, c.Publish(f.ctx, "urgent", client.Message{Body: []byte("bulk"), Priority: new(0)}))
	check(t, c.Publish(f.ctx, "urgent", client.Message{Body: []byte("routine")}))
	check(t, c.Publish(f.ctx, "urgent", client.Message{Body: []byte("urgent"), Priority: new(9)}))
	wantError(t, c.Publish(f.ctx, "urgent", client.Message{Priority: new(10)}), permanent, "Message.Priority is 10")
	consumer := f.subscribe(c, s)
	if d := f.receive(consumer, "urgent"); d.Priority == nil || *d.Priority != 9 {
		t.Errorf("the received priority is %v, want 9", d.Priority)
	}
	f.receive(consumer, "routine")
	f.receive(consumer, "bulk")
}
