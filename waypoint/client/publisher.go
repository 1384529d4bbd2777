package client

// A Publisher survives a failover by resending messages:
//  1. Publish or PublishAsync adds the message to the outbox, which holds each message until it has an outcome or has failed.
//  2. One goroutine, Publisher.run, sends the messages of the outbox on the current link, in order.
//  3. When the link ends, run attaches a new link, and starts again with the oldest message in the outbox.
//
// For example, if messages 1 to 5 were sent and only 1 and 2 have outcomes, the new link resends 3 to 5, which the cluster may
// already have stored. The cluster recognizes a resent message by its ID and the link's producer name (Options.Name), and stores
// the message only once. repeats.go distinguishes different messages with one ID, and PublisherOptions.NoDeduplication turns the
// deduplication off.

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	goamqp "github.com/Azure/go-amqp"
)

// PublisherOptions configures a [Publisher].
type PublisherOptions struct {
	// Queue declares that the address is a queue, and creates the queue if necessary.
	Queue bool
	// Topic declares that the address is a topic, so that a message is accepted and discarded if there is no subscription or
	// subscriber. Otherwise such a message fails with [ErrUnrouted].
	Topic bool
	// Window is the maximum number of messages that are waiting for an outcome. The default is 1,000. The bodies of these
	// messages are also limited to 64 MiB in total, except that a larger message is sent on its own.
	Window int
	// NoDeduplication makes the cluster store every message, even if the ID is repeated or missing. A reconnect can then
	// duplicate up to Window messages, and the client logs a warning. The publisher fails if the address's policy deduplicates
	// all publishers.
	NoDeduplication bool
}

// Publisher sends messages to one address, in order. It is safe for concurrent use.
type Publisher struct {
	client  *Client
	address string // empty for an anonymous link, on which each message has its own address
	isQueue bool
	isTopic bool
	noDedup bool
	outbox  *outbox

	// ctx ends when the publisher or its client stops.
	ctx    context.Context
	cancel context.CancelCauseFunc
	close  func() error

	// anycast is set once the node has refused the producer name, because the address stores nothing and cannot deduplicate.
	// Later links omit the name.
	anycast     atomic.Bool
	dedupWindow atomic.Pointer[DedupWindow]
	maxSize     atomic.Uint64
}

// Publish sends a message to an address, and waits for the outcome. See [Publisher.Publish] for the meaning of the result.
//
// Write the address as "/queues/jobs" for the effect of [PublisherOptions.Queue], or as "topic://news" for that of
// [PublisherOptions.Topic].
func (c *Client) Publish(ctx context.Context, address string, m Message) error {
	if err := checkContext(ctx); err != nil {
		return err
	}
	out, err := c.addressed(address, m)
	if err == nil {
		err = c.messagePublisher.publish(ctx, out)
	}
	return publishError(address, err)
}

// addressed converts m for an anonymous link, which takes the address from the message's "to" property.
func (c *Client) addressed(address string, m Message) (*outgoing, error) {
	if address == "" {
		return nil, errNoAddress
	}
	if err := checkText("the address", address); err != nil {
		return nil, err
	}
	if m.Verbatim != nil {
		return nil, errors.New("Message.Verbatim cannot be given an address; send it with a Publisher")
	}
	out, err := m.toAMQP(&c.ids)
	if err != nil {
		return nil, err
	}
	out.Properties.To = &address
	return out, nil
}

var errNoAddress = errors.New("the address is empty; name a topic or a queue")

func publishError(address string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("publish to %s: %w", address, err)
}

