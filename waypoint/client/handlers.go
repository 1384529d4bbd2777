package client

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"sync"
	"time"
)

// Consume subscribes, and calls handler for each delivery. It runs one handler at a time, or up to [Subscription.Concurrency]
// handlers.
//
// If handler returns nil, the delivery is acknowledged. If handler returns an error or panics, the failure is logged and the
// delivery is retried. After [Limits.MaxDeliveries] failures, the message is dropped or becomes a dead letter, which records the
// last error. A handler can also settle the delivery itself, for example with [Delivery.Reject].
//
// When ctx ends or [Subscription.StopAfter] is reached, Consume waits for the running handlers, closes the consumer, and returns
// the result of [Consumer.Close]. Otherwise Consume returns only if subscribing fails, or after a permanent error. No handler
// runs after Consume has returned.
//
// A handler that publishes or replies should use [context.WithoutCancel] of ctx, in order to be able to finish after ctx has
// ended.
func (c *Client) Consume(ctx context.Context, s Subscription, handler func(*Delivery) error) error {
	if handler == nil {
		return errors.New("the handler is nil; pass a function, or use Subscribe and Receive")
	}
	// Subscribe times out during a long outage. Consume is meant to run forever, so keep subscribing until ctx ends.
	consumer, err := c.Subscribe(ctx, s)
	for errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil {
		c.options.Logger.Warn("posthouse: cannot subscribe yet; still trying", "error", err)
		consumer, err = c.Subscribe(ctx, s)
	}
	if errors.Is(err, context.Canceled) {
		return nil // cancellation is a normal way to stop, even before the consumer has attached
	}
	if err != nil {
		return err
	}
	defer consumer.Close()
	err = newHandlerPool(consumer, handler).run(ctx)
	if errors.Is(err, ErrStopped) || ctx.Err() != nil {
		return consumer.Close()
	}
	return err
}

// slowHandler is the running time at which a handler counts as slow. It matters only if a consumer shares its subscription with
// others and has the default prefetch. After a slow handler, such a consumer stops fetching ahead for a while, and so leaves the
// messages to idle consumers.
const slowHandler = time.Second

// handlerPool runs the handlers of one call of Consume, each in its own goroutine.
//
// The cluster sends a consumer several messages of a message group at once, so the pool must preserve their order. A delivery is
// queued while its group has a running handler, and other groups can overtake. For example, if A1, A2 and B1 arrive with a
// Concurrency of 2, then A1 and B1 run at once, and A2 starts when A1 ends.
//
// To bound the queues, the pool stops receiving when too many direct messages (those that the cluster forwards without storing)
// are queued. Stored messages do not count, because the subscription's limit max-in-flight already bounds them. If they counted,
// the messages behind one hung handler could fill the pool and block all other groups.
type handlerPool struct {
	consumer *Consumer
	handler  func(*Delivery) error
	handlers sync.WaitGroup

	mu       sync.Mutex
	finished sync.Cond                // signals that a handler has ended
	running  int                      // the number of running handlers
	groups   map[groupKey][]*Delivery // the queued deliveries of each group that has a running handler
	queued   int                      // the number of direct messages that are queued in handlerPool.groups
	// fastHandlerStreak counts the handlers that have ended since the last slow handler, up to defaultSharedPrefetch.
	fastHandlerStreak int
	// gap saves the reports of missed messages (Delivery.Gap) from queued deliveries that were released without being handled.
	// The Consumer reports each gap only once, so the pool attaches the saved reports to the next delivery that starts.
	gap *Gap
}

// groupKey identifies deliveries that must not run at the same time. A delivery with the zero groupKey is not restricted.
type groupKey struct {
	name string
	// sequence is set for a stored message without a group, so that the message and its redeliveries run one at a time.
	// Otherwise, if a handler hung, each ack timeout would redeliver the message and start another handler for it.
	sequence uint64
}

func groupKeyOf(d *Delivery) groupKey {
	if d.Group != "" {
		return groupKey{name: d.Group}
	}
	return groupKey{sequence: d.Sequence}
}

func newHandlerPool(consumer *Consumer, handler func(*Delivery) error) *handlerPool {
	p := &handlerPool{consumer: consumer, handler: handler, groups: map[groupKey][]*Delivery{}}
	p.finished.L = &p.mu
	return p
}

// run handles deliveries until receiving fails. It then waits for all handlers, and returns the error.
func (p *handlerPool) run(ctx context.Context) error {
	defer p.handlers.Wait()
	for {
		prefetch := p.awaitRoom()
		d, err := p.consumer.receive(ctx, prefetch)
		if err != nil {
			return err
		}
		p.add(ctx, d)
	}
}

