// Bill adds tax to each order, at the rate that the argument gives in percent.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"

	"github.com/posthouse/posthouse/waypoint/client"
)

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: bill TAX-PERCENT")
	}
	percent, err := strconv.Atoi(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt) // Ctrl-C ends ctx
	defer stop()
	c, err := client.Connect(ctx, "amqp://127.0.0.1:5672", nil)
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	billing := client.Subscription{Address: "orders", Durable: "billing"}
	err = c.Consume(ctx, billing, func(d *client.Delivery) error {
		var o struct{ Order, Net int }
		if err := json.Unmarshal(d.Body, &o); err != nil {
			return d.Reject(err.Error())
		}
		total := o.Net + o.Net*percent/100
		fmt.Printf("sequence %d: order %d costs %d", d.Sequence, o.Order, total)
		if d.Redelivered {
			fmt.Print(" (seen before)")
		}
		fmt.Println()
		return nil // acknowledges the message
	})
	if err != nil {
		log.Fatal(err)
	}
}
