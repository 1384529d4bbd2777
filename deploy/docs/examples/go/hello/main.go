// Hello creates a durable subscription, publishes an order, and receives it.
package main

import (
	"context"
	"fmt"
	"log"

	"github.com/posthouse/posthouse/waypoint/client"
)

func main() {
	ctx := context.Background()
	c, err := client.Connect(ctx, "amqp://127.0.0.1:5672", nil)
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	consumer, err := c.Subscribe(ctx, client.Subscription{Address: "orders", Durable: "billing"})
	if err != nil {
		log.Fatal(err)
	}
	if err := c.Publish(ctx, "orders", client.Message{Body: []byte("order 4711")}); err != nil {
		log.Fatal(err)
	}
	d, err := consumer.Receive(ctx)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s\n", d.Body)
	if err := d.Ack(); err != nil {
		log.Fatal(err)
	}
}
