package forward

import (
	"cmp"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// tempQueueFactor is how many times more messages a temporary queue buffers than a topic subscriber. The byte limit is
// the same.
const tempQueueFactor = 10

// maxPromptReturns is how often a message that its consumer gives back comes again at once, and ahead of the newer ones.
// Applications expect a rollback to keep the order. After that the message waits for the next flush, usually that of the
// router's tick, and the others pass it. So one that always fails causes no busy loop, and does not block the queue.
const maxPromptReturns = 5

// tempQueue holds the messages of a temporary address at the router that created it. Each message goes to the send
// queue of one local consumer. It is parked here while no consumer selects it, and again if the consumer leaves or
// returns it. Consumers at other routers get a copy of each message, like topic subscribers.
//
// Choosing a consumer takes work for each consumer and selector. Once that exceeds the allowance of the consumers' user
// (fanout.go), new messages are parked too, and a goroutine of the queue hands them over.
type tempQueue struct {
	fwd     *Forwarder
	budget  *endpoint.Budget // of the creator, who holds the parked and retained messages
	address *Address
	topic   bool   // a temporary topic, which parks nothing and copies to all subscribers
	window  Window // bounds the parked messages, and each consumer's buffer

	// dispatch orders the hand-over to consumers. It is taken before a send queue's lock.
	dispatch   sync.Mutex
	targets    *Targets // the consumers that were last offered the parked messages
	lastSeq    uint64
	offered    uint64 // parked messages up to this queuedCopy.seq were offered to targets
	background bool   // the goroutine is running, and owns targets and offered

	mu       sync.Mutex  // may be taken under a send queue's lock
	parked   []*Delivery // ordered by queuedCopy.seq
	bytes    int64
	retained int64 // bytes of messages that consumers have and may return
	returned bool  // a message was parked again since the last flush
	closed   bool
}

func (f *Forwarder) newTempQueue(name string, topic bool, creator *endpoint.Budget) *tempQueue {
	q := &tempQueue{fwd: f, budget: creator, address: f.Table.acquire(name), topic: topic, window: f.cfg.SubscriberWindow}
	q.window.Copies *= tempQueueFactor
	q.address.queue.Store(q)
	return q
}

// offer enqueues a message. It returns false if the caller must copy the message to the local subscribers instead.
// q may be nil.
func (q *tempQueue) offer(d *Delivery, b *endpoint.Batch) bool {
	if q == nil || !d.routing.onEnqueue {
		// The publisher of an end-to-end message waits for a consumer's outcome, so the queue does not take the
		// message.
		return false
	}
	if d.stream != nil && !q.topic {
		d.stream.bufferUpTo(q.window.Bytes) // it waits in the consumer's buffer; see sweepLocked
		return false
	}
	d.enqueued()
	if q.topic {
		// A temporary topic accepts the message even without subscribers, but leaves the copies to the caller.
		return false
	}
	q.dispatch.Lock()
	defer q.dispatch.Unlock()
	if !q.background && q.targets != q.address.Targets() {
		q.flushLocked(b) // parked messages go first
	}
	q.lastSeq++
	d.queued = &queuedCopy{queue: q, seq: q.lastSeq}
	var consumer *SendQueue
	decided := false
	if !q.background {
		consumer, decided = q.choose(d, false)
	}
	switch {
	case !decided:
		// The goroutine will choose. The caller sends other routers their copies now, and handOver must not repeat
		// that.
		d.queued.undecided = true
		d.queued.copied = q.address.Targets().hasRemote()
		q.park(d, false, false)
		q.continueInBackgroundLocked()
		return true
	case consumer != nil:
		consumer.offer(d, noPath, b)
	case !q.targets.hasRemote():
		// No consumer takes the message now. If another router had consumers, the caller's copy would serve them.
		q.park(d, false, false)
	}
	// The current consumers have seen this message, so a flush need not offer it to them again.
	q.offered = q.lastSeq
	return true
}

// queuedCopy is the state of a delivery in a temporary queue.
type queuedCopy struct {
	queue       *tempQueue
	seq         uint64
	failures    uint32
	returns     uint8 // prompt ones so far; see maxPromptReturns
	keepsPlace  bool  // it is on its way from a prompt return to a consumer's send queue
	headCharged bool
	undecided   bool // it was first parked only to wait for the goroutine
	copied      bool // undecided, and consumers at other routers have their copies
	retained    bool // the bytes are held until the consumer's outcome; guarded by the send queue's lock
}

// choose picks a local consumer that selects d and accepts its size, or nil. It prefers those that are ready, and then
// the least loaded. Unless it runs in the background, it gives up when a user's allowance is spent.
func (q *tempQueue) choose(d *Delivery, background bool) (best *SendQueue, decided bool) {
	var work time.Duration
	least := 0
	bestIsReady := false
	hasChoice := len(q.targets.Queues) > 1 // otherwise spare the connection's lock, which isReady takes
	filter := messageFilter{d: d}
	defer filter.release()
	for _, o := range q.targets.Queues {
		if o.Remote() {
			continue
		}
		meter := &o.group.user.meter
		// A few consumers without selectors are cheap enough to be served even when the allowance is spent.
		if metered := work > freeAllowance || o.selector != nil; metered && !background && meter.exhausted() {
			return nil, false
		}
		selected, filterWork := filter.passes(o)
		work += filterWork + visitWork
		if !background {
			meter.record(filterWork+visitWork, true, nil)
		}
		if limit := o.Link.MaxMessageSize(); !selected || (limit != 0 && uint64(d.content.Size()) > limit) {
			continue
		}
		ready := hasChoice && o.isReady()
		if bestIsReady && !ready {
			continue
		}
		firstReady := ready && !bestIsReady
		if n := o.load(); best == nil || firstReady || n < least {
			best = o
			bestIsReady = ready
			least = n
		}
	}
	return best, true
}

// flush offers the parked messages to the consumers, if either has changed.
func (q *tempQueue) flush(b *endpoint.Batch) {
	q.dispatch.Lock()
	defer q.dispatch.Unlock()
	q.flushLocked(b)
}

func (q *tempQueue) flushLocked(b *endpoint.Batch) {
	if q.background {
		return
	}
	for d := q.nextParked(); d != nil; d = q.nextParked() {
		if !q.handOver(d, false, b) {
			q.continueInBackgroundLocked()
			return
		}
	}
}

// nextParked returns the oldest parked message that the current consumers have not been offered, with a reference, or nil.
func (q *tempQueue) nextParked() *Delivery {
	targets := q.address.Targets()
	q.mu.Lock()
	defer q.mu.Unlock()
	if targets != q.targets || q.returned {
		// The consumers have changed, or an older message has come back. Start again from the oldest.
		q.targets = targets
		q.returned = false
		q.offered = 0
	}
	i, _ := q.findLocked(q.offered + 1)
	if i == len(q.parked) || len(targets.Queues) == 0 {
		return nil
	}
	q.parked[i].Retain()
	return q.parked[i]
}

func (q *tempQueue) findLocked(seq uint64) (index int, found bool) {
	return slices.BinarySearchFunc(q.parked, seq, func(x *Delivery, seq uint64) int { return cmp.Compare(x.queued.seq, seq) })
}

// handOver offers the result of nextParked to the consumers. The message stays parked if no local consumer selects it
// and no other router gets or already has a copy. handOver returns false if choose has stopped early.
func (q *tempQueue) handOver(d *Delivery, background bool, b *endpoint.Batch) bool {
	defer d.Release()
	consumer, decided := q.choose(d, background)
	if !decided {
		return false
	}
	q.offered = d.queued.seq
	switch {
	case consumer != nil && background && consumer.overfull():
		// New messages pass through here too, so without this check the consumer's buffer would have no bound.
		q.unpark(d)
		consumer.drop(d, dropWindow, b)
	case consumer != nil:
		q.unpark(d)
		consumer.adopt(d, b)
	case d.queued.copied:
		// No local consumer selects the message, and those at other routers have it already.
		q.unpark(d)
	case q.targets.hasRemote():
		// No local consumer selects the message, but another router has consumers now. Otherwise it would stay parked.
		q.unpark(d)
		for _, o := range q.targets.routers {
			o.offerLastHop(d, b)
		}
	}
	return true
}

// unpark undoes insert, unless the queue has been closed.
func (q *tempQueue) unpark(d *Delivery) {
	q.mu.Lock()
	defer q.mu.Unlock()
	i, found := q.findLocked(d.queued.seq)
	if !found {
		return
	}
	// Close the gap from the front, where it usually is.
	copy(q.parked[1:], q.parked[:i])
	q.parked[0] = nil
	q.parked = q.parked[1:]
	q.bytes -= int64(d.content.Size())
	q.release(d)
}

// continueInBackgroundLocked starts the goroutine, unless it is running. choose has stopped early, so there is a local
// consumer.
func (q *tempQueue) continueInBackgroundLocked() {
	if q.background {
		return
	}
	q.background = true
	turn := &q.targets.groups[0].user.tempQueueTurn
	q.fwd.background.Go(func() {
		for more := true; more; runtime.Gosched() {
			turn.Lock()
			q.dispatch.Lock()
			d := q.nextParked()
			more = d != nil
			// This is cleared under dispatch, so offer cannot park a message that the ending goroutine would miss.
			q.background = more
			q.dispatch.Unlock()
			if more {
				// The costly choice runs without dispatch, so that publishers can park messages meanwhile.
				q.handOver(d, true, nil)
			}
			turn.Unlock()
		}
	})
}

// overfull reports whether a consumer's buffer holds as much as a temporary queue may ever park.
func (q *SendQueue) overfull() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.counted.copies >= 2*q.window.Copies || q.counted.bytes >= 2*q.window.Bytes
}

