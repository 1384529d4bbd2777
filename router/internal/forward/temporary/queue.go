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

// A temporary queue is one list of messages, from which the consumers pull. Each consumer has a position in the list. Whenever a
// consumer has credit, the consumer takes the next message that matches its selector. A message that a consumer gives back
// returns to its original place.
//
// For example, the list holds messages 1 to 3, and consumer A selects only message 3. A skips 1 and 2, and takes 3. Messages 1
// and 2 stay in the list for other consumers, and A's position is 2.
//
// One dispatcher serves the consumers round-robin. With up to maxInlineConsumers consumers and no selectors, the dispatcher is
// the goroutine that brings a message or credit. That goroutine may also serve other users, who must not be delayed (G15). So
// with more consumers, or with selectors, the queue starts its own goroutine (Queue.run).
//
// Messages that no selector matches, such as late replies, can fill the queue. They must not keep out a message that a consumer
// wants (G14), but they were accepted, so they cannot be evicted (G19). A full queue that is read with selectors therefore adds a
// new message provisionally, and delays its outcome: the message is accepted if a consumer takes it soon, and otherwise rejected.

const (
	// maxInlineConsumers is how many consumers are served without the queue's own goroutine.
	maxInlineConsumers = 16
	// maxImmediateRetries is how many times a returned message is redelivered at once and in its original place, as applications
	// expect after a rollback. After that, the message waits for the next periodic Queue.tick and moves to the end of the list,
	// so that a poison message neither causes a busy loop nor blocks the queue.
	maxImmediateRetries = 5
	// A provisional message waits for minProvisionalWait, because a requester may attach its consumer just after the reply has
	// arrived. It waits up to maxProvisionalWait for a consumer that has credit, but is still skipping earlier messages.
	minProvisionalWait = time.Second
	maxProvisionalWait = 3 * time.Second
)

// Queue holds the messages of a temporary queue at the router that created the queue. Each message goes to one local consumer.
// Consumers at other routers get a copy of each message, like topic subscribers. The methods are safe for concurrent use.
type Queue struct {
	address     *table.Address
	subscribers *subscriber.Set
	activity    subscriber.Activity // combined for all consumers

	mu           sync.Mutex
	messages     buffer.Buffer      // charged to the memory budget of the queue's creator
	postponed    []buffer.Unsettled // messages that were given back too often, and wait for the next tick
	skipped      uint64             // the highest serial number (buffer.Copy.Seq) that any consumer has skipped
	returns      uint64             // counts the messages put back into the list; a change makes each consumer rescan the list
	dropped      uint64
	consumers    []*Consumer
	selective    int  // the number of consumers that may skip messages (Consumer.selective)
	wasSelective bool // there has been such a consumer
	turn         int  // the index of the consumer that is served next
	// unserved is the number of turns left before the dispatcher stops. It is reset to the number of consumers whenever a
	// consumer takes or skips a message, so the dispatcher stops after a whole round without progress.
	unserved int
	running  bool // the queue's goroutine is the dispatcher
	closed   bool
}

// Consumer is a subscriber's place in a queue.
type Consumer struct {
	queue      *Queue
	subscriber *subscriber.Subscriber

	// Guarded by Queue.mu.
	skippedUpTo uint64 // the position: the consumer has skipped the waiting messages up to this buffer.Copy.Seq
	selective   bool   // the consumer has a selector, or has skipped a message that was too large
	returns     uint64 // Queue.returns when skippedUpTo was last reset
	draining    bool   // the client has asked to drain the link's credit, and the dispatcher has not completed the drain yet
	// flows identifies the drain request: it is the number of flow frames that the link had received at the last call of Credit.
	// The dispatcher passes flows to DrainedAt, which does nothing if the client has sent another flow frame since.
	flows uint32
	delay delay
}

func newQueue(address *table.Address, subscribers *subscriber.Set, creator *endpoint.Budget) *Queue {
	q := &Queue{address: address, subscribers: subscribers}
	q.messages.Config = buffer.Config{Window: subscribers.Window, Memory: subscribers.Memory.Of(creator), Dropped: q.dropLocked}
	return q
}

