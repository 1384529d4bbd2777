// Subscribe subscribes durably with retention limits, and prints each order and gap.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"time"

	"github.com/posthouse/posthouse/waypoint/client"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt) // Ctrl-C ends ctx
	defer stop()
	c, err := client.Connect(ctx, "amqp://127.0.0.1:5672", nil)
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	consumer, err := c.Subscribe(ctx, client.Subscription{
		Address: "orders",
		Durable: "billing",
		Limits:  client.Limits{MaxMessages: 5, MaxAge: 24 * time.Hour},
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("billing keeps up to", consumer.Limits().MaxMessages, "messages")
	for {
		d, err := consumer.Receive(ctx)
		if errors.Is(err, context.Canceled) {
			return
		}
		if err != nil {
			log.Fatal(err)
		}
		if d.Gap != nil {
			fmt.Printf("gap: %d lost (%s)\n", d.Gap.Messages, d.Gap.Reasons())
		}
		fmt.Printf("received: %s\n", d.Body)
		if err := d.Ack(); err != nil {
			log.Print(err) // the message will come again
		}
	}
}