// release ends the parking or retention of a message.
func (q *tempQueue) release(d *Delivery) {
	q.budget.Unhold(d.content.Buffer())
	d.Release()
}

// park stores a message whose bytes the caller holds. again means that it comes back from a consumer, and failed
// that its delivery-count must rise.
func (q *tempQueue) park(d *Delivery, again, failed bool) {
	limit := 1
	if again {
		limit = 2 // it has already been admitted once
	} else if q.lacksMemoryFor(d) {
		q.fwd.metrics.dropped.WithLabelValues(dropMemory).Inc()
		return
	}
	// The distributor may still be using d, so the queue keeps a delivery of its own.
	state := *d.queued
	state.retained = false
	state.copied = state.copied && !again
	c := newFinishedDelivery()
	c.envelope.presettled = d.envelope.presettled
	c.content = d.content.Share()
	c.routing.address = d.routing.address
	c.queued = &state
	c.retainBuffered(q.budget)
	if failed {
		state.failures++
	}
	if again {
		c.markRedelivered()
	} else {
		c.envelope.callPart = d.envelope.callPart // a redelivery has been counted as a request or reply already
	}
	q.insert(c, limit, again)
}

// lacksMemoryFor reports whether a new message cannot be parked. One that only waits for the goroutine gets as much memory
// as it would in an active consumer's buffer.
func (q *tempQueue) lacksMemoryFor(d *Delivery) bool {
	if d.queued.undecided {
		return q.budget.Exhausted()
	}
	return q.budget.Crowded()
}

