package temporary

import (
	"cmp"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/syncutil"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// A temporary queue is one list of messages, from which its consumers pull. Each consumer has a position in the list, and takes the
// next message that it selects whenever it has credit. A message that it gives back returns to its place.
//
// One dispatcher serves the consumers in turn. For a few consumers without selectors, that is the goroutine that brings a message or
// credit. Anything else could keep a goroutine busy that other users share (G15), so a goroutine of the queue does it.

const (
	// queueFactor is how many times more messages a queue buffers than a topic subscriber. The byte limit is the same.
	queueFactor = 10
	// maxInlineConsumers is how many consumers are served without a goroutine.
	maxInlineConsumers = 16
	// maxImmediateRetries is how often a message that its consumer gives back comes again at once. Applications expect a rollback to
	// keep the order. After that the message waits for the next tick, and goes to the end. So one that always fails causes no
	// busy loop, and does not block the queue.
	maxImmediateRetries = 5
)

// Queue holds the messages of a temporary queue at the router that created it. Each message goes to one local consumer. Consumers
// at other routers get a copy of each message, like topic subscribers. Its methods are safe for concurrent use.
type Queue struct {
	address     *table.Address
	subscribers *subscriber.Set
	activity    subscriber.Activity // of any consumer

	mu        sync.Mutex
	messages  buffer.Buffer      // charged to the queue's creator
	postponed []buffer.Unsettled // see maxImmediateRetries
	skipped   uint64             // the newest buffer.Copy.Seq that a consumer has skipped
	returns   uint64             // counts the messages that have returned to the list
	dropped   uint64
	consumers []*Consumer
	selective int  // the number of selective consumers
	turn      int  // the index of the consumer that is served next
	unserved  int  // how many consumers in a row must take nothing before the dispatcher stops
	running   bool // the queue's goroutine is the dispatcher
	closed    bool
}

// Consumer is a subscriber's place in a queue.
type Consumer struct {
	queue      *Queue
	subscriber *subscriber.Subscriber

	// Guarded by Queue.mu.
	skippedUpTo uint64 // it does not select the messages up to this buffer.Copy.Seq
	selective   bool   // it has a selector, or has skipped a message because of its size
	returns     uint64 // Queue.returns when passed was last reset
	draining    bool
	flows       uint32 // endpoint.Sender.Flows at the drain request
}

func newQueue(address *table.Address, subscribers *subscriber.Set, creator *endpoint.Budget) *Queue {
	q := &Queue{address: address, subscribers: subscribers}
	q.messages.Config = buffer.Config{Window: subscribers.Window, Memory: subscribers.Memory.Of(creator), Dropped: q.dropLocked}
	q.messages.Window.Copies *= queueFactor
	return q
}

func (q *Queue) dropLocked(_ *delivery.Delivery, _ int, cause delivery.Cause, _ *endpoint.Batch) {
	q.countDroppedLocked(cause) // a queue holds no runs
}

func (q *Queue) countDroppedLocked(cause delivery.Cause) {
	q.dropped++
	q.subscribers.Metrics.Dropped(cause, 1)
}

// Offer implements table.Queue.
func (q *Queue) Offer(d *delivery.Delivery, b *endpoint.Batch) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	// A stream cannot wait for a consumer that has yet to attach, because its publisher would wait too.
	if q.closed || (d.IsStream() && len(q.consumers) == 0) {
		return true
	}
	d.Record(delivery.Accepted, b)
	if q.forwardIfOnlyRemoteLocked(b) {
		return true // the caller sends the other routers their copies
	}
	m := q.messages.NewCopy(d)
	m.Copied = hasRemoteConsumers(q.address.Targets())
	if q.messages.Len() == 0 && q.dispatchesInlineLocked() {
		for range q.consumers {
			if c := q.nextTurnLocked(); c.fits(d) && c.sendLocked(m, b) {
				q.messages.EndStall()
				return true
			}
		}
	}
	q.enqueueLocked(m, b)
	q.dispatchLocked(b)
	return true
}