// NewPublisher returns a publisher for an address. It fails if the user may not publish there. options can be nil.
func (c *Client) NewPublisher(ctx context.Context, address string, options *PublisherOptions) (*Publisher, error) {
	if err := checkContext(ctx); err != nil {
		return nil, err
	}
	var o PublisherOptions
	if options != nil {
		o = *options
	}
	switch {
	case address == "":
		return nil, errNoAddress
	case o.Queue && o.Topic:
		return nil, errors.New("PublisherOptions.Queue and PublisherOptions.Topic are both set; use one of them")
	case o.Window < 0:
		return nil, fmt.Errorf("PublisherOptions.Window is %d; use a positive number, or 0 for the default", o.Window)
	}
	if err := checkText("the address", address); err != nil {
		return nil, err
	}
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	p := newPublisher(c, address, o)
	l, err := p.attach(ctx, isOutage)
	if err != nil {
		p.cancel(err)
		return nil, publishError(address, err)
	}
	go p.run(l)
	if err := c.registerCloser(p); err != nil {
		p.Close()
		return nil, err
	}
	return p, nil
}

// newPublisher returns a publisher that sends nothing until the caller starts Publisher.run.
func newPublisher(c *Client, address string, o PublisherOptions) *Publisher {
	p := &Publisher{client: c, address: address, isQueue: o.Queue, isTopic: o.Topic, noDedup: o.NoDeduplication}
	p.outbox = newOutbox(address, o.Window, c.options.Timeout, c.outage)
	if !o.NoDeduplication {
		p.outbox.repeats = c.repeats
	}
	p.ctx, p.cancel = context.WithCancelCause(c.ctx)
	p.close = sync.OnceValue(p.flushAndStop)
	return p
}

// Publish sends a message and waits for the outcome. A nil error means that the message was accepted: each queue and durable
// subscription of the address has the message on disk, on a quorum of replicas. A topic without durable subscriptions only passes
// the message to the connected subscribers. If the message can reach no one, the error matches [ErrUnrouted], unless the address
// is known to be a topic.
//
// During a failover or a loss of the quorum, Publish waits until ctx ends or, if ctx has no deadline, for [Options.Timeout]. If a
// queue or disk is full, Publish does not wait, but returns a temporary [*Error].
//
// After an error, the message was not stored, unless the error matches [ErrOutcomeUnknown].
func (p *Publisher) Publish(ctx context.Context, m Message) error {
	if err := checkContext(ctx); err != nil {
		return err
	}
	out, err := m.toAMQP(&p.client.ids)
	if err == nil {
		err = p.publish(ctx, out)
	}
	return publishError(p.address, err)
}

func (p *Publisher) publish(ctx context.Context, m *outgoing) error {
	ctx, cancel := p.client.withTimeout(ctx)
	defer cancel()
	r, err := p.outbox.add(ctx, m, false)
	if err != nil {
		return err
	}
	select {
	case <-r.done:
	case <-ctx.Done():
		p.outbox.abandon(r, context.Cause(ctx))
		<-r.done
	}
	return r.err
}

// PublishAsync sends a message without waiting for the outcome, which gives a much higher throughput than [Publisher.Publish].
// Get the outcome from the [Receipt], or call [Publisher.Flush] after many messages. The caller may reuse m.Body as soon as
// PublishAsync returns.
//
// While [PublisherOptions.Window] is full, PublishAsync blocks until there is room or ctx ends. If PublishAsync returns an error,
// the message was not sent.
//
// If no message of the publisher gets an outcome for [Options.Timeout], all waiting asynchronous messages fail. The next call of
// PublishAsync fails too, unless Flush has already reported the failure, so that the caller can resend the messages in order.
func (p *Publisher) PublishAsync(ctx context.Context, m Message) (*Receipt, error) {
	if err := checkContext(ctx); err != nil {
		return nil, err
	}
	out, err := m.toAMQP(&p.client.ids)
	if err != nil {
		return nil, publishError(p.address, err)
	}
	r, err := p.outbox.add(ctx, out, true)
	return r, publishError(p.address, err)
}

// Flush waits until all messages that were published before the call have their outcomes. It returns nil if every message of
// PublishAsync since the last Flush was accepted. Otherwise the error gives the number of failures, and wraps the first failure.
func (p *Publisher) Flush(ctx context.Context) error {
	if err := checkContext(ctx); err != nil {
		return err
	}
	return publishError(p.address, p.outbox.flush(ctx))
}

// Close makes further publishes fail, and then waits for outcomes and reports failures as [Publisher.Flush] does.
func (p *Publisher) Close() error {
	return p.close()
}

