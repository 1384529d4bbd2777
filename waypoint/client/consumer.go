package client

// A Consumer hides failovers from the application by replacing its link. Two goroutines share the work:
//
//   - keepAttached attaches a new link whenever the old link ends, and stores the new link in Consumer.newest.
//   - The caller of Receive reads Consumer.reading until that link is exhausted, and then switches to Consumer.newest.
//
// Only Receive grants credit, so a consumer that the application does not read fetches no more than its prefetch.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
)

// Consumer receives the messages of a subscription or a queue. It is safe for concurrent use.
type Consumer struct {
	client       *Client
	subscription Subscription
	created      time.Time
	startNotice  string

	// ctx ends when the consumer is closed or has failed permanently. Receive then fails with the cause of ctx.
	ctx     context.Context
	cancel  context.CancelCauseFunc
	stopped chan struct{} // closed when keepAttached has returned
	close   func() error

	newest atomic.Pointer[link] // the latest link, which may have ended
	// attached signals that newest has changed.
	attached chan struct{}
	// replay tracks where a new link must resume. It is nil unless the consumer is a replay.
	replay *replayCursor
	// recreated is set when the durable subscription has disappeared during an outage, and a new link has created it again. The
	// next delivery reports the lost backlog in its Gap, and clears the field.
	recreated atomic.Bool

	// receiveLock is held by the goroutine that is in Receive or Close. It guards the fields below.
	receiveLock chan struct{}
	reading     *link // the link that Receive reads
	fetching    int   // the messages requested on Consumer.reading that fetch has not yet returned
	delivered   int
	gaps        gapFilter
}

// Subscribe attaches a consumer. If s describes a durable subscription or a queue, that subscription or queue exists when
// Subscribe returns, and stores every message that is published afterwards.
//
// During a failover or a loss of the quorum, Subscribe waits until ctx ends or, if ctx has no deadline, for [Options.Timeout].
// Once Subscribe has returned, ctx has no effect on the consumer.
func (c *Client) Subscribe(ctx context.Context, s Subscription) (*Consumer, error) {
	if err := checkContext(ctx); err != nil {
		return nil, err
	}
	if err := s.validate(); err != nil {
		return nil, err
	}
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	consumer := &Consumer{
		client: c, subscription: s, created: time.Now(),
		stopped: make(chan struct{}), attached: make(chan struct{}, 1), receiveLock: make(chan struct{}, 1),
	}
	if s.isReplay() {
		consumer.replay = newReplayCursor()
	}
	l, err := c.attach(ctx, isOutage, consumer.open)
	if err != nil {
		return nil, fmt.Errorf("subscribe to %s: %w", s.Address, err)
	}
	consumer.startNotice = startNotice(l.receiver.Properties())
	consumer.ctx, consumer.cancel = context.WithCancelCause(c.ctx)
	consumer.close = sync.OnceValue(consumer.leave)
	consumer.newest.Store(l)
	consumer.reading = l
	consumer.gaps.allowsRepeats = s.hasOtherConsumers() || s.isReplay()
	c.logOverriddenLimits(&s, consumer.Limits())
	go consumer.keepAttached(l)
	if err := c.registerCloser(consumer); err != nil {
		consumer.Close()
		return nil, err
	}
	return consumer, nil
}

func (c *Consumer) open(l *link) error {
	s := c.subscription
	switch isFirstLink := c.newest.Load() == nil; {
	case isFirstLink:
	case s.Durable != "":
		// Detect whether the subscription was lost during the outage. The node says that a link has created the subscription only
		// if the link requests a start position, so always request one. keepAttached checks the answer.
		s.Start = cmp.Or(s.Start, Latest())
	case c.replay == nil:
	case c.replay.position() > 0:
		s.Start = AtSequence(c.replay.position())
	case s.Start.isRelative:
		// A relative start counts back from the attach, so add the elapsed time to start where the first link did.
		s.Start = Ago(s.Start.ago + time.Since(c.created))
	}
	return l.openReceiver(s.Address, s.receiverOptions())
}

func startNotice(properties map[string]any) string {
	if reason, ok := properties[propStartIgnored]; ok {
		return fmt.Sprint("the start position has no effect: ", reason)
	}
	notice, _ := properties[propStartAdjusted].(string)
	return notice
}

// Limits returns the limits that were in effect when the consumer last attached. The result is zero if the cluster stores nothing
// for the consumer.
func (c *Consumer) Limits() Limits { return limitsOf(c.newest.Load().receiver.Properties()) }

// logOverriddenLimits logs each limit that the subscription s has requested but was not granted.
func (c *Client) logOverriddenLimits(s *Subscription, granted Limits) {
	logIfDifferent := func(name, requested, granted string) {
		if requested != granted {
			c.options.Logger.Warn("posthouse: a requested limit was not granted", "subscription", s.Durable,
				"limit", fmt.Sprintf("%s is %s instead of %s", name, granted, requested),
				"remedy", "change "+name+" with `posthouse subscription set`, or in the policy if that caps it")
		}
	}
	grantedFields := granted.fields()
	for i, requested := range s.Limits.fields() {
		if *requested.value != 0 {
			logIfDifferent(requested.property, requested.text(), grantedFields[i].text())
		}
	}
	if s.Limits.Overflow != "" {
		logIfDifferent("overflow", string(s.Limits.Overflow), string(granted.Overflow))
	}
}

