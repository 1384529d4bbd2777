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

// Consume subscribes, and calls handler for each delivery: one at a time, or as many as [Subscription.Concurrency].
//
// If handler returns nil, the delivery is acknowledged. If it returns an error or panics, that is logged and the
// delivery is retried. After [Limits.MaxDeliveries] failures, the dead letter has the last error. A handler can also
// settle the delivery itself, for example with [Delivery.Reject].
//
// When ctx ends or [Subscription.StopAfter] is reached, Consume lets the running handlers finish, closes the consumer,
// and returns the result of [Consumer.Close]. Otherwise it returns only if it cannot subscribe, or after a permanent
// error. No handler runs after it has returned.
//
// A handler that publishes or replies should use [context.WithoutCancel] of ctx, so that it can finish after ctx has ended.
func (c *Client) Consume(ctx context.Context, s Subscription, handler func(*Delivery) error) error {
	if handler == nil {
		return errors.New("the handler is nil; pass a function, or use Subscribe and Receive")
	}
	// Consume is meant to run for ever, so it waits out an outage at its start like any later one.
	consumer, err := c.Subscribe(ctx, s)
	for errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil {
		c.options.Logger.Warn("posthouse: cannot subscribe yet; still trying", "error", err)
		consumer, err = c.Subscribe(ctx, s)
	}
	if errors.Is(err, context.Canceled) {
		return nil // a request to stop is no error, however early it comes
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

// slowHandler is the running time beyond which fetching ahead costs idle consumers more than it saves this one.
const slowHandler = time.Second

// handlerPool runs the handlers of one call of Consume, each in a goroutine of its own.
//
// The cluster sends a consumer several messages of a group at once, so the pool has to keep their order. A delivery
// whose group has a running handler is queued, and later takes that handler's place. Other groups pass it meanwhile.
// The pool bounds only the queued direct messages. Stored ones are bounded by max-in-flight, and a lower bound would let
// one hung handler stop all groups.
type handlerPool struct {
	consumer *Consumer
	handler  func(*Delivery) error
	handlers sync.WaitGroup

	mu                sync.Mutex
	finished          sync.Cond                // signals that a handler has ended
	running           int                      // handlers
	groups            map[groupKey][]*Delivery // the queued deliveries of each group that has a running handler
	queued            int                      // the direct messages in all groups
	fastHandlerStreak int                      // the handlers that have ended since the last slow one, up to the prefetch
	gap               *Gap                     // of released deliveries, for the next handler: the consumer reports a gap only once
}

// groupKey identifies the deliveries that must not run at the same time. The zero value means none.
type groupKey struct {
	name string
	// A stored message without a group forms one with its own copies. Otherwise a hung job would take a further handler at each
	// ack timeout.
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

// run handles deliveries until receiving fails. It returns that error when all handlers have ended.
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
		// Otherwise the first worker to start would take ten slow jobs, while the others had none.
		return max(idle, p.fastHandlerStreak)
	}
	return max(idle, s.prefetch())
}

// add starts a handler for d, or queues it behind its group.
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

// extendQueued keeps the deliveries that wait behind a running handler from timing out, until ended is closed. Otherwise a hung
// handler would take its whole group to max-deliveries unseen. Further copies of its own message do time out.
func (p *handlerPool) extendQueued(group groupKey, runningSequence uint64, ended <-chan struct{}) {
	ticks := time.Tick(p.consumer.Limits().AckTimeout / 3) // nil without a timeout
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
			// The node times only the oldest delivery of the present link.
			if d.Sequence != runningSequence && d.Extend() == nil {
				break
			}
		}
	}
}

// finish records the end of a handler, and starts the next delivery of its group.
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
		_ = queue[0].Release() // if that fails, the link has ended, which releases it too
	}
	delete(p.groups, group)
}

// handle runs the handler and settles its delivery. Errors of settling need no action: either the handler has settled the
// delivery itself, or the link has ended and the message comes again.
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

// fail reports a handler's error to the cluster and to the log. The log never promises a retry, because an operator may
// have lowered the limit since the link attached.
func (p *handlerPool) fail(d *Delivery, err error) {
	log := p.consumer.client.options.Logger.With("address", d.Address, "id", d.ID, "attempt", d.Attempt, "error", err)
	isReported := d.fail(err) == nil
	limit := p.consumer.Limits().MaxDeliveries
	isLast := limit > 0 && int64(d.Attempt) >= limit
	if isReported && isLast {
		// A delivery does not say how many of its attempts count toward the limit.
		log.Error("posthouse: the handler failed on the last attempt; the message is dead-lettered or dropped, "+
			"unless an earlier attempt was only interrupted", "max-deliveries", limit)
		return
	}
	log.Warn("posthouse: the handler failed")
}