func (q *Queue) enqueueLocked(m buffer.Copy, b *endpoint.Batch) {
	active := q.subscribers.IsActive(&q.activity)
	if !active && q.dispatchesInlineLocked() && q.messages.Memory.UnderPressure() {
		// No consumer takes messages, so the memory is left to active receivers.
		q.countDroppedLocked(delivery.DropMemory)
		return
	}
	if m.Delivery.IsStream() && !q.messages.IsMoving(time.Now()) && !slices.ContainsFunc(q.consumers, (*Consumer).hasCredit) {
		// The consumers have taken nothing for a whole timeout. Each stream would cost its publisher another.
		q.countDroppedLocked(delivery.DropTime)
		return
	}
	if q.messages.NeedsSweep() {
		q.sweepLocked(time.Now(), b)
	}
	// A responder serves many temporary queues, so one of them paces it only when it is half full.
	m.Paced = active && m.Delivery.IsPaced() && !q.messages.Fits(&m, 2)
	m.Expires = m.Delivery.IsStream()
	// If one message must go, it is not the new one while an older one has been skipped, as a late reply is by a selector.
	for !m.Paced && !q.messages.Fits(&m, 1) && q.messages.Copies()[0].Seq <= q.skipped {
		q.countDroppedLocked(delivery.DropWindow)
		q.messages.Remove(0, b)
	}
	q.messages.Add(m, false, b)
}

func hasRemoteConsumers(t *table.Targets) bool { return len(t.Edges)+len(t.Peers) > 0 }

// forwardIfOnlyRemoteLocked reports whether only other routers have consumers, and then sends them the waiting messages.
func (q *Queue) forwardIfOnlyRemoteLocked(b *endpoint.Batch) bool {
	targets := q.address.Targets()
	if len(targets.Subscribers) > 0 || !hasRemoteConsumers(targets) {
		return false
	}
	for q.messages.Len() > 0 {
		if m := q.messages.Copies()[0]; !m.Copied {
			for _, link := range slices.Concat(targets.Edges, targets.Peers) {
				link.Offer(m.Delivery, wire.NoPath, b)
			}
		}
		q.messages.Remove(0, b)
	}
	return true
}

func (q *Queue) sweepLocked(now time.Time, b *endpoint.Batch) {
	// Publishers wait only for the messages that an active consumer may still take (G9).
	rules := buffer.Rules{UnpaceUpTo: math.MaxUint64}
	for _, c := range q.consumers {
		if c.subscriber.IsActive() {
			rules.UnpaceUpTo = min(rules.UnpaceUpTo, c.skippedUpTo)
		}
	}
	if betweenConsumers := rules.UnpaceUpTo == math.MaxUint64 && q.subscribers.IsActive(&q.activity); betweenConsumers {
		// An application may attach a new consumer for each message.
		rules.UnpaceUpTo = q.skipped
	}
	q.messages.Sweep(now, rules, b)
}

func (q *Queue) tick(now time.Time) {
	q.mu.Lock()
	defer q.mu.Unlock()
	slices.SortFunc(q.postponed, func(a, b buffer.Unsettled) int { return cmp.Compare(a.Seq, b.Seq) })
	for i := range q.postponed {
		q.messages.MoveToEnd(&q.postponed[i])
	}
	q.returnPostponedLocked()
	if slices.ContainsFunc(q.consumers, func(c *Consumer) bool { return c.subscriber.ReadsLarge() }) {
		q.subscribers.Touch(&q.activity)
	}
	if q.messages.Len() > 0 && !q.forwardIfOnlyRemoteLocked(nil) {
		q.sweepLocked(now, nil)
		q.dispatchLocked(nil) // a consumer may have been waiting for memory, which sends no notification
	}
	q.messages.Shrink()
}

func (q *Queue) returnLocked(m buffer.Unsettled, b *endpoint.Batch) {
	q.messages.Return(m, b)
	q.returns++
}

