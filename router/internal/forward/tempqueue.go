package forward

import (
	"cmp"
	"slices"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// tempQueueFactor is how many times more messages a temporary queue buffers than a topic subscriber. The byte limit is
// the same.
const tempQueueFactor = 10

// tempQueue holds the messages of a temporary address at the router that created it. Each message goes to the send
// queue of one local consumer. It is parked here while no consumer selects it, and again if the consumer leaves or
// returns it. Consumers at other routers get a copy of each message, like topic subscribers.
type tempQueue struct {
	fwd     *Forwarder
	address *Address
	topic   bool   // a temporary topic, which parks nothing and copies to all subscribers
	window  Window // bounds the parked messages, and each consumer's buffer

	// dispatch orders the hand-over to consumers. It is taken before a send queue's lock.
	dispatch sync.Mutex
	targets  *Targets // the consumers that were last offered the parked messages
	lastSeq  uint64

	mu       sync.Mutex  // may be taken under a send queue's lock
	parked   []*Delivery // ordered by queuedCopy.seq
	bytes    int64
	retained int64 // bytes of messages that consumers have and may return
	returned bool  // a message was parked again since the last flush
	closed   bool
}

func (f *Forwarder) newTempQueue(name string, topic bool) *tempQueue {
	q := &tempQueue{fwd: f, address: f.Table.acquire(name), topic: topic, window: f.cfg.SubscriberWindow}
	q.window.Copies *= tempQueueFactor
	q.address.queue.Store(q)
	return q
}

// offer enqueues a message. It returns false if the caller must copy the message to the local subscribers instead.
// q may be nil.
func (q *tempQueue) offer(d *Delivery, b *endpoint.Batch) bool {
	if q == nil || !d.onEnqueue {
		return false
	}
	if d.stream != nil && !q.topic {
		d.stream.bufferUpTo(q.window.Bytes) // it waits in the consumer's buffer; see sweepLocked
		return false
	}
	d.enqueued()
	if q.topic {
		return false
	}
	q.dispatch.Lock()
	defer q.dispatch.Unlock()
	if q.targets != q.address.Targets() {
		q.flushLocked(b) // parked messages go first
	}
	q.lastSeq++
	d.queued = &queuedCopy{queue: q, seq: q.lastSeq}
	if o := q.consumerLocked(d); o != nil {
		o.offer(d, nil, b)
	} else if !q.targets.hasRemote {
		q.park(d, false, false)
	}
	return true
}

// queuedCopy is the state of a delivery in a temporary queue.
type queuedCopy struct {
	queue    *tempQueue
	seq      uint64
	failures uint32
	retained bool // the bytes are held until the consumer's outcome; guarded by the send queue's lock
}

// consumerLocked picks the least loaded local consumer that selects d and accepts its size, or nil.
func (q *tempQueue) consumerLocked(d *Delivery) (best *SendQueue) {
	least := 0
	for _, o := range q.targets.Queues {
		if o.Remote() || !o.selects(d) {
			continue
		}
		if limit := o.Link.MaxMessageSize(); limit != 0 && uint64(d.size()) > limit {
			continue
		}
		if n := o.load(); best == nil || n < least {
			best, least = o, n
		}
	}
	return best
}

// flush offers the parked messages to the consumers, if either has changed.
func (q *tempQueue) flush(b *endpoint.Batch) {
	q.dispatch.Lock()
	defer q.dispatch.Unlock()
	q.flushLocked(b)
}

func (q *tempQueue) flushLocked(b *endpoint.Batch) {
	targets := q.address.Targets()
	q.mu.Lock()
	var parked []*Delivery
	if targets != q.targets || q.returned {
		parked, q.parked, q.bytes, q.returned = q.parked, nil, 0, false
	}
	q.mu.Unlock()
	q.targets = targets
	for _, d := range parked {
		switch o := q.consumerLocked(d); {
		case o != nil:
			o.adopt(d, b)
		case targets.hasRemote:
			for _, o := range targets.Queues {
				if o.Remote() {
					o.offerLastHop(d, &q.address.to, b)
				}
			}
		default:
			d.Retain()
			q.insert(d, 2, false)
		}
		d.Release()
	}
}

// park stores a message whose bytes the caller holds. again means that it comes back from a consumer, and failed
// that its delivery-count must rise.
func (q *tempQueue) park(d *Delivery, again, failed bool) {
	limit := 1
	if again {
		limit = 2 // it has already been admitted once
	} else if q.fwd.memory.crowded() {
		q.fwd.metrics.dropped.WithLabelValues(dropMemory).Inc()
		return
	}
	// The distributor may still be using d, so the queue keeps a delivery of its own.
	state := *d.queued
	state.retained = false
	c := &Delivery{
		from: noOrigin{}, reported: true, onEnqueue: true, presettled: d.presettled, format: d.format, queued: &state,
		msg: d.msg.Retain(), head: d.head, bare: d.bare, body: d.body,
	}
	c.retainBuffered(q.fwd.Budget)
	if failed {
		state.failures++
	}
	if again {
		c.markRedelivered()
	}
	q.insert(c, limit, again)
}

// markRedelivered rewrites the header of a parked message for its next delivery.
func (d *Delivery) markRedelivered() {
	if d.format != wire.FormatAMQP {
		return
	}
	var s amqp.Sections
	if scanHead(&s, d.msg.Bytes()) != nil {
		return
	}
	header, err := s.Header()
	if err != nil || !header.FirstAcquirer && d.queued.failures == 0 {
		return
	}
	header.FirstAcquirer = false
	header.DeliveryCount += d.queued.failures
	edit := amqp.Edit{Header: &header, DropDeliveryAnnotations: true, MessageAnnotations: wire.RemoveReserved(&s)}
	if head, err := edit.AppendHead(nil, &s); err == nil {
		d.head, d.bare = head, d.body
	}
}

// insert takes over the caller's reference to d. It drops d if the queue holds more than limit times its window.
func (q *tempQueue) insert(d *Delivery, limit int, returned bool) {
	size := int64(d.size())
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed || len(q.parked) >= limit*q.window.Copies || q.bytes+size > int64(limit)*q.window.Bytes {
		if !q.closed {
			q.fwd.metrics.dropped.WithLabelValues(dropWindow).Inc()
		}
		d.Release()
		return
	}
	i, _ := slices.BinarySearchFunc(q.parked, d.queued.seq, func(x *Delivery, seq uint64) int {
		return cmp.Compare(x.queued.seq, seq)
	})
	q.parked = slices.Insert(q.parked, i, d)
	q.bytes += size
	q.returned = q.returned || returned
}

// retain holds the bytes of a message that was sent unsettled, within the window's byte limit.
func (q *tempQueue) retain(d *Delivery) {
	size := int64(d.size())
	q.mu.Lock()
	retain := q.retained+size <= q.window.Bytes && !q.fwd.memory.crowded()
	if retain {
		q.retained += size
	}
	q.mu.Unlock()
	if d.queued.retained = retain; retain {
		d.Retain()
	}
}

// settled handles a consumer's outcome. A message that the consumer returns is parked until the next flush.
func (q *tempQueue) settled(d *Delivery, state amqp.DeliveryState) {
	returned, failed := givenBack(state)
	if !d.queued.retained {
		if returned {
			q.fwd.metrics.dropped.WithLabelValues(dropWindow).Inc()
		}
		return
	}
	if returned {
		q.park(d, true, failed)
	}
	q.mu.Lock()
	q.retained -= int64(d.size())
	q.mu.Unlock()
	d.Release()
}

// close discards the parked messages because the address has ended.
func (q *tempQueue) close() {
	q.mu.Lock()
	parked := q.parked
	q.parked, q.closed = nil, true
	q.mu.Unlock()
	for _, d := range parked {
		d.Release()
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
	switch {
	case q.closed:
		q.undeliverable(d, b)
	case q.len() > 0 || !q.sendLocked(d, nil, b):
		q.pushLocked(waitingCopy{d: d, size: int64(d.size())})
		q.stallLocked()
		defer q.fwd.backlogged.Add(q)
	}
	q.mu.Unlock()
}
