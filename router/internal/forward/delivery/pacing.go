package delivery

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
// wait move into their subscribers' buffers, or are dropped if those are full (package buffer).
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

// pacing is the flow control state of one delivery. on and taken may be read without Delivery.mu.
type pacing struct {
	on    atomic.Bool // the message holds its publisher's credit
	taken atomic.Bool // a subscriber has taken it

	trackedUnsettledCopies atomic.Int32 // see TryTrackUnsettledCopy

	charged  bool  // pacer counts the message
	withheld bool  // its outcome has not returned its credit
	deferred bool  // the publisher is answered when pacing ends
	credit   uint8 // one unit for each message

	waiters   int    // copies that wait for active receivers
	pacer     *Pacer // of the publisher; nil for a copy from another router, and once pacing has ended
	size      int64
	throttled *endpoint.Session // see Throttle
	split     *pacedMessages    // for a run
}

// Pace starts pacing. The distributor calls it before it makes copies. p is nil for a copy from another router. A stream has its
// own flow control.
func (d *Delivery) Pace(p *Pacer) {
	if d.OnEnqueue && d.stream == nil && !d.Taken() {
		d.mu.Lock()
		d.pacing.pacer = p
		d.pacing.credit = uint8(d.Messages())
		d.pacing.size = int64(d.Content.Size())
		d.pacing.on.Store(true)
		d.mu.Unlock()
	}
}

// SkipPacing records that the store or a subscriber elsewhere has taken the message. It must precede Pace.
func (d *Delivery) SkipPacing() { d.pacing.taken.Store(true) }

// IsPaced reports whether the message holds its publisher's credit.
func (d *Delivery) IsPaced() bool { return d.pacing.on.Load() }

// Taken reports whether a subscriber has taken the message.
func (d *Delivery) Taken() bool { return d.pacing.taken.Load() }

// AddWaiter registers a copy that waits for an active receiver. It returns false if the message is not paced.
func (d *Delivery) AddWaiter() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !d.IsPaced() {
		return false
	}
	d.pacing.waiters++
	return true
}

// RemoveWaiter undoes AddWaiter.
func (d *Delivery) RemoveWaiter(b *endpoint.Batch) {
	d.mu.Lock()
	d.pacing.waiters--
	d.advanceAndUnlock(b)
}

// TryTrackUnsettledCopy reports whether one more unsettled copy may keep d in memory, to call MarkTaken at its outcome. Without a bound, a
// large audience would be charged many times for the same Delivery.
func (d *Delivery) TryTrackUnsettledCopy() bool {
	const maxTrackedUnsettledCopies = 8
	return d.IsPaced() && d.pacing.trackedUnsettledCopies.Add(1) <= maxTrackedUnsettledCopies
}

// MarkTaken ends pacing because a subscriber has taken the message, which also accepts it.
func (d *Delivery) MarkTaken(b *endpoint.Batch) {
	if d.IsPaced() {
		d.mu.Lock()
		d.takeLocked(nil, b)
		d.advanceAndUnlock(b)
	}
}

// FinishTaken ends the part of a copy that a subscriber behind another router has taken.
func (d *Delivery) FinishTaken(router Receiver, b *endpoint.Batch) {
	d.mu.Lock()
	d.takeLocked(router, b)
	d.finishAndUnlock(b)
}

func (d *Delivery) takeLocked(taker Receiver, b *endpoint.Batch) {
	d.outcome.merge(Accepted, nil)
	if !d.IsPaced() {
		return
	}
	d.pacing.taken.Store(true)
	// Settling the copies at other routers ends their pacing there. Such a copy gets no outcome, so its part ends here.
	for _, c := range d.copies.list {
		if c.to != taker && c.link.Forget(c.ref, nil, b) {
			d.outcome.pending--
		}
	}
	d.copies = sentCopies{}
}

// advance charges the publisher once all copies are made, and ends pacing when it is due. It reports whether pacing has
// just ended.
func (p *pacing) advance(o *outcome, b *endpoint.Batch) (ended bool) {
	if !p.on.Load() {
		return false
	}
	// The parts other than the store are the distributor and the copies to other routers.
	parts := o.pending
	if o.storing {
		parts--
	}
	if mayBeTaken := p.waiters > 0 || parts > 0; mayBeTaken && !p.taken.Load() {
		// Pacing continues. The charge waits until all copies are made, because a message that is taken by then
		// needs none. A copy from another router has no pacer: its publisher's router withholds the credit.
		if o.routed && !p.charged && p.pacer != nil {
			p.charged = true
			p.deferred = p.pacer.charge(int(p.credit), p.size)
		}
		return false
	}
	p.on.Store(false)
	if p.charged {
		p.charged = false
		p.deferred = false
		p.pacer.refund(int(p.credit), p.size)
	}
	if p.withheld {
		p.withheld = false
		p.pacer.Link.Grant(uint32(p.credit), b)
	}
	p.pacer = nil
	return true
}

// withholdCredit cancels the credit that the outcome of a paced message returns. Until its outcome a message holds its credit
// anyway, so withholding it any earlier would halve the publisher's window.
func (p *pacing) withholdCredit() {
	if p.charged && !p.withheld {
		p.withheld = true
		p.pacer.Link.Withhold(uint32(p.credit))
	}
}

// Throttle closes the window of the session on which a whole message above StreamBuffer has arrived, for as long as only credit
// bounds such messages. Credit counts messages, so one publisher could otherwise fill the memory. The goroutine that has read the
// message calls it, before it passes the message on.
func (d *Delivery) Throttle(session *endpoint.Session) {
	if d.stream == nil && d.Content.Size() > StreamBuffer {
		d.pacing.throttled = session
		session.Throttle(true)
	}
}

func (d *Delivery) updateThrottleLocked() {
	if d.pacing.throttled == nil {
		return
	}
	// A copy that is accepted on enqueue is bounded by its buffer or by the pacer.
	onlyBuffered := d.outcome.routed && d.OnEnqueue && !d.outcome.storing
	if !d.pacing.deferred && (d.refs.count == 0 || onlyBuffered) {
		d.pacing.throttled.Throttle(false)
		d.pacing.throttled = nil
	}
}

// Pacer counts a publisher's paced messages. The exported fields must not change.
//
// Credit counts messages and cannot be taken back, so two more steps bound the bytes. Beyond Limit, messages are
// answered only when their pacing ends, which stops a publisher that waits for outcomes. Beyond four times the limit the
// session window stays closed, which stops the others.
type Pacer struct {
	Link        *endpoint.Receiver
	Limit       int64 // in bytes
	MayThrottle bool  // false for an edge, whose session also carries all its other traffic

	mu        sync.Mutex
	messages  int
	bytes     int64
	throttled bool
}

// charge counts messages of a total size, and reports whether the byte limit is exceeded.
func (p *Pacer) charge(messages int, size int64) (exceeded bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.messages += messages
	p.bytes += size
	if p.MayThrottle && !p.throttled && p.bytes > 4*p.Limit {
		p.throttled = true
		p.Link.Session().Throttle(true)
	}
	return p.bytes > p.Limit
}

// refund undoes charge.
func (p *Pacer) refund(messages int, size int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.messages -= messages
	p.bytes -= size
	// The threshold is below that of charge, so the session window does not open and close with each message.
	if p.throttled && p.bytes <= 3*p.Limit {
		p.throttled = false
		p.Link.Session().Throttle(false)
	}
}

// Paced returns the number of messages that hold credit.
func (p *Pacer) Paced() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.messages
}
