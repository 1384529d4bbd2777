package client_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/posthouse/posthouse/waypoint/client"
)

// These examples need a node, so they have no output to check. test/e2e/client and the tutorials run the same calls.

var (
	ctx = context.Background()
	c   *client.Client
)

func ExampleConnect() {
	c, err := client.Connect(ctx, "amqps://a.example.com,amqps://b.example.com,amqps://c.example.com", &client.Options{
		User:     "billing",
		Password: os.Getenv("POSTHOUSE_PASSWORD"),
		CAFile:   "ca.crt",
	})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
}

func ExampleClient_Publish() {
	// With an ID of your own, you can publish the message again after any error, and it is stored only once.
	err := c.Publish(ctx, "orders", client.Message{ID: "order-4711-created", Body: []byte(`{"order": 4711}`)})
	switch {
	case err == nil:
		fmt.Println("accepted")
	case client.IsTemporary(err):
		fmt.Println("try again later:", err)
	default:
		log.Fatal(err)
	}
}

func ExamplePublisher_PublishAsync() {
	publisher, err := c.NewPublisher(ctx, "jobs", &client.PublisherOptions{Queue: true})
	if err != nil {
		log.Fatal(err)
	}
	for i := range 100_000 {
		if _, err := publisher.PublishAsync(ctx, client.Message{Body: fmt.Appendf(nil, "job %d", i)}); err != nil {
			log.Fatal(err)
		}
	}
	if err := publisher.Close(); err != nil { // nil means that every job is stored
		log.Fatal(err)
	}
}

func ExampleClient_Consume() {
	billing := client.Subscription{
		Address: "orders",
		Durable: "billing",
		Limits:  client.Limits{MaxMessages: 50_000, MaxAge: 12 * time.Hour},
	}
	err := c.Consume(ctx, billing, func(d *client.Delivery) error {
		if d.Gap != nil {
			log.Print(d.Gap) // 40 messages lost (max-age)
		}
		if len(d.Body) == 0 {
			return d.Reject("the order is empty")
		}
		_, err := os.Stdout.Write(d.Body)
		return err // nil acknowledges the message, and an error retries it
	})
	if err != nil {
		log.Fatal(err)
	}
}

func ExampleClient_Subscribe() {
	consumer, err := c.Subscribe(ctx, client.Subscription{Address: "jobs", Queue: true, Prefetch: 1})
	if err != nil {
		log.Fatal(err)
	}
	defer consumer.Close()
	for {
		d, err := consumer.Receive(ctx)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("%s\n", d.Body)
		if err := d.Ack(); errors.Is(err, client.ErrDeliveryLost) {
			log.Print("the node has failed, so this job will come again")
		}
	}
}

func ExampleClient_Request() {
	responder, err := c.Subscribe(ctx, client.Subscription{Address: "upper"})
	if err != nil {
		log.Fatal(err)
	}
	go func() {
		if d, err := responder.Receive(ctx); err == nil {
			log.Print(d.Reply(ctx, client.Message{Body: bytes.ToUpper(d.Body)}), d.Ack())
		}
	}()

	reply, err := c.Request(ctx, "upper", client.Message{Body: []byte("hello")})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s\n", reply.Body) // HELLO
}
