package delivery

import (
	"sync"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/endpoint"
)

// This file implements pacing, which slows a topic's publisher to the speed of the topic's fastest subscriber.
//
// A topic message is accepted on enqueue, that is, as soon as a copy is in a subscriber's queue at any router. Subscribers'
// outcomes never reach the publisher, so outcomes cannot slow down a fast publisher. Credit is therefore tracked separately from
// the outcome. A message "is paced", which means that it holds one unit of the publisher's credit, until one of two things
// happens:
//   - A subscriber takes the message, which normally means that a copy is sent to the subscriber. The first subscriber is enough,
//     so credit follows the fastest subscriber.
//   - No active subscriber waits for the message any more. A subscriber is active for about a second after taking or settling a
//     message.
//
// A stored message is never paced. A subscriber whose pattern begins with a wildcard is exempt from pacing: no message waits for
// that subscriber, and none counts as taken by that subscriber. Otherwise a fast subscriber to everything would set the pace of
// every topic, and the topics' own, slower subscribers would lose messages.
//
// A paced copy does not count against the subscriber's buffer, because the publishers' credit already bounds such copies. So the
// fastest subscriber loses nothing, however many publishers there are. When pacing ends, each copy that still waits moves into
// its subscriber's buffer, or is dropped if that buffer is full (package buffer).
//
// For example, if subscriber A takes 5,000 messages per second and B takes 4,000, the publisher is slowed to 5,000. B's buffer of
// 1,000 messages (the default) fills in a second, and from then on B loses 1,000 messages per second.
//
// Between routers a paced copy travels unsettled, and the sending and receiving routers signal as follows:
//
//	receiver: received          the copy is queued here; the publisher can be answered
//	receiver: accepted          a subscriber took the copy
//	receiver: StateBuffered     the copy is queued, and no active subscriber waits for it
//	sender:   settles the copy  a subscriber elsewhere took the message
//
// The interior router paces an edge's publisher link like any other link. The edge marks the messages that its own subscribers
// have taken (wire.PublishTag.Taken), and the interior router settles with accepted or wire.StateBuffered.
//
// The obvious alternative to pacing is to return credit as long as any subscriber's buffer has room. The publisher would then
// keep the fastest subscriber's buffer full, so a second subscriber that is only slightly behind would lose messages at once.

// pacing is the flow control state of one delivery. on and taken may be read without Delivery.mu.
type pacing struct {
	on    atomic.Bool // the message holds its publisher's credit
	taken atomic.Bool // a subscriber has taken the message

	trackedUnsettledCopies atomic.Int32 // counts the calls of TryTrackUnsettledCopy

	charged  bool  // the message is included in the totals of pacer
	withheld bool  // the outcome was sent without returning the credit
	deferred bool  // Pacer.Limit was exceeded, so the outcome is delayed until pacing ends
	credit   uint8 // the credit held: 1, or one for each message of a bundle (small messages in one delivery; bundle.go)

	waiters   int    // copies that wait for active receivers
	pacer     *Pacer // the publisher's Pacer; nil for another router's copy, or after pacing
	size      int64
	throttled *endpoint.Session // the session whose window Throttle has closed, or nil
	split     *pacedMessages    // for a bundle: the paced messages split from it, marked as taken when its pacing ends
}

// Pace starts pacing, and must be called before any copy is made. p is nil for a copy from another router. A stream (a message
// that is forwarded while still arriving) is not paced, because streams have their own flow control.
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

// SkipPacing marks the message as taken, so that a later call of Pace does nothing. Callers use it for a message that goes to the
// store or to a queue, or that a subscriber elsewhere has already taken. It must be called before Pace.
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

// TryTrackUnsettledCopy reports whether a copy that is being sent unsettled may keep a pointer to d. If a subscriber is far
// behind with settling, the message counts as taken only when the subscriber settles the copy, and the pointer is needed to call
// MarkTaken then. The pointer keeps the whole Delivery in memory, and is charged to each such subscriber's budget, so only 8
// copies of a paced message may keep one.
func (d *Delivery) TryTrackUnsettledCopy() bool {
	const maxTrackedUnsettledCopies = 8
	return d.IsPaced() && d.pacing.trackedUnsettledCopies.Add(1) <= maxTrackedUnsettledCopies
}