func (q *Queue) returnPostponedLocked() {
	for _, m := range q.postponed {
		q.returnLocked(m, nil)
	}
	q.postponed = nil
}

// close discards the messages because the address has ended.
func (q *Queue) close() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.closed = true
	q.returnPostponedLocked()
	for q.messages.Len() > 0 {
		q.messages.Remove(0, nil)
	}
	q.messages.Shrink()
}

// Attach adds a subscriber of the queue's address, whose link has been accepted.
func (q *Queue) Attach(s *subscriber.Subscriber) *Consumer {
	q.mu.Lock()
	defer q.mu.Unlock()
	c := &Consumer{queue: q, subscriber: s}
	q.consumers = append(q.consumers, c)
	if s.HasSelector() {
		c.markSelectiveLocked()
	}
	q.returnPostponedLocked() // an application may attach a consumer for each message, and release the prefetched ones
	return c
}

func (c *Consumer) markSelectiveLocked() {
	if !c.selective {
		c.selective = true
		c.queue.selective++
	}
}

// Detach undoes Attach. The consumer's unsettled messages return with their outcomes.
func (c *Consumer) Detach() {
	q := c.queue
	q.mu.Lock()
	defer q.mu.Unlock()
	q.consumers = syncutil.Without(q.consumers, c)
	q.unserved = len(q.consumers) // the turns have shifted
	if c.selective {
		q.selective--
	}
}

// Credit sends the consumer what its credit allows, and then completes its drain (2.6.7).
func (c *Consumer) Credit(b *endpoint.Batch) {
	q := c.queue
	q.mu.Lock()
	defer q.mu.Unlock()
	c.flows = c.subscriber.Link.Flows()
	c.draining = c.subscriber.Link.Draining()
	q.dispatchLocked(b)
}

// Backlog returns how many messages wait, since when none has left, and how many it has dropped.
func (q *Queue) Backlog() (waiting int, since time.Time, dropped uint64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.messages.Len(), q.messages.StalledSince(), q.dropped
}

func (q *Queue) dispatchesInlineLocked() bool {
	return q.selective == 0 && len(q.consumers) <= maxInlineConsumers && !q.running
}

func (q *Queue) nextTurnLocked() *Consumer {
	i := q.turn % len(q.consumers)
	q.turn = i + 1
	return q.consumers[i]
}

// dispatchLocked serves the consumers until none takes a message, or has the queue's goroutine do that.
func (q *Queue) dispatchLocked(b *endpoint.Batch) {
	q.unserved = len(q.consumers)
	for q.unserved > 0 && q.dispatchesInlineLocked() {
		q.serveNextLocked(b)
	}
	if q.unserved > 0 && !q.running {
		q.running = true
		user := q.consumers[0].subscriber.User()
		q.subscribers.Go(func() { q.run(user) })
	}
}

// run is the queue's goroutine.
func (q *Queue) run(user *subscriber.User) {
	for running := true; running; {
		user.Background.Lock()
		q.mu.Lock()
		if q.unserved > 0 {
			q.serveNextLocked(nil)
		}
		running = q.unserved > 0
		q.running = running
		q.mu.Unlock()
		user.Background.Unlock()
	}
}

// serveNextLocked gives one consumer its turn.
func (q *Queue) serveNextLocked(b *endpoint.Batch) {
	q.unserved--
	c := q.nextTurnLocked()
	if c.pullLocked(b) {
		q.unserved = len(q.consumers)
	} else if c.draining {
		c.draining = false
		c.subscriber.Link.DrainedAt(c.flows, b)
	}
}

