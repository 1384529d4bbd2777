// Package client publishes and receives messages over AMQP 1.0, and fails over automatically between the nodes of a Posthouse
// cluster.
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
// [Client.NewPublisher] pipelines publishes, [Client.Subscribe] receives without a callback, and [Client.Request] waits for a
// reply. [RunHandler] tests a handler without a node.
//
// deploy/docs/clients/go.md is a guide to the package, and deploy/docs/tutorials has complete programs.
//
// # Terms
//
// A stored message is kept on disk for a queue or a durable subscription. A direct message is forwarded to the connected
// subscribers without being stored. An outcome is the receiver's answer to a message, like a publisher confirm or a consumer's
// ack in RabbitMQ. To settle a delivery is to give it an outcome. The policy is the cluster-wide set of rules that operators
// maintain.
//
// # Failover
//
// A client has one connection at a time. The client fails over if its node closes the connection, is silent for 5 seconds
// ([Options.IdleTimeout]), or has lost the quorum while another node has a quorum. Publishers and consumers attach again at the
// next node, so the application sees only a pause.
//
//   - Published messages that have no outcome yet are resent, in order. Queues and durable subscriptions deduplicate resent
//     messages. Direct messages are not deduplicated, so their receivers can get a second copy.
//   - Messages that were received but not acknowledged are redelivered, with [Delivery.Redelivered] set. Make handlers
//     idempotent.
//
// # Errors
//
// [IsTemporary] reports whether a failed operation may succeed later. An error that a node has sent is an [*Error]. If a publish
// fails, the message was not stored, unless the error matches [ErrOutcomeUnknown]. An invalid argument, such as a property that
// AMQP cannot express, causes a permanent error that names the field.
//
// # Protocol
//
// The package is built on github.com/Azure/go-amqp, and speaks only standard AMQP 1.0. Any other client can use the same link
// properties and annotations; see deploy/docs/reference/amqp.md.
package client