// MarkTaken ends pacing because a subscriber has taken the message. A paced message then also counts as accepted.
func (d *Delivery) MarkTaken(b *endpoint.Batch) {
	if d.IsPaced() {
		d.mu.Lock()
		d.takeLocked(nil, b)
		d.advanceAndUnlock(b)
	}
}

// FinishTaken is Finish for a copy that was sent to another router, where a subscriber has taken it. FinishTaken also ends
// pacing.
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
	// Settle the copies at other routers, so that pacing ends there too. A settled copy gets no outcome, so stop counting the
	// copy as pending.
	for _, c := range d.copies.list {
		if c.to != taker && c.link.Forget(c.ref, nil, b) {
			d.outcome.pending--
		}
	}
	d.copies = sentCopies{}
}

// advance charges the Pacer once all copies are made, and ends pacing when the message is taken or can no longer be taken. It
// reports whether this call ended pacing.
func (p *pacing) advance(o *outcome, b *endpoint.Batch) (ended bool) {
	if !p.on.Load() {
		return false
	}
	// parts counts the unfinished work that may still lead to a subscriber taking the message: the distributor that is making the
	// copies, and the copies at other routers. That is everything in o.pending except the wait for the store.
	parts := o.pending
	if o.storing {
		parts--
	}
	if mayBeTaken := p.waiters > 0 || parts > 0; mayBeTaken && !p.taken.Load() {
		// Pacing continues. The Pacer is charged only once all copies are made (o.routed), because a message that is taken by
		// then needs no charge. A copy from another router has no Pacer, because the publisher's router withholds the credit.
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

// withholdCredit is called just before the outcome of a paced message is sent. Sending the outcome returns the message's credit
// to the publisher, but a paced message must keep that credit. So withholdCredit deducts the same amount, which advance grants
// again when pacing ends. Deducting earlier would make a message without an outcome cost two credits, and so halve the
// publisher's window.
func (p *pacing) withholdCredit() {
	if p.charged && !p.withheld {
		p.withheld = true
		p.pacer.Link.Withhold(uint32(p.credit))
	}
}

// Throttle closes the window of the session on which d arrived, if d is larger than StreamBuffer and is not a stream. Credit
// counts messages, not bytes, so one publisher of large messages could otherwise fill the memory. The window reopens when the
// content is freed, or when only buffered copies remain, because a subscriber's buffer or the Pacer then bounds the bytes. The
// goroutine that read the message calls Throttle before passing the message on.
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
	// Reopen the window if the content is freed, or if only buffered copies remain, which a subscriber's buffer or the Pacer
	// bounds. The latter holds for a message that is accepted on enqueue, once all copies are made and the store has finished. In
	// both cases, the window stays closed while the Pacer delays the outcome (pacing.deferred).
	onlyBuffered := d.outcome.routed && d.OnEnqueue && !d.outcome.storing
	if !d.pacing.deferred && (d.refs.count == 0 || onlyBuffered) {
		d.pacing.throttled.Throttle(false)
		d.pacing.throttled = nil
	}
}

// Pacer counts a publisher's paced messages. The exported fields must not change.
//
// Credit counts messages and cannot be revoked, so two further steps bound the bytes:
//  1. Above Limit, outcomes are delayed until pacing ends, which stops a publisher that waits for outcomes.
//  2. Above four times Limit, the session window closes, which stops any other publisher.
//
// With a Limit of 16 MiB and paced messages of 1 MiB, the 17th message has its outcome delayed, and the 65th closes the window.
// The window reopens at 48 MiB.
type Pacer struct {
	Link  *endpoint.Receiver
	Limit int64 // in bytes
	// MayThrottle allows closing the session window. It is false for an edge's link, whose session also carries the edge's other
	// traffic.
	MayThrottle bool

	mu        sync.Mutex
	messages  int
	bytes     int64
	throttled bool
}

// charge counts messages with a total of size bytes, and reports whether Limit is exceeded.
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
	// Reopen at three times Limit, although charge closes at four times, so that the session window does not open and close with
	// each message.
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