// markRedelivered rewrites the header of a parked message for its next delivery.
func (d *Delivery) markRedelivered() {
	head := d.content.MarkRedelivered(d.queued.failures)
	if head != nil && !d.queued.headCharged { // each later head replaces this one
		d.queued.headCharged = true
		d.content.Charge(head)
	}
}

// insert takes over the caller's reference to d. It drops d if the queue holds more than limit times its window.
func (q *tempQueue) insert(d *Delivery, limit int, returned bool) {
	size := int64(d.content.Size())
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed || len(q.parked) >= limit*q.window.Copies || q.bytes+size > int64(limit)*q.window.Bytes {
		if !q.closed {
			q.fwd.metrics.dropped.WithLabelValues(dropWindow).Inc()
		}
		d.Release()
		return
	}
	i, _ := q.findLocked(d.queued.seq)
	q.parked = slices.Insert(q.parked, i, d)
	q.budget.Hold(d.content.Buffer())
	q.bytes += size
	q.returned = q.returned || returned
}

// retain holds the bytes of a message that was sent unsettled, within the window's byte limit.
func (q *tempQueue) retain(d *Delivery) {
	size := int64(d.content.Size())
	q.mu.Lock()
	retain := q.retained+size <= q.window.Bytes && !q.budget.Crowded()
	if retain {
		q.retained += size
	}
	q.mu.Unlock()
	d.queued.retained = retain
	if retain {
		d.Retain()
		q.budget.Hold(d.content.Buffer())
	}
}