// pullLocked takes or skips the consumer's next message. It returns false if there is none, or if the consumer must wait.
func (c *Consumer) pullLocked(b *endpoint.Batch) bool {
	q := c.queue
	if c.returns != q.returns {
		// A message may have returned behind the consumer's position.
		c.returns = q.returns
		c.skippedUpTo = 0
	}
	i := q.messages.Search(c.skippedUpTo + 1)
	if i == q.messages.Len() || !c.hasCredit() {
		return false
	}
	m := q.messages.Copies()[i]
	selected := c.fits(m.Delivery)
	if selected && c.subscriber.HasSelector() {
		selected = c.selectsUnlocking(m.Delivery)
		i = q.messages.Search(c.skippedUpTo + 1)
		if changed := i == q.messages.Len() || q.messages.Copies()[i].Seq != m.Seq || c.returns != q.returns; changed {
			return true // the next turn looks again
		}
	}
	switch {
	case !selected:
		c.skipLocked(i, b)
	case c.sendLocked(m, b):
		q.messages.Remove(i, b)
		q.messages.UnpaceOldest(1, b)
	default:
		return false
	}
	return true
}

// skipLocked moves the consumer past the message at an index.
func (c *Consumer) skipLocked(i int, b *endpoint.Batch) {
	q := c.queue
	m := q.messages.Copies()[i]
	c.markSelectiveLocked()
	c.skippedUpTo = m.Seq
	q.skipped = max(q.skipped, m.Seq)
	mayTake := func(other *Consumer) bool { return other.skippedUpTo < m.Seq }
	if m.Delivery.IsStream() && !slices.ContainsFunc(q.consumers, mayTake) {
		// Its publisher must not wait for a consumer that has yet to attach.
		q.countDroppedLocked(delivery.DropWindow)
		q.messages.Remove(i, b)
	}
}

func (c *Consumer) hasCredit() bool { return c.subscriber.Link.Credit() > 0 }

// selectsUnlocking evaluates the consumer's selector. Meanwhile it releases the queue's lock, for which publishers wait.
func (c *Consumer) selectsUnlocking(d *delivery.Delivery) bool {
	d.Retain()
	defer d.Release()
	c.queue.mu.Unlock()
	defer c.queue.mu.Lock()
	return c.subscriber.Selects(d)
}

// fits reports whether the consumer accepts a message of d's size.
func (c *Consumer) fits(d *delivery.Delivery) bool {
	limit := c.subscriber.Link.Remote().MaxMessageSize
	return limit == 0 || uint64(d.Content.Size()) <= limit
}

// sendLocked reports whether the consumer has taken m.
func (c *Consumer) sendLocked(m buffer.Copy, b *endpoint.Batch) bool {
	q := c.queue
	if !q.messages.Memory.MayHold(m.Delivery.Content.Buffer()) {
		return false
	}
	r := &receipt{queue: q}
	sent, unsettled := c.subscriber.TrySendCopy(&m, r, b)
	if unsettled {
		r.message = q.messages.Retain(m)
	}
	if sent {
		q.subscribers.Touch(&q.activity)
	}
	return sent
}

// receipt implements subscriber.Receipt.
type receipt struct {
	queue   *Queue
	message buffer.Unsettled // guarded by Queue.mu
}

func (r *receipt) Settled(outcome amqp.DeliveryState, lost bool, b *endpoint.Batch) {
	q, m := r.queue, &r.message
	q.mu.Lock()
	defer q.mu.Unlock()
	if modified, ok := outcome.(amqp.Modified); ok && modified.UndeliverableHere {
		// The queue usually has no other consumer, so keeping the message would only fill it.
		q.countDroppedLocked(delivery.DropFailures)
	}
	switch givenBack := m.Settle(outcome); {
	case !givenBack || q.closed:
		q.messages.Forget(*m)
	case m.Returns > maxImmediateRetries && !lost:
		q.postponed = append(q.postponed, *m)
	default:
		q.returnLocked(*m, b)
	}
	if !lost {
		q.subscribers.Touch(&q.activity)
		q.messages.UnpaceOldest(1, b)
	}
	if q.messages.Len() > 0 {
		q.dispatchLocked(b)
	}
}

// topic is the table.Queue of a temporary topic. It accepts messages even without subscribers, and keeps none.
type topic struct{}

func (topic) Offer(d *delivery.Delivery, b *endpoint.Batch) bool {
	d.Record(delivery.Accepted, b)
	return false
}
