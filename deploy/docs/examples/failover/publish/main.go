// Publish publishes two orders per second, and fails over between nodes.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"time"

	"github.com/posthouse/posthouse/waypoint/client"
)

const urls = "amqp://127.0.0.1:5672,amqp://127.0.0.1:5673,amqp://127.0.0.1:5674"

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt) // Ctrl-C ends ctx
	defer stop()
	c, err := client.Connect(ctx, urls, &client.Options{KeepURLOrder: true, Timeout: 5 * time.Minute})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	for n := 1; ; n++ {
		// Publish waits through a failover or an outage, for up to Timeout.
		err := c.Publish(ctx, "orders", client.Message{Body: fmt.Appendf(nil, "order %d", n)})
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println("order", n, "accepted at", c.URL())
		time.Sleep(500 * time.Millisecond)
	}
}
