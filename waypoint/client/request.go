package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"

	goamqp "github.com/Azure/go-amqp"
)

// Request sends a message and waits for the reply, until ctx ends or, if ctx has no deadline, for [Options.Timeout]. The reply is
// already acknowledged. Leave m.ID, m.CorrelationID and m.ReplyTo empty, because Request sets these fields.
//
// If the policy makes the address balanced, each request goes to one responder, or fails with [ErrNoConsumer] if there is no
// responder. In a queue, the request waits for a responder. On a topic, every subscriber gets the request, and Request returns
// the first reply. A request to an address that nothing uses fails with [ErrUnrouted].
//
// The reply address exists only as long as the connection. A failover therefore fails all waiting requests, with a temporary
// error that matches [ErrOutcomeUnknown]. The client never resends such a request; retry it yourself if it is idempotent.
func (c *Client) Request(ctx context.Context, address string, m Message) (*Delivery, error) {
	if err := checkContext(ctx); err != nil {
		return nil, err
	}
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	reply, err := c.request(ctx, address, m)
	if err != nil {
		return nil, fmt.Errorf("request to %s: %w", address, err)
	}
	return reply, nil
}

func (c *Client) request(ctx context.Context, address string, m Message) (*Delivery, error) {
	if m.ID != "" || m.CorrelationID != "" || m.ReplyTo != "" {
		return nil, errors.New("the message has an ID, CorrelationID or ReplyTo; leave them empty, because Request sets them")
	}
	l, err := c.replies.attach(ctx)
	if err != nil {
		return nil, err
	}
	// Use the same value for both IDs, because some responders take the reply's correlation-id from the request's message-id, and
	// others from the request's correlation-id.
	m.ID = c.ids.next()
	m.CorrelationID = m.ID
	m.ReplyTo = l.receiver.Address()
	out, err := c.addressed(address, m)
	if err != nil {
		return nil, err
	}
	replies := c.replies.expect(m.ID)
	defer c.replies.forget(m.ID)
	r, err := c.requestPublisher.outbox.add(ctx, out, false)
	if err != nil {
		return nil, err
	}
	// Wait for the request's outcome and for the reply at the same time, because either can arrive first. At a balanced address,
	// the outcome comes from the responder, which may reply before it accepts the request.
	outcome := r.done
	for {
		select {
		case reply := <-replies:
			// The reply proves that the request has arrived, so remove the request from the outbox, which might otherwise resend
			// it.
			c.requestPublisher.outbox.settle(r, nil)
			return reply, nil
		case <-outcome:
			if r.err != nil {
				return nil, r.err
			}
			outcome = nil
			continue
		case <-l.ctx.Done():
			err = context.Cause(l.ctx)
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
		c.requestPublisher.outbox.abandon(r, err)
		if <-r.done; r.err != nil {
			return nil, r.err
		}
		return nil, fmt.Errorf("%w: no responder has replied; %w", err, ErrOutcomeUnknown)
	}
}

// Reply sends m to the delivery's ReplyTo address, and waits until m is accepted. Reply does not settle the delivery.
//
// If the requester has disconnected, the error is [ErrNoConsumer] or an [*Error]. Acknowledge the request anyway, because a retry
// would fail in the same way.
func (d *Delivery) Reply(ctx context.Context, m Message) error {
	if err := cmp.Or(d.check(), checkContext(ctx)); err != nil {
		return err
	}
	if d.ReplyTo == "" {
		return errors.New("cannot reply: the message has no reply-to address, so it is not a request")
	}
	if d.recorder != nil {
		return d.recorder.reply(m)
	}
	out, err := d.client.addressed(d.ReplyTo, m)
	if err == nil {
		if out.Properties.CorrelationID == nil {
			out.Properties.CorrelationID = d.replyID
		}
		err = d.client.replyPublisher.publish(ctx, out)
	}
	if err != nil {
		return fmt.Errorf("reply: %w", err)
	}
	return nil
}

// replyCredit is the credit of the link for replies. replyRouter.route reads each reply as soon as it arrives, so the credit
// limits only the replies in transit, and not the number of waiting requests.
const replyCredit = 1000

// replyRouter receives the replies to all of a client's requests at one temporary address, and passes each reply to the waiting
// call of Request.
type replyRouter struct {
	client *Client

	// attaching is a lock that guards replyRouter.link. It is a channel, so that a context can interrupt the wait for the lock.
	attaching chan struct{}
	link      *link // nil before the first request

	mu      sync.Mutex
	waiting map[string]chan<- *Delivery // by correlation ID
}

func (r *replyRouter) init(c *Client) {
	r.client = c
	r.attaching = make(chan struct{}, 1)
	r.waiting = map[string]chan<- *Delivery{}
}

// attach returns the link for replies. It attaches a new link if none is open.
func (r *replyRouter) attach(ctx context.Context) (*link, error) {
	select {
	case r.attaching <- struct{}{}:
		defer func() { <-r.attaching }()
	case <-ctx.Done():
		return nil, waitError(ctx, r.client.outage())
	}
	if r.link != nil && r.link.isOpen() {
		return r.link, nil
	}
	l, err := r.client.attach(ctx, isOutage, func(l *link) error {
		return l.openReceiver("", goamqp.ReceiverOptions{DynamicAddress: true, Credit: replyCredit})
	})
	if err != nil {
		return nil, err
	}
	r.link = l
	go r.route(l)
	return l, nil
}

// route dispatches the replies from l until l ends. It drops a reply whose request has already been answered or has timed out.
func (r *replyRouter) route(l *link) {
	defer l.discard()
	for {
		wrapped, err := l.receiver.Receive(context.Background(), nil)
		if err != nil {
			l.end(convertError(err))
			return
		}
		reply := newDelivery(r.client, l, wrapped, l.receiver.Address())
		if reply == nil {
			continue
		}
		_ = reply.Ack() // if this fails, so does the next Receive
		r.mu.Lock()
		if request, ok := r.waiting[reply.CorrelationID]; ok {
			delete(r.waiting, reply.CorrelationID)
			request <- reply
		}
		r.mu.Unlock()
	}
}

// expect returns a channel for the first reply with the given correlation ID. The caller must call forget.
func (r *replyRouter) expect(id string) <-chan *Delivery {
	replies := make(chan *Delivery, 1)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.waiting[id] = replies
	return replies
}

func (r *replyRouter) forget(id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.waiting, id)
}
