package subscriber

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// This file sends messages to a subscriber's client, and handles the client's outcomes. A delivery (delivery.Delivery) is a
// published message, and a copy is what one subscriber gets of it. The publisher's outcome is decided in one of two ways. With
// Delivery.OnEnqueue, the message is accepted as soon as a copy is queued. Otherwise the message is end to end: the publisher
// waits for the subscribers' outcomes.

// Receipt gets the outcome of a copy that can be redelivered.
type Receipt interface {
	// Settled is called once, without the subscriber's lock. lost reports that the link ended before the client settled the copy.
	Settled(outcome amqp.DeliveryState, lost bool, b *endpoint.Batch)
}

// TrySend sends d only if the client can take d at once, and never buffers d. It implements delivery.Receiver.
func (s *Subscriber) TrySend(d *delivery.Delivery, b *endpoint.Batch) (sent, unsettled bool) {
	if s.opts.Calls.Refuses(d.CallPart) || !s.buffer.Memory.MayHold(d.Content.Buffer()) {
		return false, false
	}
	return s.TrySendCopy(&buffer.Copy{Delivery: d, Messages: 1}, nil, b)
}

// TrySendCopy is like TrySend for a copy from the caller's buffer. If the copy is sent unsettled, receipt gets the outcome.
func (s *Subscriber) TrySendCopy(c *buffer.Copy, receipt Receipt, b *endpoint.Batch) (sent, unsettled bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed || (c.Delivery.IsStream() && s.writer.IsStalled()) {
		return false, false
	}
	return s.sendLocked(c, receipt, b)
}

// Capacity returns how many more copies the client can take now, up to limit.
func (s *Subscriber) Capacity(limit int) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed || s.opts.Calls.RefusesAll() || s.tooManyUnsettledLocked() || s.writer.IsStalled() {
		return 0
	}
	return int(min(s.Link.Credit(), uint32(limit)))
}

// presettles reports whether the client gets d settled. In sender settle mode mixed, the copy is settled if d was published
// settled.
func (s *Subscriber) presettles(d *delivery.Delivery) bool {
	return s.mode == amqp.SenderSettled || (s.mode == amqp.SenderMixed && d.Presettled)
}

// sendLocked tries to send a copy. done is false if the copy must wait, and true if it was sent, dropped or withdrawn. unsettled
// reports that an outcome will follow.
func (s *Subscriber) sendLocked(c *buffer.Copy, receipt Receipt, b *endpoint.Batch) (done, unsettled bool) {
	d := c.Delivery
	if d.IsBundle() {
		return s.sendBundleLocked(c, b), false
	}
	if s.slow.isInCooldown(d) {
		s.drop(d, 1, delivery.DropSlowPublisher, b)
		return true, false
	}
	out := endpoint.Outgoing{Settled: s.presettles(d), Format: d.Content.Format()}
	if !out.Settled {
		if s.tooManyUnsettledLocked() {
			return false, false
		}
		s.setCookieLocked(&out, d, receipt)
	}
	s.setPayload(&out, c)
	reportsGap := s.hasGapLocked() && s.annotateLocked(&out, d)
	ref, status := s.writer.Send(d, &out, b)
	switch status {
	case delivery.Blocked:
		return false, false
	case delivery.Withdrawn:
		finish(d, delivery.Released, nil, b)
		return true, false
	case delivery.TooLarge:
		s.countUnsent(d, 1, delivery.DropSize)
		finish(d, delivery.Rejected, delivery.ErrTooLarge, b)
		return true, false
	}

	if reportsGap {
		s.gap = gap{}
	}
	if c.Returns == 0 {
		s.opts.Calls.Received(d.CallPart) // count a request or reply only on its first delivery
	}
	if d.IsLarge() {
		s.readsLarge = true
		s.watchLocked()
	}
	unsettled = !out.Settled && (d.OnEnqueue || d.Track(s, s.Link, ref, false, b))
	if unsettled {
		s.addUnsettledLocked(1)
	} else {
		finish(d, delivery.Accepted, nil, b)
	}
	if d.OnEnqueue {
		s.paceLocked(d, unsettled, b)
	}
	return true, unsettled
}

