// Publish publishes each argument as a message, and resends to the next node until it is accepted.
package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/Azure/go-amqp"
)

var (
	urls     = []string{"amqp://127.0.0.1:5672", "amqp://127.0.0.1:5673", "amqp://127.0.0.1:5674"}
	producer = "shop-" + rand.Text() // new for each run, because the IDs start at 0 again
	orders   = os.Args[1:]
	accepted = 0 // the number of orders that are done
)

func main() {
	for i := 0; ; i++ {
		url := urls[i%len(urls)]
		err := publish(url)
		if err == nil {
			return
		}
		if isPermanent(err) {
			log.Fatal(err)
		}
		log.Printf("leaving %s: %v", url, err)
		time.Sleep(500 * time.Millisecond)
	}
}

// publish sends the remaining orders to one node.
func publish(url string) error {
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()
	conn, err := amqp.Dial(ctx, url, &amqp.ConnOptions{IdleTimeout: 5 * time.Second})
	if err != nil {
		return err
	}
	defer conn.Close()
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		return err
	}
	sender, err := session.NewSender(ctx, "orders", &amqp.SenderOptions{
		Properties: map[string]any{"posthouse:producer": producer},
	})
	if err != nil {
		return err
	}
	for ; accepted < len(orders); accepted++ {
		m := amqp.NewMessage([]byte(orders[accepted]))
		m.Properties = &amqp.MessageProperties{MessageID: uint64(accepted)}
		if err := send(sender, m); err != nil {
			return err
		}
		fmt.Println("accepted:", orders[accepted])
	}
	return nil
}

// send returns nil only if m was accepted. Sender.Send also returns nil for a released message.
func send(sender *amqp.Sender, m *amqp.Message) error {
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()
	receipt, err := sender.SendWithReceipt(ctx, m, nil)
	if err != nil {
		return err
	}
	state, err := receipt.Wait(ctx)
	if err != nil {
		return err
	}
	if _, ok := state.(*amqp.StateAccepted); ok {
		return nil
	}
	if rejected, ok := state.(*amqp.StateRejected); ok && rejected.Error != nil {
		return rejected.Error
	}
	return fmt.Errorf("the outcome is %T", state)
}

// isPermanent reports whether a node has refused for a reason that a retry does not change.
func isPermanent(err error) bool {
	e, ok := errors.AsType[*amqp.Error](err)
	if !ok || e.Info["retry-after-ms"] != nil {
		return false
	}
	return e.Condition != amqp.ErrCondDetachForced && e.Condition != amqp.ErrCondConnectionForced
}
