// Package client publishes and receives messages over AMQP 1.0, and moves to another node when its node fails.
//
// Connect once, and share the [Client] among goroutines:
//
//	c, err := client.Connect(ctx, "amqp://a:5672,amqp://b:5672,amqp://c:5672", nil)
//	...
//	defer c.Close()
//
//	err = c.Publish(ctx, "orders", client.Message{Body: []byte("order 4711")})
//
//	err = c.Consume(ctx, client.Subscription{Address: "orders", Durable: "billing"}, func(d *client.Delivery) error {
//		return bill(d.Body) // nil acknowledges the message, and an error retries it
//	})
//
// [Client.NewPublisher] pipelines publishes, [Client.Subscribe] receives without a callback, and [Client.Request] waits for
// a reply. [RunHandler] tests a handler without a node.
//
// deploy/docs/clients/go.md is a guide to the package, and deploy/docs/tutorials has complete programs.
//
// # Failover
//
// A client has one connection. It leaves a node that closes it, that is silent for 5 seconds, or that has lost its quorum
// while another node has one. At the next node it attaches its publishers and consumers again, so the application sees only a
// pause.
//
//   - Messages without an outcome are sent again, in order. Queues and durable subscriptions store each only once.
//     Direct messages are not stored, so their receivers can get a second copy.
//   - Messages that were received but not acknowledged are delivered again, with [Delivery.Redelivered] set. Make handlers
//     safe to run twice.
//
// # Errors
//
// [IsTemporary] tells whether an operation may succeed later. An error that a node has sent is an [*Error]. A publish that
// fails was not stored, unless its error matches [ErrOutcomeUnknown]. An invalid argument, such as a property that
// AMQP cannot express, is a permanent error that names the field.
//
// # Protocol
//
// The package is built on github.com/Azure/go-amqp, and speaks only standard AMQP 1.0. The link properties and annotations
// that it uses are open to any client; see deploy/docs/reference/amqp.md.
package client