// StartNotice explains why the consumer did not begin at [Subscription.Start]: either the subscription already existed, or the
// retained history begins later. The result is empty if the consumer began at the requested position.
func (c *Consumer) StartNotice() string { return c.startNotice }

// AttachedSince returns when the consumer last attached, or the zero time while the consumer is not attached. Use it to
// distinguish an idle address from an outage, because [Consumer.Receive] blocks in both cases.
func (c *Consumer) AttachedSince() time.Time {
	if l := c.newest.Load(); l.isOpen() {
		return l.attached
	}
	return time.Time{}
}

// keepAttached attaches a new link whenever the current link l ends, until c.ctx ends. A permanent error cancels c.ctx.
func (c *Consumer) keepAttached(l *link) {
	defer close(c.stopped)
	for {
		select {
		case <-c.ctx.Done():
			return
		case <-l.ctx.Done():
		}
		l.discard()
		err := context.Cause(l.ctx)
		if c.canResumeAfter(err) {
			if l.conn.isOpen() {
				c.client.options.Logger.Warn("posthouse: the node ended a consumer's link; attaching again",
					"address", c.subscription.Address, "error", err)
			}
			// Pause, to avoid a busy loop if the node ends every new link.
			new(backoff).sleep(c.ctx, l.conn.ctx.Done())
			l, err = c.client.attach(c.ctx, IsTemporary, c.open)
		}
		if err != nil {
			c.cancel(err)
			return
		}
		if _, hasCreated := l.receiver.Properties()[propStart]; hasCreated && c.subscription.Durable != "" {
			c.client.options.Logger.Warn("posthouse: a subscription was removed or has expired during the outage; it was created again",
				"subscription", c.subscription.Durable)
			c.recreated.Store(true)
		}
		c.newest.Store(l)
		select {
		case c.attached <- struct{}{}:
		default:
		}
	}
}

// canResumeAfter reports whether to attach again after err has ended the link. The result is false if another consumer has taken
// over the subscription or an operator has removed it, because attaching again would undo that action.
func (c *Consumer) canResumeAfter(err error) bool {
	e, ok := errors.AsType[*Error](err)
	wasRemoved := ok && amqp.Symbol(e.Condition) == amqp.ErrCondResourceDeleted
	// A replay resumes even after a removal. The cluster serves a replay from a hidden subscription, and also removes that
	// subscription when the client's edge router loses its uplink.
	return IsTemporary(err) || (wasRemoved && c.subscription.isReplay())
}

// Receive waits for the next delivery, which the caller must settle. It keeps waiting during failovers and outages.
//
// If ctx ends first, Receive returns ctx's error, and the consumer stays usable. Any other error is permanent: for example, the
// consumer is closed, another consumer has taken over the subscription, or the subscription was removed.
func (c *Consumer) Receive(ctx context.Context) (*Delivery, error) {
	if err := checkContext(ctx); err != nil {
		return nil, err
	}
	return c.receive(ctx, c.subscription.prefetch())
}