// Abort stops the publisher without waiting. Messages that have no outcome yet fail with [ErrClosed]. If such a message was
// already sent, its error also matches [ErrOutcomeUnknown].
func (p *Publisher) Abort() {
	p.cancel(errPublisherClosed)
	p.client.unregisterCloser(p)
}

var errPublisherClosed = fmt.Errorf("the publisher is %w", ErrClosed)

func (p *Publisher) flushAndStop() error {
	p.outbox.refuse(errPublisherClosed)
	// Flush needs no deadline, because the caller's context or Options.Timeout bounds the wait for each message.
	err := p.Flush(context.Background())
	p.Abort()
	return err
}

// DedupWindow is the deduplication window. The cluster remembers a message's ID until Time has passed, or until the same producer
// has sent Messages further messages to the address.
type DedupWindow struct {
	Time     time.Duration
	Messages uint64
}

// DedupWindow returns the deduplication window that the node has announced. The result is zero if messages are not deduplicated.
func (p *Publisher) DedupWindow() DedupWindow { return *p.dedupWindow.Load() }

// MaxMessageSize returns the size in bytes of the largest encoded message that the node accepts, or 0 if it has no limit.
func (p *Publisher) MaxMessageSize() uint64 { return p.maxSize.Load() }

// Link properties of a sender.
const (
	propProducer         = "posthouse:producer"
	propProducerWindow   = "posthouse:producer-window" // in milliseconds
	propProducerMessages = "posthouse:producer-messages"
)

// attach attaches a sending link, and retries after each error for which retry returns true.
func (p *Publisher) attach(ctx context.Context, retry func(error) bool) (*link, error) {
	l, err := p.client.attach(ctx, func(err error) bool {
		// A balanced, closest or temporary address stores nothing and cannot deduplicate, so the node refuses a link with a
		// producer name. Setting p.anycast makes the retry omit the name.
		if e, ok := errors.AsType[*Error](err); ok && e.Info["property"] == propProducer && !p.anycast.Swap(true) {
			return true
		}
		p.outbox.setStallReason(err)
		return retry(err)
	}, p.open)
	if err != nil {
		return nil, err
	}
	p.maxSize.Store(l.sender.MaxMessageSize())
	properties := l.sender.Properties()
	p.dedupWindow.Store(&DedupWindow{Time: duration(properties[propProducerWindow]), Messages: unsigned(properties[propProducerMessages])})
	if p.noDedup && p.DedupWindow() != (DedupWindow{}) {
		// The policy deduplicates all publishers, so NoDeduplication cannot be honored. Fail, or a message with a repeated ID
		// would be accepted without being stored.
		l.discard()
		return nil, errAlwaysDeduplicated
	}
	return l, nil
}

var errAlwaysDeduplicated = errors.New(`the address's policy has "deduplicate: container", which would discard messages that repeat ` +
	`an ID; set "deduplicate: producer" for the address, or publish to another address`)

func (p *Publisher) open(l *link) error {
	o := goamqp.SenderOptions{SettlementMode: new(goamqp.SenderSettleModeUnsettled)}
	if !p.noDedup && !p.anycast.Load() {
		o.Properties = map[string]any{propProducer: p.client.options.Name}
	}
	if p.isQueue {
		o.TargetCapabilities = []string{capabilityQueue}
	} else if p.isTopic {
		o.TargetCapabilities = []string{capabilityTopic}
	}
	return l.openSender(p.address, o)
}

// run sends messages until p.ctx ends, beginning on l, which can be nil. A new link is attached only when a message is waiting. A
// permanent error fails only the pending messages, so a publisher whose queue was removed works again once the queue is back.
func (p *Publisher) run(l *link) {
	for p.ctx.Err() == nil {
		var err error
		if l != nil {
			err = p.sendOn(l)
			// Pause, to avoid a busy loop if the node ends every new link.
			pause := backoff{last: retryAfter(err)}
			pause.sleep(p.ctx, l.conn.ctx.Done())
			l = nil
		} else if p.outbox.awaitMessage(p.ctx) {
			l, err = p.attach(p.ctx, IsTemporary)
		}
		if err != nil && !IsTemporary(err) && p.ctx.Err() == nil {
			p.outbox.failAll(err)
		}
	}
	if l != nil {
		l.discard()
	}
	p.outbox.refuse(context.Cause(p.ctx))
	p.outbox.failAll(context.Cause(p.ctx))
}