// awaitRoom waits until the pool can take a delivery, and returns how many messages to fetch.
func (p *handlerPool) awaitRoom() (prefetch int) {
	s := &p.consumer.subscription
	maxRunning := max(s.Concurrency, 1)
	maxQueued := max(s.prefetch(), maxRunning)
	p.mu.Lock()
	defer p.mu.Unlock()
	for p.running == maxRunning || p.queued == maxQueued {
		p.finished.Wait()
	}
	idle := maxRunning - p.running
	if s.hasOtherConsumers() && s.Prefetch == 0 {
		// With competing consumers and the default prefetch, raise the prefetch only while handlers are fast. Otherwise the first
		// consumer to start would take defaultSharedPrefetch (10) slow jobs, while the other consumers stayed idle.
		return max(idle, p.fastHandlerStreak)
	}
	return max(idle, s.prefetch())
}

// add starts a handler for d, or queues d if its group already has a running handler.
func (p *handlerPool) add(ctx context.Context, d *Delivery) {
	p.mu.Lock()
	defer p.mu.Unlock()
	group := groupKeyOf(d)
	if queue, isBusy := p.groups[group]; isBusy {
		p.groups[group] = append(queue, d)
		if !d.isStored() {
			p.queued++
		}
		return
	}
	if group != (groupKey{}) {
		p.groups[group] = nil
	}
	p.startLocked(ctx, d)
}

func (p *handlerPool) startLocked(ctx context.Context, d *Delivery) {
	d.Gap = joinGaps(p.gap, d.Gap)
	p.gap = nil
	p.running++
	p.handlers.Go(func() {
		defer p.finish(ctx, groupKeyOf(d), time.Now())
		if d.Group != "" && p.consumer.subscription.Concurrency > 1 {
			ended := make(chan struct{})
			defer close(ended)
			go p.extendQueued(groupKeyOf(d), d.Sequence, ended)
		}
		p.handle(d)
	})
}

// extendQueued keeps the deliveries that wait behind a running handler from timing out. Otherwise a hung handler could make them
// reach max-deliveries without ever being processed. Redeliveries of the running message itself are left to time out.
// extendQueued returns when the handler ends.
func (p *handlerPool) extendQueued(group groupKey, runningSequence uint64, ended <-chan struct{}) {
	ticks := time.Tick(p.consumer.Limits().AckTimeout / 3) // without an ack timeout, ticks is nil and never fires
	for {
		select {
		case <-ended:
			return
		case <-ticks:
		}
		p.mu.Lock()
		queue := slices.Clone(p.groups[group])
		p.mu.Unlock()
		for _, d := range queue {
			// Stop at the first delivery that can be extended. The node runs the ack timeout only for the oldest delivery of the
			// current link, so the later deliveries need no extension.
			if d.Sequence != runningSequence && d.Extend() == nil {
				break
			}
		}
	}
}

// finish records the end of a handler, and starts the next delivery of the handler's group.
func (p *handlerPool) finish(ctx context.Context, group groupKey, started time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	defer p.finished.Signal()
	p.running--
	p.fastHandlerStreak = min(p.fastHandlerStreak+1, defaultSharedPrefetch)
	if time.Since(started) >= slowHandler {
		p.fastHandlerStreak = 0
	}
	for queue := p.groups[group]; len(queue) > 0; queue = queue[1:] {
		if !queue[0].isStored() {
			p.queued--
		}
		if ctx.Err() == nil && queue[0].isWorthStarting() {
			p.groups[group] = queue[1:]
			p.startLocked(ctx, queue[0])
			return
		}
		p.gap = joinGaps(p.gap, queue[0].Gap)
		_ = queue[0].Release() // this fails only if the link has ended, which also releases the message
	}
	delete(p.groups, group)
}

// handle runs the handler and settles d. Errors from settling are ignored: either the handler has already settled d, or the link
// has ended and the message is redelivered.
func (p *handlerPool) handle(d *Delivery) {
	err := errHandlerExited
	defer func() {
		if reason := recover(); reason != nil {
			err = fmt.Errorf("panic: %v", reason)
			p.consumer.client.options.Logger.Error("posthouse: the handler panicked",
				"address", d.Address, "id", d.ID, "panic", reason, "stack", string(debug.Stack()))
		}
		switch {
		case err == nil:
			_ = d.Ack()
		case !d.settled.Load():
			p.fail(d, err)
		}
	}()
	err = p.handler(d)
}

var errHandlerExited = errors.New("the handler called runtime.Goexit")

// fail reports a handler's error to the cluster and to the log. The log line never promises a retry, because an operator may have
// lowered max-deliveries since the consumer attached.
func (p *handlerPool) fail(d *Delivery, err error) {
	log := p.consumer.client.options.Logger.With("address", d.Address, "id", d.ID, "attempt", d.Attempt, "error", err)
	isReported := d.fail(err) == nil
	limit := p.consumer.Limits().MaxDeliveries
	isLast := limit > 0 && int64(d.Attempt) >= limit
	if isReported && isLast {
		// Attempt also counts deliveries that were interrupted, for example by a failover, but max-deliveries does not. So the
		// client cannot be sure that the limit has been reached.
		log.Error("posthouse: the handler failed on the last attempt; the message is dead-lettered or dropped, "+
			"unless an earlier attempt was only interrupted", "max-deliveries", limit)
		return
	}
	log.Warn("posthouse: the handler failed")
}
