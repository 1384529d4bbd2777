// Work takes jobs from a queue, and acknowledges, retries or rejects each job.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"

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

	// With a prefetch of 1, a busy worker leaves the other jobs to other workers.
	invoices := client.Subscription{Address: "invoices", Queue: true, Prefetch: 1}
	if err := c.Consume(ctx, invoices, work); err != nil {
		log.Fatal(err)
	}
}

func work(d *client.Delivery) error {
	job := string(d.Body)
	if !strings.HasPrefix(job, "order-") {
		fmt.Printf("%s: rejected\n", job)
		return d.Reject("not an order")
	}
	if _, err := os.Stat("jammed"); err == nil {
		fmt.Printf("%s: attempt %d failed\n", job, d.Attempt)
		return d.Retry() // returning an error retries too, and logs the error
	}
	fmt.Printf("%s: printed\n", job)
	return nil // acknowledges the job
}
