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
//   - stored message: a message that is kept on disk for a queue or a durable subscription.
//   - direct message: a message that is forwarded to the connected subscribers without being stored.
//   - outcome: the receiver's answer to a message, like a publisher confirm or a consumer's ack in RabbitMQ. To settle a delivery
//     is to give it an outcome.
//   - policy: the cluster-wide set of rules that operators maintain.
//   - draining node: a node that is about to disconnect its clients, and first waits for their acknowledgements. This is
//     unrelated to draining a link's credit, which [Consumer.Close] does to stop the flow of messages.
//   - healthy node: a node that has a quorum and is not draining. The client watches its node's health through a link to the
//     special address $quorum, which stays attached only while the node is healthy.
//   - anonymous link: a sending link without an address, on which each message names its own address. [Client.Publish] uses one.
//   - outbox: the messages that a [Publisher] keeps for resending until they have an outcome or fail.
//   - window: the limit on the messages in an outbox ([PublisherOptions.Window]). A consumer's limit is [Limits.MaxInFlight], and
//     the deduplication window ([DedupWindow]) is how long the cluster remembers message IDs.
//   - replay: a consumer that reads an address's retained messages from [Subscription.Start], without a durable subscription. The
//     client remembers the replay's position, and resumes there after a failover.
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
