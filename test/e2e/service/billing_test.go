package service

import (
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/posthousetest"
	"github.com/posthouse/posthouse/waypoint/client"
)

func bill(d *client.Delivery) error {
	if len(d.Body) == 0 {
		return d.Reject("empty order")
	}
	return nil
}

func TestEmptyOrderIsRejected(t *testing.T) {
	result := client.RunHandler(bill, &client.Delivery{Address: "orders"})
	if result.Outcome != client.Rejected {
		t.Errorf("got %+v", result)
	}
}

const policy = `
policies:
  - {pattern: orders, type: queue, default-max-deliveries: 2, dead-letter-address: failed}
  - {pattern: failed, type: queue}
`

func TestEmptyOrderBecomesADeadLetter(t *testing.T) {
	t.Parallel()
	node := posthousetest.Start(t, &posthousetest.Options{Policy: policy})

	if err := node.Client.Publish(t.Context(), "orders", client.Message{}); err != nil {
		t.Fatal(err)
	}
	consumeOne(t, node, "orders", bill)
	consumeOne(t, node, "failed", func(d *client.Delivery) error {
		if d.DeadLetter.Error != "posthouse:rejected: empty order" {
			t.Errorf("got %+v", d.DeadLetter)
		}
		return nil
	})
}

func consumeOne(t *testing.T, node *posthousetest.Node, queue string, handler func(*client.Delivery) error) {
	one := client.Subscription{Address: queue, Queue: true, StopAfter: 1}
	if err := node.Client.Consume(t.Context(), one, handler); err != nil {
		t.Fatal(err)
	}
}