func (s *Subscriber) setPayload(out *endpoint.Outgoing, c *buffer.Copy) {
	message := &c.Delivery.Content
	out.Prefix, out.Tail = message.ForClient()
	if s.wildcard {
		out.Prefix, out.Tail = message.ForWildcard()
	}
	out.SharePrefix = true
	if c.Returns == 0 {
		return
	}
	head, tail := message.Redelivered(out.Prefix, uint32(c.Failures))
	s.replaceHead(out, head, tail)
}

// replaceHead gives a copy its own head (the encoded sections before the body) instead of the prefix that all copies share. tail
// is the rest of the message. It returns false if head is nil, or would make the message too large for the client.
func (s *Subscriber) replaceHead(out *endpoint.Outgoing, head, tail []byte) bool {
	limit := s.Link.MaxMessageSize()
	isTooLarge := limit != 0 && uint64(len(head)+len(tail)) > limit
	if head == nil || isTooLarge {
		return false
	}
	out.Prefix = head
	out.Tail = tail
	out.SharePrefix = false
	return true
}

// maxPrefetch is how many copies a client may get without reporting an outcome, and still count as consuming them. Without this
// bound, a client that grants much credit and only buffers the copies would let publishers outrun the subscribers that really
// consume.
//
// A message holds its publisher's credit until some subscriber has "taken" the message, so the fastest subscriber sets the
// publisher's speed. This is called pacing. Normally a message counts as taken when a copy is sent. But once a client has been
// sent maxPrefetch unsettled copies since its last outcome, further copies count as taken only when settled.
const maxPrefetch = 250

// setCookieLocked chooses what the link hands back to Subscriber.Outcome when the client settles the copy: the receipt, the
// Delivery or nothing. This cookie keeps the Delivery in memory, and the client may never settle. So the cookie is charged to the
// client's memory budget.
func (s *Subscriber) setCookieLocked(out *endpoint.Outgoing, d *delivery.Delivery, receipt Receipt) {
	// Once the client has been sent maxPrefetch copies since its last outcome, a further copy counts as taken only when the
	// client settles it. Outcome then needs the Delivery as the cookie, in order to call markTaken. Beyond 4*maxPrefetch copies,
	// omit the cookie to save memory: such a client is evidently not the fastest subscriber, so it does not set the pace.
	prefetches := s.sinceOutcome >= maxPrefetch && s.sinceOutcome < 4*maxPrefetch
	switch {
	case receipt != nil:
		out.Cookie = receipt
	case !d.OnEnqueue, prefetches && !s.exemptFromPacing && d.TryTrackUnsettledCopy():
		out.Cookie = d
	default:
		return
	}
	out.CookieSize = int(delivery.BufferedOverhead)
}

// paceLocked is called after a copy of d, a message that is accepted on enqueue, has been sent. It records that the subscriber is
// active, and normally marks d as taken, which returns the publisher's credit.
func (s *Subscriber) paceLocked(d *delivery.Delivery, unsettled bool, b *endpoint.Batch) {
	s.touchLocked()
	if unsettled {
		s.sinceOutcome++
	}
	// A client that has been sent more than maxPrefetch unsettled copies since its last outcome may only be buffering them. So
	// leave d untaken until the client settles the copy or another subscriber takes d.
	if reads := !unsettled || s.sinceOutcome <= maxPrefetch; reads {
		s.markTaken(d, b)
	}
}

func (s *Subscriber) markTaken(d *delivery.Delivery, b *endpoint.Batch) {
	if !s.exemptFromPacing {
		d.MarkTaken(b)
	}
}

