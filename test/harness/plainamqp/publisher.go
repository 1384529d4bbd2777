package plainamqp

import (
	"context"
	"errors"
	"fmt"

	goamqp "github.com/Azure/go-amqp"
)

// Outcome is the result of a publish.
type Outcome uint8

const (
	Accepted Outcome = iota + 1 // stored, or passed to the live subscribers
	Refused                     // rejected, released or modified; not stored
	Unknown                     // the link or connection ended before the message was settled
)

func (o Outcome) String() string {
	switch o {
	case Accepted:
		return "accepted"
	case Refused:
		return "refused"
	}
	return "unknown"
}

// Publisher sends to one address over one link, with a bounded number of unsettled messages.
type Publisher struct {
	session *goamqp.Session
	sender  *goamqp.Sender
	window  chan struct{} // semaphore with one token for each unsettled message
	pending chan pending
	done    chan struct{}
}

type pending struct {
	receipt goamqp.SendReceipt
	done    func(Outcome, error)
}

// NewPublisher attaches a sending link to address on a new session.
func NewPublisher(ctx context.Context, conn *goamqp.Conn, address string, window int) (*Publisher, error) {
	return newPublisher(ctx, conn, address, window, &goamqp.SenderOptions{})
}

// NewProducer is like NewPublisher, but names a producer. The node deduplicates a producer's messages by message-id,
// across links.
func NewProducer(ctx context.Context, conn *goamqp.Conn, address, producer string, window int) (*Publisher, error) {
	return newPublisher(ctx, conn, address, window, &goamqp.SenderOptions{Properties: map[string]any{"posthouse:producer": producer}})
}

func newPublisher(ctx context.Context, conn *goamqp.Conn, address string, window int, o *goamqp.SenderOptions) (*Publisher, error) {
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		return nil, fmt.Errorf("begin session: %w", err)
	}
	o.SettlementMode = new(goamqp.SenderSettleModeUnsettled)
	sender, err := session.NewSender(ctx, address, o)
	if err != nil {
		session.Close(ctx)
		return nil, fmt.Errorf("attach to %s: %w", address, err)
	}
	p := &Publisher{
		session: session, sender: sender, window: make(chan struct{}, window),
		pending: make(chan pending, window), done: make(chan struct{}),
	}
	go p.awaitOutcomes()
	return p, nil
}

// Publish sends a message without waiting for its outcome. It blocks while the window is full or the link has no
// credit.
//
// done is called once, on the publisher's goroutine and in the order of the calls to Publish. Its error explains an
// outcome other than Accepted. If Publish returns an error, done is not called. The message was then not sent, unless
// ctx ended during the transfer, in which case its outcome is unknown.
func (p *Publisher) Publish(ctx context.Context, m *goamqp.Message, done func(Outcome, error)) error {
	select {
	case p.window <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	receipt, err := p.sender.SendWithReceipt(ctx, m, nil)
	if err != nil {
		<-p.window
		return err
	}
	p.pending <- pending{receipt, done}
	return nil
}

func (p *Publisher) awaitOutcomes() {
	defer close(p.done)
	for q := range p.pending {
		state, err := q.receipt.Wait(context.Background())
		q.done(outcome(state, err))
		<-p.window
	}
}

func outcome(state goamqp.DeliveryState, err error) (Outcome, error) {
	if err != nil {
		return Unknown, err
	}
	switch s := state.(type) {
	case *goamqp.StateAccepted:
		return Accepted, nil
	case *goamqp.StateRejected:
		if s.Error != nil {
			return Refused, s.Error
		}
		return Refused, errors.New("rejected")
	case *goamqp.StateModified:
		return Refused, errors.New("not accepted: the outcome is modified")
	default:
		return Refused, errors.New("not accepted: the outcome is released")
	}
}

// Flush waits until every published message has its outcome. It must not be called concurrently with itself.
func (p *Publisher) Flush() {
	for range cap(p.window) {
		p.window <- struct{}{}
	}
	for range cap(p.window) {
		<-p.window
	}
}

// Close waits for the outstanding outcomes and closes the link. Call it once, after the last Publish has returned.
func (p *Publisher) Close(ctx context.Context) error {
	close(p.pending)
	<-p.done
	return errors.Join(p.sender.Close(ctx), p.session.Close(ctx))
}