// dropLocked is the buffer's Dropped callback. It ignores the int, which is the number of messages dropped. That number can
// exceed 1 only for a bundle (several messages in one delivery), and a queue holds no bundles.
//
// The message is rejected, unless its publisher already has an outcome (G19).
func (q *Queue) dropLocked(d *delivery.Delivery, _ int, cause delivery.Cause, _ *endpoint.Batch) {
	q.countDroppedLocked(cause)
	d.Retract(errFull)
}

var errFull = &amqp.Error{
	Condition: amqp.ErrCondResourceLimitExceeded, Info: map[amqp.Symbol]any{"reason": "limit", "retry-after-ms": uint32(1000)},
	Description: "not delivered: the temporary queue has no room for the message; send it again when the consumer has caught up",
}

func (q *Queue) countDroppedLocked(cause delivery.Cause) {
	q.dropped++
	q.subscribers.Metrics.Dropped(cause, 1)
}

// Offer gives a published message to a consumer, or buffers or rejects the message. It implements table.Queue. The result is always
// true, even for a rejected message: true means only that the caller must not give each local subscriber a copy.
func (q *Queue) Offer(d *delivery.Delivery, b *endpoint.Batch) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	// Do not buffer a stream (a large message that is still arriving) if there is no consumer, because the stream's publisher
	// would be blocked until a consumer attaches.
	if q.closed || (d.IsStream() && len(q.consumers) == 0) {
		return true
	}
	d.Record(delivery.Accepted, b)
	if q.forwardIfOnlyRemoteLocked(b) {
		return true // no local consumer needs d, and the caller still sends copies to the other routers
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
		// Memory is short and no consumer is taking messages. Reject the message, to leave the memory to receivers that are
		// consuming.
		q.dropLocked(m.Delivery, 1, delivery.DropMemory, b)
		return
	}
	if m.Delivery.IsStream() && !q.messages.IsMoving(time.Now()) && !slices.ContainsFunc(q.consumers, (*Consumer).hasCredit) {
		// The consumers have taken nothing for Window.Timeout, and none has credit, so reject the stream at once. If the stream
		// waited in the list, it would block its publisher for another Window.Timeout before expiring.
		q.dropLocked(m.Delivery, 1, delivery.DropTime, b)
		return
	}
	if q.messages.NeedsSweep() {
		q.sweepLocked(time.Now(), b)
	}
	// A paced message holds its publisher's credit until a consumer takes the message, which slows the publisher down. Pace only
	// once the queue is half full (m does not fit into 1/2 of the window), because the publisher is typically a server that
	// replies to many temporary queues, and one queue should not delay the replies to the others.
	m.Paced = active && m.Delivery.IsPaced() && !q.messages.Fits(&m, 2) && !q.messages.IsOverfull()
	m.Expires = m.Delivery.IsStream()
	m.Provisional = q.wasSelective && !m.Paced && !q.messages.Fits(&m, 1)
	if m.Provisional && !m.Delivery.IsSettled() {
		m.Delivery.Retract(errFull) // Consumer.sendLocked overrides the rejection
	}
	q.messages.Add(m, false, b)
}

func hasRemoteConsumers(t *table.Targets) bool { return len(t.Edges)+len(t.Peers) > 0 }

// forwardIfOnlyRemoteLocked reports whether the queue has consumers at other routers, and none at this router. If so, it empties
// the list, and forwards each waiting message to these routers, unless copies were already sent when the message arrived
// (Copied).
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