// settled handles a consumer's outcome. A message that the consumer returns is parked until the next flush. settled
// reports whether the caller must flush now, which it may do only after it has released the send queue's lock.
func (q *tempQueue) settled(d *Delivery, state amqp.DeliveryState, consumerLeft bool) (mustFlush bool) {
	returned, failed := givenBack(state)
	if m, ok := state.(amqp.Modified); ok && m.UndeliverableHere {
		// The queue usually has no other consumer, so keeping the message would only fill its buffer.
		q.fwd.metrics.dropped.WithLabelValues(dropFailures).Inc()
	}
	if !d.queued.retained {
		// There was no room to keep the bytes, so a message that comes back is lost.
		if returned {
			q.fwd.metrics.dropped.WithLabelValues(dropWindow).Inc()
		}
		return false
	}
	isPrompt := returned && !consumerLeft && d.queued.returns < maxPromptReturns
	if isPrompt {
		d.queued.returns++
		d.queued.keepsPlace = true
	}
	if returned {
		q.park(d, true, failed)
	}
	q.mu.Lock()
	q.retained -= int64(d.content.Size())
	q.mu.Unlock()
	q.release(d)
	return isPrompt
}

// close discards the parked messages because the address has ended.
func (q *tempQueue) close() {
	q.mu.Lock()
	parked := q.parked
	q.parked = nil
	q.closed = true
	q.mu.Unlock()
	for _, d := range parked {
		q.release(d)
	}
	q.address.queue.Store(nil)
	q.fwd.Table.release(q.address)
}

// load is the number of messages that a consumer has not finished.
func (q *SendQueue) load() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.len() + q.unsettled
}

// adopt gives a consumer a parked message. The queue has already admitted the message, so the window does not apply.
func (q *SendQueue) adopt(d *Delivery, b *endpoint.Batch) {
	q.mu.Lock()
	keepsPlace := d.queued.keepsPlace
	d.queued.keepsPlace = false
	switch {
	case q.closed:
		// The consumer has left since it was chosen. undeliverable parks the message again.
		q.undeliverable(d, b)
	case q.len() > 0 || !q.sendLocked(d, noPath, b):
		// The message waits behind earlier ones, or for credit.
		q.pushLocked(waitingCopy{d: d, size: int64(d.content.Size())})
		if keepsPlace {
			moveLastIntoOrder(q.waiting[q.head:])
		}
		q.stallLocked()
		defer q.fwd.backlogged.Add(q)
	}
	q.mu.Unlock()
}

// moveLastIntoOrder moves the last copy in a consumer's buffer, which is of a returned message, ahead of the newer ones.
func moveLastIntoOrder(waiting []waitingCopy) {
	last := waiting[len(waiting)-1]
	place := slices.IndexFunc(waiting, func(w waitingCopy) bool {
		// A streamed message has no seq. It counts as newer, because it has not been sent yet.
		return w.d.queued == nil || w.d.queued.seq >= last.d.queued.seq
	})
	copy(waiting[place+1:], waiting[place:])
	waiting[place] = last
}