// tooManyUnsettledLocked reports whether sending must wait until the client settles a delivery.
func (s *Subscriber) tooManyUnsettledLocked() bool {
	return tooManyUnsettled(s.buffer.Memory, s.unsettled) || (s.unsettled > 0 && s.opts.UnsettledBound.Reached())
}

func (s *Subscriber) addUnsettledLocked(n int) {
	s.unsettled += n
	// UnsettledBound is shared by one user's links at one edge. If the count falls below the bound here, the other subscribers
	// that wait for the bound are not woken. They notice the change at their next outcome or at the next tick.
	s.opts.UnsettledBound.Add(int64(n))
}

// Outcome handles a state change of a copy that was sent unsettled.
func (s *Subscriber) Outcome(out *endpoint.Outcome, b *endpoint.Batch) {
	if !out.Final {
		return
	}
	d, _ := out.Cookie.(*delivery.Delivery)
	endToEnd := d != nil && !d.OnEnqueue

	s.mu.Lock()
	wasStopped := s.tooManyUnsettledLocked()
	s.addUnsettledLocked(-1)
	// Update the pacing, in which end-to-end messages take no part. An outcome from the client, unlike the loss of the link,
	// shows that the client is consuming. So restart the count toward maxPrefetch, and let the publisher of the oldest paced copy
	// in the buffer have its credit back, if that copy fits into half of the window (unpaceWindowDivisor).
	if !out.Lost && !endToEnd {
		s.sinceOutcome = 0
		s.touchLocked()
		s.buffer.UnpaceOldest(unpaceWindowDivisor, b)
	}
	s.mu.Unlock()

	switch receipt, _ := out.Cookie.(Receipt); {
	case receipt != nil && out.Aborted:
		// The copy was a stream (a message forwarded while still arriving), and was aborted. A stream cannot be redelivered, so
		// report the copy to the receipt as rejected. The drop metrics need no update: an abort by the publisher is not a drop,
		// and if the router aborted the copy, the router counted the drop then.
		receipt.Settled(amqp.Rejected{}, true, b)
	case receipt != nil:
		receipt.Settled(s.outcomeOf(out), out.Lost, b)
	case endToEnd:
		d.FinishCopy(s, s.outcomeOf(out), b)
	case d != nil && !out.Lost:
		s.markTaken(d, b)
	}
	if d != nil {
		d.Unpin()
	}
	if wasStopped {
		s.Flush(b) // The client may be below its limit of unsettled copies again. No flow frame will trigger sending, so resume here.
	}
}

// Retire applies the outcome that a transaction has deferred for the copy with the given cookie.
func (s *Subscriber) Retire(cookie any, outcome amqp.DeliveryState) {
	s.Outcome(&endpoint.Outcome{Cookie: cookie, State: outcome, Final: true, Sent: true}, nil)
}

// Revoked reports that an unsettled copy will get no outcome, because the publisher has settled the message. The copy no longer
// counts as unsettled, so sending may resume. Revoked implements delivery.Receiver.
func (s *Subscriber) Revoked(b *endpoint.Batch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.addUnsettledLocked(-1)
	s.flushLocked(b)
}

// outcomeOf returns the effective outcome of a settled or lost copy.
func (s *Subscriber) outcomeOf(out *endpoint.Outcome) amqp.DeliveryState {
	switch {
	case wire.IsOutcome(out.State):
		return out.State
	case out.Lost && !out.Sent:
		return amqp.Released{} // the copy was never written
	case s.opts.Source.DefaultOutcome != nil && !out.Aborted:
		return s.opts.Source.DefaultOutcome // the client has chosen what a missing outcome means (AMQP 3.5.3)
	case out.Lost:
		return amqp.Modified{DeliveryFailed: true} // the client may have seen the message
	case out.State != nil:
		return amqp.Released{} // not a valid outcome for a subscriber
	}
	return amqp.Accepted{} // settled without a state: the client has the message
}
