// Package endpointtest provides AMQP 1.0 clients for tests and benchmarks. They send what client libraries cannot: any
// attach, any payload, non-closing detaches and transactions.
//
// A [Client] turns the events of package endpoint into calls that block. It keeps to the protocol. Its connection,
// session and links are exported, for everything that needs no waiting:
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
// A call that blocks returns when its link ends, its context ends or [Client.Timeout] passes. An error that the server
// has sent is an [*amqp.Error].
//
// # Load
//
// [Sender.Send] with [Sender.OnOutcome], and [ReceiverOptions.OnDelivery], add no allocation, lock or goroutine to those
// of package endpoint while the link has credit. The benchmarks rely on that.
package endpointtest
