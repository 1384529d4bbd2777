package bench

import (
	"context"
	"errors"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/posthouse/posthouse/waypoint/client"
)

// Publisher sends messages, and records them in a ledger. All exported fields are required.
type Publisher struct {
	Link   *client.Publisher
	Ledger *Ledger
	Index  int      // distinguishes the publishers that share Ledger
	Bodies [][]byte // message bodies, sent round-robin
	Window int      // the maximum number of messages without an outcome
	// Settled is called with the outcome of each message, concurrently.
	Settled func(error)

	awaitTurn func(i int) (due time.Time)                 // if set, waits until message i is due
	request   func(context.Context, client.Message) error // if set, sends each message instead of Link
}

// Run sends count messages, and waits for their outcomes. Canceling publishing stops only the sending of further messages,
// whereas canceling ctx stops the wait for outcomes. If a message cannot be sent, Run stops and returns the error.
func (p *Publisher) Run(ctx, publishing context.Context, count int) error {
	var outcomes errgroup.Group
	outcomes.SetLimit(p.Window)
	defer func() { _ = outcomes.Wait() }() // the errors are passed to Settled
	for i := range count {
		var due time.Time
		if p.awaitTurn != nil {
			due = p.awaitTurn(i)
		}
		e, ok := p.Ledger.admit(publishing, p.Index, due)
		if !ok {
			return nil
		}
		wait, err := p.send(ctx, client.Message{Subject: e.subject(), Body: p.Bodies[i%len(p.Bodies)]})
		if err != nil {
			p.settle(e, err)
			return err
		}
		outcomes.Go(func() error {
			p.settle(e, wait(ctx))
			return nil
		})
	}
	return nil
}

// send returns a function that waits until m is accepted or, if m is a request, answered.
func (p *Publisher) send(ctx context.Context, m client.Message) (wait func(context.Context) error, err error) {
	if p.request != nil {
		return func(ctx context.Context) error { return p.request(ctx, m) }, nil
	}
	receipt, err := p.Link.PublishAsync(ctx, m)
	if err != nil {
		return nil, err
	}
	return receipt.Wait, nil
}

func (p *Publisher) settle(e entry, err error) {
	p.Ledger.settle(e, err)
	p.Settled(err)
}

// Receive waits for the next delivery, acknowledges it, and returns it.
func Receive(ctx context.Context, consumer *client.Consumer) (*client.Delivery, error) {
	d, err := consumer.Receive(ctx)
	if err != nil {
		return nil, err
	}
	// ErrDeliveryLost is not fatal: after a failover the message is redelivered, and counts as a duplicate.
	if err := d.Ack(); err != nil && !errors.Is(err, client.ErrDeliveryLost) {
		return nil, err
	}
	return d, nil
}
