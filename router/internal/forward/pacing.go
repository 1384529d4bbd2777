package forward

import (
	"sync"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/endpoint"
)

// Topic outcomes and publisher pacing.
//
// A topic message is accepted on enqueue: once a subscriber's queue has it, at any router. Subscribers' outcomes never
// reach the publisher. The publisher's credit is therefore tracked separately from the outcome. A message keeps one unit
// of credit ("is paced") until one of two things happens:
//
//   - A subscriber takes it. The first one decides, so credit follows the fastest subscriber.
//   - No active subscriber waits for it any more. A subscriber is active for a second after it took or settled a message.
//
// A stored message is never paced. A subscriber whose pattern begins with a wildcard, an observer, has no part in pacing:
// no message waits for it, and none counts as taken because of it, which would make slower subscribers lose messages.
//
// A paced copy does not count against its subscriber's buffer, because the publishers' credit bounds such copies. That
// is why the fastest subscriber loses nothing, however many publishers there are. When pacing ends, the copies that still
// wait move into their subscribers' buffers, or are dropped if those are full (buffer.go).
//
// Between nodes a paced copy travels unsettled:
//
//	receiver: received          the copy is queued here; the publisher can be answered
//	receiver: accepted          a subscriber took it
//	receiver: StateBuffered     it is queued, and no active subscriber waits for it
//	sender:   settles the copy  a subscriber elsewhere took it
//
// An edge's publisher link is paced by the interior router like any other. The edge marks the messages that its own
// subscribers have taken (wire.PublishTag.Taken), and the interior router settles with accepted or wire.StateBuffered.
//
// The obvious alternative, to return credit while a buffer has room, keeps the fastest subscriber's buffer full. A second
// subscriber that is only slightly behind would then lose messages at once.

// pacing is the flow control state of one delivery. on and taken are written under Delivery.mu, which guards the
// rest.
type pacing struct {
	on    atomic.Bool // the message holds its publisher's credit
	taken atomic.Bool // a subscriber has taken it

	lateTakers atomic.Int32 // see maxLateTakers

	waiters  int    // copies that wait for active subscribers of this node
	pacer    *pacer // of the publisher; nil for a copy from another node
	size     int64
	charged  bool // pacer counts the message
	withheld bool // its outcome has not returned its credit
	deferred bool // the publisher is answered when pacing ends
}

// pace starts pacing. The distributor calls it before it makes copies. Streamed messages have their own flow control.
func (d *Delivery) pace(p *pacer) {
	if d.routing.onEnqueue && d.stream == nil && !d.pacing.taken.Load() {
		d.mu.Lock()
		d.pacing.pacer, d.pacing.size = p, int64(d.content.Size())
		d.pacing.on.Store(true)
		d.mu.Unlock()
	}
}

// enqueued records that a subscriber of this node is given a copy.
func (d *Delivery) enqueued() {
	d.mu.Lock()
	d.outcome.merge(accepted, nil)
	d.mu.Unlock()
}

// addWaiter registers a copy that waits for an active subscriber. It returns false if the message is not paced.
func (d *Delivery) addWaiter() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !d.pacing.on.Load() {
		return false
	}
	d.pacing.waiters++
	return true
}

// removeWaiter undoes addWaiter.
func (d *Delivery) removeWaiter(b *endpoint.Batch) {
	d.mu.Lock()
	d.pacing.waiters--
	d.advance(b)
}

// markTaken ends pacing because a subscriber has taken the message. It locks the queues to other routers, so the only
// queue lock that the caller may hold is a client's.
func (d *Delivery) markTaken(b *endpoint.Batch) { d.markTakenAt(nil, b) }

// markTakenAt is markTaken for a subscriber behind the queue taker, whose copy is settled already. taker may be nil.
func (d *Delivery) markTakenAt(taker *SendQueue, b *endpoint.Batch) {
	if !d.pacing.on.Load() {
		return
	}
	d.mu.Lock()
	d.pacing.taken.Store(true)
	copies := d.copies.list
	d.copies.list = nil
	d.advance(b)
	if allSettled := len(copies) == 1 && copies[0].queue == taker; allSettled {
		return // this is the usual case, and forget would take two locks for nothing
	}
	// Settling the copies at other routers ends their pacing there. A forgotten copy gets no Outcome, so its part ends
	// here.
	for _, c := range copies {
		if c.queue.forget(c.ref, nil, b) {
			d.done(accepted, nil, b)
		}
	}
}

// advance charges the publisher once all copies are made, and ends pacing when it is due. It reports whether pacing has
// just ended.
func (p *pacing) advance(o *outcome, b *endpoint.Batch) (ended bool) {
	if !p.on.Load() {
		return false
	}
	// The pending parts other than the store are the distributor and the copies to other routers.
	mayBeTaken := p.waiters > 0 || o.pendingBesidesStore() > 0
	if !p.taken.Load() && mayBeTaken {
		// Pacing continues. The charge waits until all copies are made, because a message that is taken by then
		// needs none. A copy from another router has no pacer: its publisher's router withholds the credit.
		if o.routed && !p.charged && p.pacer != nil {
			p.charged = true
			p.deferred = p.pacer.charge(p.size)
		}
		return false
	}
	p.on.Store(false)
	if p.charged {
		p.charged = false
		p.deferred = false
		p.pacer.refund(p.size)
	}
	if p.withheld {
		p.withheld = false
		p.pacer.link.Grant(1, b)
	}
	return true
}

// withholdCredit cancels the credit that the outcome of a paced message returns. Until its outcome a message holds its credit
// anyway, so withholding it any earlier would halve the publisher's window.
func (p *pacing) withholdCredit() {
	if p.charged && !p.withheld {
		p.withheld = true
		p.pacer.link.Withhold(1)
	}
}

// pacer counts a publisher's paced messages.
//
// Credit counts messages and cannot be taken back, so two more steps bound the bytes. Beyond limit, messages are
// answered only when their pacing ends, which stops a publisher that waits for outcomes. Beyond four times the limit the
// session window stays closed, which stops the others.
type pacer struct {
	link     *endpoint.Receiver
	limit    int64 // in bytes
	throttle bool  // false for an edge, whose session also carries all its other traffic

	mu        sync.Mutex
	messages  int
	bytes     int64
	throttled bool
}

// charge counts a message and reports whether the byte limit is exceeded.
func (p *pacer) charge(size int64) (exceeded bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.messages++
	p.bytes += size
	if p.throttle && !p.throttled && p.bytes > 4*p.limit {
		p.throttled = true
		p.link.Session().Throttle(true)
	}
	return p.bytes > p.limit
}

// refund undoes charge.
func (p *pacer) refund(size int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.messages--
	p.bytes -= size
	// The threshold is below that of charge, so the session window does not open and close with each message.
	if p.throttled && p.bytes <= 3*p.limit {
		p.throttled = false
		p.link.Session().Throttle(false)
	}
}

// paced returns the number of messages that hold credit.
func (p *pacer) paced() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.messages
}

// exemptStored keeps non-durable subscribers from pacing a message that is about to be stored: the store takes it. An edge
// passes every message to its store, the uplink, and learns from the result whether the message was taken.
func (f *Forwarder) exemptStored(d *Delivery) {
	if f.uplink == nil && d.stream == nil {
		d.pacing.taken.Store(true)
	}
}

// Taken reports whether a subscriber has taken the message.
func (d *Delivery) Taken() bool { return d.pacing.taken.Load() }