// receive is Receive with a prefetch that can differ from call to call.
func (c *Consumer) receive(ctx context.Context, prefetch int) (*Delivery, error) {
	select {
	case c.receiveLock <- struct{}{}:
		defer func() { <-c.receiveLock }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	for {
		switch {
		case c.ctx.Err() != nil:
			return nil, fmt.Errorf("receive from %s: %w", c.subscription.Address, context.Cause(c.ctx))
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case c.subscription.StopAfter > 0 && c.delivered >= c.subscription.StopAfter:
			return nil, ErrStopped
		}
		c.grantCredit(prefetch)
		if d := c.admit(c.fetch(ctx)); d != nil {
			return d, nil
		}
	}
}

// fetch returns the next message of c.reading, as wrapped by frameReader. It returns nil if the wait was interrupted, or if the
// consumer has switched to another link.
func (c *Consumer) fetch(ctx context.Context) *goamqp.Message {
	l := c.reading
	m := l.receiver.Prefetched()
	if m == nil {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(c.ctx, cancel)()
		var err error
		if m, err = l.receiver.Receive(ctx, nil); err != nil {
			if ctx.Err() == nil {
				l.end(convertError(err))
				c.awaitNextLink(ctx)
			}
			return nil
		}
	}
	c.fetching--
	return m
}

// grantCredit tops up the link's credit once half of the prefetch is used, so that one flow frame serves many messages. With a
// prefetch of 100, it grants 50 credits after every 50 messages.
func (c *Consumer) grantCredit(wanted int) {
	if c.subscription.StopAfter > 0 {
		wanted = min(wanted, c.subscription.StopAfter-c.delivered)
	}
	if c.fetching <= wanted/2 {
		// IssueCredit fails only while the link's credit is being drained, which only Close does.
		_ = c.reading.receiver.IssueCredit(uint32(wanted - c.fetching))
		c.fetching = wanted
	}
}

// awaitNextLink waits for keepAttached to attach a new link, and switches c.reading to that link, unless ctx ends first.
func (c *Consumer) awaitNextLink(ctx context.Context) {
	for c.newest.Load() == c.reading {
		select {
		case <-c.attached:
		case <-ctx.Done():
			return
		}
	}
	c.reading = c.newest.Load()
	c.fetching = 0
	c.gaps.linkChanged()
	if c.replay != nil {
		c.replay.linkChanged()
	}
}

// admit turns a result of fetch into a Delivery. It returns nil if there is no message, or if the application should not process
// the message.
func (c *Consumer) admit(wrapped *goamqp.Message) *Delivery {
	if wrapped == nil {
		return nil
	}
	d := newDelivery(c.client, c.reading, wrapped, c.subscription.Address)
	if d == nil {
		return nil
	}
	if !d.isWorthStarting() {
		_ = d.Release() // this fails only if the link has ended, which also releases the message
		return nil
	}
	if c.recreated.Swap(false) {
		d.Gap = c.gaps.restart(d)
	} else {
		d.Gap = c.gaps.filter(d)
	}
	if d.isStored() && c.replay != nil {
		c.replay.track(d)
	}
	c.delivered++
	return d
}

// closeTimeout is how long Close waits for the node. It is well within the 30 seconds that process supervisors commonly allow for
// a shutdown.
const closeTimeout = 10 * time.Second

// Close detaches the consumer. A durable subscription or queue is not deleted, and keeps storing messages.
//
// Close releases the prefetched messages back to the cluster, and waits up to 10 seconds until the consumer's acknowledgements
// are stored. If Close returns an error, acknowledged messages may be redelivered. Unsettled deliveries are redelivered in any
// case.
func (c *Consumer) Close() error {
	return c.close()
}

func (c *Consumer) leave() error {
	defer c.client.unregisterCloser(c)
	hasFailed := c.ctx.Err() != nil
	c.cancel(fmt.Errorf("the consumer is %w", ErrClosed))
	<-c.stopped
	c.receiveLock <- struct{}{}
	defer func() { <-c.receiveLock }()
	l := c.newest.Load()
	if !l.isOpen() {
		l.discard()
		// The link has already ended, so the last acknowledgements may be lost. Report that, unless the consumer had already
		// failed or has delivered nothing.
		if hasFailed || c.delivered == 0 {
			return nil
		}
		return fmt.Errorf("close the consumer of %s: %w", c.subscription.Address, context.Cause(l.ctx))
	}
	ctx, cancel := context.WithTimeoutCause(context.Background(), closeTimeout, timeoutError(closeTimeout))
	defer cancel()
	// Detaching with an unsettled message would count as a failed delivery of that message. So drain the credit to stop the flow
	// of messages, and release the messages that have already arrived.
	if l == c.reading && c.fetching > 0 && l.receiver.DrainCredit(ctx, nil) == nil {
		for m := l.receiver.Prefetched(); m != nil; m = l.receiver.Prefetched() {
			_ = l.receiver.ReleaseMessage(context.Background(), m) // if this fails, so does closeReceiver
		}
	}
	if err := l.closeReceiver(ctx); err != nil {
		return fmt.Errorf("close the consumer of %s: %w", c.subscription.Address, err)
	}
	return nil
}

// Unsubscribe closes the consumer, and deletes its durable subscription with the backlog. For ten minutes, an operator can undo
// the deletion with `posthouse subscription undelete`. Without a durable subscription, Unsubscribe is the same as Close.
//
// Unsubscribe fails after Close, for a shared subscription that has other consumers, and for a queue, which only an operator can
// remove.
func (c *Consumer) Unsubscribe(ctx context.Context) error {
	if err := checkContext(ctx); err != nil {
		return err
	}
	s := c.subscription
	if s.Queue {
		return fmt.Errorf("%s is a queue; close the consumer, or remove the queue with `posthouse queue rm`", s.Address)
	}
	if s.Durable == "" {
		return c.Close()
	}
	// A closed or failed consumer must not delete the subscription, because another consumer may have taken it over.
	if cause := context.Cause(c.ctx); cause != nil {
		return fmt.Errorf("unsubscribe %s: %w", s.Durable, cause)
	}
	_ = c.Close() // lost outcomes do not matter, because the backlog is about to be deleted
	ctx, cancel := c.client.withTimeout(ctx)
	defer cancel()
	// To delete the subscription, attach a new link with propOnClose set to "remove", and close it. The consumer's own link was
	// attached with "keep", which cannot be changed afterwards.
	o := s.receiverOptions()
	o.Properties[propOnClose] = "remove"
	l, err := c.client.attach(ctx, isOutage, func(l *link) error { return l.openReceiver(s.Address, o) })
	if err == nil {
		err = l.closeReceiver(ctx)
	}
	if err != nil {
		return fmt.Errorf("unsubscribe %s: %w", s.Durable, err)
	}
	return nil
}