// sweepLocked chooses which paced messages stop holding their publishers' credit. buffer.Buffer.Sweep then counts these messages
// against the queue's limits. They are accepted already, so they stay even if they do not fit. Sweep drops only expired streams,
// and the messages that dropCauseLocked names.
func (q *Queue) sweepLocked(now time.Time, b *endpoint.Batch) {
	// Publishers must wait only for messages that an active (recently consuming) consumer may still take (G9). So stop pacing the
	// messages that every active consumer has skipped, or all messages if no consumer is active.
	rules := buffer.Rules{UnpaceUpTo: math.MaxUint64, KeepExcess: true}
	for _, c := range q.consumers {
		if c.subscriber.IsActive() {
			rules.UnpaceUpTo = min(rules.UnpaceUpTo, c.skippedUpTo)
		}
	}
	if betweenConsumers := rules.UnpaceUpTo == math.MaxUint64 && q.subscribers.IsActive(&q.activity); betweenConsumers {
		// No attached consumer is active, but the queue was active recently, typically through a consumer that has since
		// detached. The application may be attaching a new consumer for each message, so keep pacing, except for the messages
		// that were skipped.
		rules.UnpaceUpTo = q.skipped
	}
	if q.wasSelective {
		rules.Drop = func(m buffer.Copy) delivery.Cause { return q.dropCauseLocked(&m, now) }
	}
	q.messages.Sweep(now, rules, b)
}

// dropCauseLocked returns why a waiting message must go, or delivery.NotDropped.
func (q *Queue) dropCauseLocked(m *buffer.Copy, now time.Time) delivery.Cause {
	if m.TTL > 0 && m.Age(now).Milliseconds() >= int64(m.TTL) {
		return delivery.DropTime
	}
	if !m.Provisional || m.Age(now) < minProvisionalWait {
		return delivery.NotDropped
	}
	mayTake := func(c *Consumer) bool { return c.skippedUpTo < m.Seq && c.hasCredit() }
	if m.Age(now) < maxProvisionalWait && slices.ContainsFunc(q.consumers, mayTake) {
		return delivery.NotDropped
	}
	return delivery.DropWindow
}

// timeToLive returns the value for m.TTL: the earlier of the message's ttl and absolute-expiry-time, or 0 if it has neither.
func timeToLive(m *buffer.Copy) uint32 {
	sections := m.Delivery.Content.Sections()
	header, _ := sections.Header() // validated when the message arrived
	ttl := header.TTL.Value
	if at := sections.ExpiryTime(); at != 0 {
		now := time.Now()
		untilExpiry := at - now.Add(-m.Age(now)).UnixMilli()
		ttl = uint32(min(max(untilExpiry, 1), int64(cmp.Or(ttl, math.MaxUint32))))
	}
	return ttl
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
		q.dispatchLocked(nil) // Retry the consumers that waited for memory, because nothing signals when memory becomes free.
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

// close discards the messages because the address has been deleted.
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

// Attach adds a subscriber of the queue's address as a consumer. The subscriber's link must have been accepted. The
// consumer gets each message no sooner than holdBack after the message has arrived; holdBack is usually 0.
func (q *Queue) Attach(s *subscriber.Subscriber, holdBack time.Duration) *Consumer {
	q.mu.Lock()
	defer q.mu.Unlock()
	c := &Consumer{queue: q, subscriber: s, delay: delay{duration: holdBack}}
	q.consumers = append(q.consumers, c)
	if s.HasSelector() {
		c.markSelectiveLocked()
	}
	// Put the postponed messages back now, so that the new consumer need not wait for the next tick. An application may attach a
	// new consumer for each message, and release the prefetched messages each time, which soon gets them postponed.
	q.returnPostponedLocked()
	return c
}

func (c *Consumer) markSelectiveLocked() {
	if !c.selective {
		c.selective = true
		c.queue.selective++
		c.queue.wasSelective = true
	}
}

// Detach undoes Attach. The consumer's unsettled messages return to the queue later, when their outcomes are reported.
func (c *Consumer) Detach() {
	q := c.queue
	q.mu.Lock()
	defer q.mu.Unlock()
	q.consumers = syncutil.Without(q.consumers, c)
	q.unserved = len(q.consumers) // the consumers' indexes have shifted, so restart the round
	if c.selective {
		q.selective--
	}
}

// Credit sends the consumer as many messages as the link's credit allows, and then completes a requested drain (AMQP 2.6.7).
func (c *Consumer) Credit(b *endpoint.Batch) {
	q := c.queue
	q.mu.Lock()
	defer q.mu.Unlock()
	c.flows = c.subscriber.Link.Flows()
	c.draining = c.subscriber.Link.Draining()
	q.dispatchLocked(b)
}

// Backlog returns the number of waiting messages, the time since which no message has left the queue, and the number of messages
// dropped so far.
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

// dispatchLocked serves the consumers until no consumer takes a message. If inline dispatch is not allowed, the queue's goroutine
// serves them instead.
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

// run is the queue's goroutine. It locks user.Background for each turn, so that the goroutines of all of one user's queues
// together use at most one processor.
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
	} else if c.draining && !c.delay.timing { // if c.delay is holding messages back, the drain must wait for them
		c.draining = false
		c.subscriber.Link.DrainedAt(c.flows, b)
	}
}

