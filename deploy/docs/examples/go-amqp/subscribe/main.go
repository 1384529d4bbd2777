// Subscribe receives from the durable subscription billing, and fails over between nodes.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/Azure/go-amqp"
)

var urls = []string{"amqp://127.0.0.1:5672", "amqp://127.0.0.1:5673", "amqp://127.0.0.1:5674"}

func main() {
	for i := 0; ; i++ {
		url := urls[i%len(urls)]
		err := subscribe(url)
		if isPermanent(err) {
			log.Fatal(err) // for example, another subscriber has taken over
		}
		log.Printf("leaving %s: %v", url, err)
		time.Sleep(500 * time.Millisecond)
	}
}

// subscribe receives from one node until that fails.
func subscribe(url string) error {
	setup, cancelSetup := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancelSetup()
	conn, err := amqp.Dial(setup, url, &amqp.ConnOptions{IdleTimeout: 5 * time.Second})
	if err != nil {
		return err
	}
	defer conn.Close()
	session, err := conn.NewSession(setup, nil)
	if err != nil {
		return err
	}

	// A node that is cut off from the others still sends heartbeats, but it ends this link.
	quorum, err := session.NewReceiver(setup, "$quorum", nil)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(context.Background())
	defer cancel(nil)
	go func() {
		_, err := quorum.Receive(ctx, nil)
		cancel(err)
	}()

	receiver, err := session.NewReceiver(setup, "orders", &amqp.ReceiverOptions{
		SourceDurability:   amqp.DurabilityUnsettledState,
		SourceExpiryPolicy: amqp.ExpiryPolicyNever,
		Credit:             100,
		Properties:         map[string]any{"posthouse:subscription": "billing", "posthouse:max-age": "12h"},
	})
	if err != nil {
		return err
	}
	for {
		m, err := receiver.Receive(ctx, nil)
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if err != nil {
			return err
		}
		if gap, ok := m.Annotations["x-opt-posthouse-gap"].(map[string]any); ok {
			fmt.Println("lost:", gap["messages"], gap["causes"])
		}
		if failure := bill(m); failure != nil {
			log.Print("failed: ", failure)
			err = receiver.ModifyMessage(context.Background(), m, &amqp.ModifyMessageOptions{DeliveryFailed: true})
		} else {
			err = receiver.AcceptMessage(context.Background(), m)
		}
		if err != nil {
			return err
		}
	}
}

// bill does the work. After an error, the message comes again.
func bill(m *amqp.Message) error {
	fmt.Printf("received: %s\n", m.GetData())
	return nil
}

// isPermanent reports whether a node has refused for a reason that a retry does not change.
func isPermanent(err error) bool {
	e, ok := errors.AsType[*amqp.Error](err)
	if !ok || e.Info["retry-after-ms"] != nil {
		return false
	}
	return e.Condition != amqp.ErrCondDetachForced && e.Condition != amqp.ErrCondConnectionForced
}
