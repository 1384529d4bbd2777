// Subscribe bills each order once, and fails over between nodes.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"

	"github.com/posthouse/posthouse/waypoint/client"
)

const urls = "amqp://127.0.0.1:5672,amqp://127.0.0.1:5673,amqp://127.0.0.1:5674"

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt) // Ctrl-C ends ctx
	defer stop()
	c, err := client.Connect(ctx, urls, &client.Options{KeepURLOrder: true})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	billed := map[string]bool{}
	billing := client.Subscription{Address: "orders", Durable: "billing"}
	err = c.Consume(ctx, billing, func(d *client.Delivery) error {
		order := string(d.Body)
		if billed[order] {
			fmt.Println(order, "came again; skipped")
			return nil
		}
		fmt.Println(order, "billed, from", c.URL())
		billed[order] = true
		return nil
	})
	if err != nil {
		log.Fatal(err)
	}
}
