package forward

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
)

// While all consumers of a temporary queue are busy, its messages wait in their buffers, where they pace the publishers.
// The queue cannot know which consumer will have credit first. So when one has credit and nothing to send, the queue
// moves messages to it from the front of the other buffers (G14).

// CreditChanged sends a client what its credit allows. A consumer of a temporary queue also gets the messages that wait
// for the other consumers.
func (q *SendQueue) CreditChanged(b *endpoint.Batch) {
	q.Flush(b)
	if q.tempQueue != nil {
		q.tempQueue.rebalance(b)
	}
}

// isReady reports whether the queue is a client's, and would send a new copy at once.
func (q *SendQueue) isReady() bool {
	if q.Remote() {
		return false
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	return !q.closed && q.len() == 0 && !q.tooManyUnsettledLocked() && q.Link.Credit() > 0
}

// rebalance moves waiting messages to the consumers that are ready for them. It stops early when their user's allowance
// is spent, and the next tick continues.
func (q *tempQueue) rebalance(b *endpoint.Batch) {
	targets := q.address.Targets()
	if len(targets.Queues) < 2 || len(targets.groups) == 0 {
		// A move needs two consumers, and the one that gets the message must be a client of this node.
		return
	}
	meter := &targets.groups[0].user.meter
	if meter.exhausted() {
		return
	}
	meter.record(time.Duration(len(targets.Queues))*visitWork, true, nil)

	q.dispatch.Lock()
	defer q.dispatch.Unlock()
	q.flushLocked(b) // this also brings q.targets up to date
	if q.background {
		// The background goroutine owns q.targets. A later tick moves what remains.
		return
	}
	anyReady := func() bool { return slices.ContainsFunc(q.targets.Queues, (*SendQueue).isReady) }
	if !anyReady() {
		return
	}
	for _, from := range q.targets.Queues {
		for q.moveOldestLocked(from, b) {
			if !anyReady() {
				return
			}
		}
		if meter.exhausted() {
			return
		}
	}
}

// moveOldestLocked moves the oldest message in a consumer's buffer to a consumer that is ready, and reports whether it did.
func (q *tempQueue) moveOldestLocked(from *SendQueue, b *endpoint.Batch) bool {
	d := from.oldestQueued()
	if d == nil {
		return false
	}
	defer d.Release()
	to, _ := q.choose(d, false)
	if to == nil || !to.isReady() {
		return false
	}
	from.mu.Lock()
	if from.len() == 0 || from.waiting[from.head].d != d {
		// The consumer has taken the message itself, or has left.
		from.mu.Unlock()
		return false
	}
	from.releaseLocked(from.pop(), b)
	if from.len() == 0 {
		from.stalled = time.Time{}
	}
	from.mu.Unlock()
	to.adopt(d, b)
	return true
}

// oldestQueued returns the first copy in the buffer, with a reference, if that is a message of a temporary queue.
func (q *SendQueue) oldestQueued() *Delivery {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.Remote() || q.len() == 0 {
		return nil
	}
	d := q.waiting[q.head].d
	if d.queued == nil {
		return nil // a streamed or end-to-end copy, which belongs to this consumer
	}
	d.Retain()
	return d
}