// sendOn sends messages on l until l ends, and returns the reason. Messages without an outcome stay in the outbox.
func (p *Publisher) sendOn(l *link) error {
	stop := context.AfterFunc(p.ctx, func() { l.end(context.Cause(p.ctx)) })
	defer stop()
	if p.noDedup {
		p.warnOfDuplicates()
	}
	outcomes := newOutcomeWaiter(l, p.outbox.capacity(), func(r *Receipt, state goamqp.DeliveryState) {
		p.handleOutcome(l, r, state)
	})
	for {
		r, m := p.outbox.beginSend(l)
		if r == nil {
			break
		}
		delivery, err := l.sender.SendWithReceipt(l.ctx, m, nil)
		switch {
		case err == nil:
			p.outbox.endSend(r, true)
			outcomes.add(&sentMessage{receipt: r, delivery: delivery})
		case endsLink(err) || !l.isOpen():
			l.end(convertError(err))
			// go-amqp returns ErrCondTransferLimitExceeded if it was interrupted while waiting for credit, and context.Canceled
			// if while waiting to write. The message's last frame was then not sent, so the node cannot have stored the message.
			e, ok := err.(*goamqp.Error)
			wasHeldBack := err == context.Canceled || (ok && e.Condition == goamqp.ErrCondTransferLimitExceeded)
			p.outbox.endSend(r, !wasHeldBack)
		default:
			// The message is too large or cannot be encoded. The link is still usable.
			p.outbox.endSend(r, false)
			p.outbox.finish(r, convertError(err))
		}
	}
	l.discard()
	outcomes.finish()
	p.outbox.linkEnded(context.Cause(l.ctx))
	return context.Cause(l.ctx)
}

// warnOfDuplicates logs how many of the messages that are about to be resent may already have been stored.
func (p *Publisher) warnOfDuplicates() {
	if n := p.outbox.countInDoubt(); n > 0 {
		p.client.options.Logger.Warn("posthouse: resending messages that have no outcome; each may be stored twice",
			"address", p.address, "messages", n)
	}
}

// errModified is the error for the AMQP outcome "modified". A message that is not stored gets this outcome if its consumer has
// reported a failure or has disconnected. The consumer may have seen the message.
var errModified = temporary(fmt.Errorf("the consumer did not finish the message; %w", ErrOutcomeUnknown))

// handleOutcome completes a message with the outcome that the node has sent (AMQP 3.4), or schedules a resend.
func (p *Publisher) handleOutcome(l *link, r *Receipt, state goamqp.DeliveryState) {
	switch s := state.(type) {
	case *goamqp.StateAccepted:
		p.outbox.settle(r, nil)
	case *goamqp.StateReleased:
		p.outbox.settle(r, ErrNoConsumer)
	case *goamqp.StateRejected:
		e := &Error{Condition: "rejected", Description: "the consumer gave no reason"}
		if s.Error != nil {
			e = newError(string(s.Error.Condition), s.Error.Description, s.Error.Info)
		}
		switch {
		case e.lacksQuorum():
			p.outbox.resendLater(r, e)
			// Preserve the order. The node may still hold messages that were sent after r, and would store them before the resent
			// r if the quorum returned. Ending the link makes the node withdraw those messages. An anonymous link has no order to
			// preserve, because each caller waits for its own message.
			if p.address != "" {
				l.end(e)
			}
		case e.Info["outcome-unknown"] != nil:
			p.outbox.settle(r, fmt.Errorf("%w; %w", e, ErrOutcomeUnknown))
		default:
			p.outbox.settle(r, e)
		}
	default:
		p.outbox.settle(r, errModified)
	}
}
