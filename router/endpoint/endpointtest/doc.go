// Package endpointtest provides AMQP 1.0 clients for tests and benchmarks. These clients can send what client libraries cannot:
// any attach, any payload, non-closing detaches and transactions.
//
// A [Client] turns the events of package endpoint into blocking calls, and never violates the protocol. The underlying
// connection, session and links are exported, for operations that do not need to wait:
//
//	c, err := endpointtest.Dial(ctx, "127.0.0.1:5672", endpoint.Config{})
//	in, err := c.Receiver(ctx, endpointtest.Queue("jobs"), 10)
//	m, err := in.Receive(ctx)
//	m.Settle(amqp.Accepted{})
//	in.Link.Detach(false, nil)
//	err = in.Ended(ctx)
//
// A [FrameConn] reads and writes single frames, for a test that stops in the middle of a message or breaks the protocol.
//
// # Errors
//
// A blocking call fails when the link ends, the context ends or [Client.Timeout] passes. An error that the server has sent is an
// [*amqp.Error].
//
// # Load
//
// While the link has credit, [Sender.Send] with [Sender.OnOutcome], and [ReceiverOptions.OnDelivery], add no allocation, lock or
// goroutine on top of package endpoint. The benchmarks rely on that.
package endpointtest
