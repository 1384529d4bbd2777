// Publish publishes each argument as a job.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/posthouse/posthouse/waypoint/client"
)

func main() {
	ctx := context.Background()
	c, err := client.Connect(ctx, "amqp://127.0.0.1:5672", nil)
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	for _, text := range os.Args[1:] {
		if err := c.Publish(ctx, "invoices", client.Message{Body: []byte(text)}); err != nil {
			log.Fatal(err)
		}
		fmt.Println("accepted:", text)
	}
}