// pullLocked takes or skips the consumer's next message. It returns false if there is none, or if the consumer must wait.
func (c *Consumer) pullLocked(b *endpoint.Batch) bool {
	q := c.queue
	if c.returns != q.returns {
		// A message has been put back into the list, possibly before the consumer's position. Rescan from the start.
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
			return true // the list changed while unlocked, so the next turn retries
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
	m := &q.messages.Copies()[i]
	m.TTL = timeToLive(m) // perhaps no consumer will ever take the message, so let it expire
	c.markSelectiveLocked()
	c.skippedUpTo = m.Seq
	q.skipped = max(q.skipped, m.Seq)
	mayTake := func(other *Consumer) bool { return other.skippedUpTo < m.Seq }
	if m.Delivery.IsStream() && !slices.ContainsFunc(q.consumers, mayTake) {
		// Every attached consumer has skipped the stream. Drop it, because its publisher would otherwise be blocked until another
		// consumer attaches.
		q.dropLocked(m.Delivery, 1, delivery.DropWindow, b)
		q.messages.Remove(i, b)
	}
}

func (c *Consumer) hasCredit() bool { return c.subscriber.Link.Credit() > 0 }

// selectsUnlocking evaluates the consumer's selector. It releases Queue.mu meanwhile, because publishers wait for that lock.
func (c *Consumer) selectsUnlocking(d *delivery.Delivery) bool {
	d.Retain()
	defer d.Release()
	c.queue.mu.Unlock()
	defer c.queue.mu.Lock()
	return c.subscriber.Selects(d)
}

// fits reports whether d is within the max-message-size of the consumer's link.
func (c *Consumer) fits(d *delivery.Delivery) bool {
	limit := c.subscriber.Link.Remote().MaxMessageSize
	return limit == 0 || uint64(d.Content.Size()) <= limit
}

// sendLocked tries to send m, and reports whether the consumer has taken m.
func (c *Consumer) sendLocked(m buffer.Copy, b *endpoint.Batch) bool {
	q := c.queue
	if !c.isDueLocked(m) || !q.messages.Memory.MayHold(m.Delivery.Content.Buffer()) {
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
	if sent && m.Provisional {
		m.Delivery.Record(delivery.Accepted, b)
	}
	return sent
}

// receipt gets a consumer's outcome for one message, and requeues the message if the consumer gives it back. It implements
// subscriber.Receipt.
type receipt struct {
	queue   *Queue
	message buffer.Unsettled // guarded by Queue.mu
}

// Settled applies the outcome. lost means that the link ended before the client settled the message. The client did not choose
// such an outcome, so the message is not postponed, and the outcome does not count as consumer activity.
func (r *receipt) Settled(outcome amqp.DeliveryState, lost bool, b *endpoint.Batch) {
	q, m := r.queue, &r.message
	q.mu.Lock()
	defer q.mu.Unlock()
	if modified, ok := outcome.(amqp.Modified); ok && modified.UndeliverableHere {
		// The message is dropped, because the consumer does not want it again and the queue usually has no other consumer. Only
		// count the drop here: m.Settle returns false for this outcome, so the switch below discards the message.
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
