package forward

import (
	"cmp"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/calls"
	"github.com/posthouse/posthouse/router/internal/usermem"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/router/store"
)

// SendQueue sends copies of direct messages on one link: to a client, an edge or another router. Copies for which the
// link has no credit wait in its buffer. Those that exceed its window are dropped for this receiver only, and counted.
//
// Another router has several queues, by priority and for large messages. The primary one represents them all in the
// address table, and passes each copy to the right one. The exported fields are immutable.
type SendQueue struct {
	fwd         *Forwarder
	Link        *endpoint.Sender
	mode        amqp.SenderSettleMode
	Node        string      // the receiving router; empty for a client
	Edge        bool        // Node is an edge attached to this router, and is served like a local client
	Stream      bool        // the link is one of the StreamLinks
	party       streamParty // that last used it, if Stream; guarded by StreamLinks.mu
	window      Window
	streamQueue func(streamParty) *SendQueue // picks the queue for a streamed message; nil to use this one
	byPriority  *[NumPriorities]*SendQueue   // includes this one; nil if this one carries all priorities
	primary     *SendQueue                   // nil if this is the primary queue
	// defaultOutcome applies to deliveries that the receiver leaves without an outcome (3.5.3). It may be nil.
	defaultOutcome amqp.DeliveryState
	// selector filters the messages for a client, and may be nil. For a message that does not match, the client does
	// not count as a receiver.
	selector  *selector.Selector
	excluded  uint64        // the connection whose messages are filtered likewise (no-local), or 0
	wildcard  bool          // the client has subscribed to a pattern, so each copy names its address
	observer  bool          // its pattern begins with a wildcard, so it has no part in pacing
	tempQueue *tempQueue    // set for a consumer of a temporary queue of this node
	user      *usermem.User // of a client; see memory

	// These may be set before the queue is added to the address table.
	UnsettledBound *store.UnsettledBound
	Calls          *calls.Counter // of the client's connection

	// Set by Table.Subscribe.
	group         *subscriberGroup
	joined        uint64 // orders the members of the group
	droppedBefore uint64 // group.dropped at that time

	mu        sync.Mutex
	closed    bool
	paused    bool       // copies are buffered because another queue is about to take over
	successor *SendQueue // the queue that has taken over
	buffer
	unsettled int       // copies sent and without an outcome
	stalled   time.Time // since when copies have waited without any being sent; zero otherwise
	streams   streamCopies
	prefix    []byte // reused for the label of each copy to another router

	redelivery *redelivery // nil unless the client uses transactions

	activeUntil  int64 // in Forwarder.ticks
	sinceOutcome int   // unsettled copies sent since the receiver's last outcome

	dropped atomic.Uint64
}

// Each unsettled copy costs memory, so a client with this many is treated as having no credit. Copies to other routers
// are bounded by their publishers' credit instead.
const (
	maxUnsettled          = 16384
	maxUnsettledLowMemory = 1024
)

// Remote reports whether the receiver is another router, interior or edge.
func (q *SendQueue) Remote() bool { return q.Node != "" }

// memory returns who is charged for the copies that wait. Those for another router stay charged to their publishers.
func (q *SendQueue) memory() *usermem.User { return cmp.Or(q.user, q.fwd.unowned) }

// acceptsOnEnqueue reports whether this queue's copy of d counts as accepted when it is enqueued. Such a copy is not a
// pending part of d.
func (q *SendQueue) acceptsOnEnqueue(d *Delivery) bool { return d.routing.onEnqueue && !q.Remote() }

// done reports the end of a copy to its delivery.
func (q *SendQueue) done(d *Delivery, v outcomeKind, err *amqp.Error, b *endpoint.Batch) {
	if !q.acceptsOnEnqueue(d) {
		d.done(v, err, b)
	}
}

// tooManyUnsettledLocked reports whether sending must wait until the client settles a delivery.
func (q *SendQueue) tooManyUnsettledLocked() bool {
	if q.unsettled > 0 && q.UnsettledBound.Reached() {
		return true
	}
	return !q.Remote() && tooManyUnsettled(q.memory(), q.unsettled)
}

func (q *SendQueue) addUnsettledLocked(n int) {
	q.unsettled += n
	q.UnsettledBound.Add(int64(n)) // other queues notice a change at their next outcome, or at the next tick
}

// Exclude makes a client's queue skip the messages from a connection (PublisherOptions.Conn). It must be called before the
// queue is added to the address table.
func (q *SendQueue) Exclude(conn uint64) { q.excluded = conn }

// offerLastHop offers a copy that is not forwarded further: it is for a client, or for the consumers of the receiving
// router. The caller has applied a client's filters.
func (q *SendQueue) offerLastHop(d *Delivery, b *endpoint.Batch) {
	if q.wildcard {
		d.content.AddAddress(d.routing.address)
	}
	if q.acceptsOnEnqueue(d) {
		d.enqueued()
	} else {
		d.AddPending()
	}
	q.offer(d, noPath, b)
}

// offer sends, buffers or drops a copy, and never blocks. The caller must have accounted for the copy in d. path is the
// wire.Label.Path of a multicast copy for an interior router, and otherwise noPath.
func (q *SendQueue) offer(d *Delivery, path string, b *endpoint.Batch) {
	link := q.queueFor(d)
	if link == nil {
		// The message is streamed, and no stream link to the other router is available.
		q.undeliverable(d, b)
		return
	}
	q = link
	q.mu.Lock()
	if successor := q.successor; successor != nil {
		// The caller found q in targets from before HandOver.
		q.mu.Unlock()
		successor.offer(d, path, b)
		return
	}
	if d.stream != nil && q.streamsStalledLocked() {
		// The receiver has let a stream time out and taken nothing since. This one would hold up its publisher too.
		q.mu.Unlock()
		q.drop(d, dropTime, b)
		return
	}
	if q.closed {
		q.mu.Unlock()
		q.undeliverable(d, b)
		return
	}
	// A copy may skip the buffer only if it overtakes no other, and the receiver's user has memory for it.
	first := q.len() == 0
	if first && q.memory().MayHold(d.content.Buffer()) && q.sendLocked(d, path, b) {
		q.mu.Unlock()
		return
	}
	cause := q.enqueueLocked(d, path, b)
	q.mu.Unlock()
	if cause != "" {
		q.drop(d, cause, b)
	} else if first {
		// The queue now has a copy whose timeout expireCopies must watch.
		q.fwd.backlogged.Add(q)
	}
}

// presettles reports whether the queue sends its copy of d settled.
func (q *SendQueue) presettles(d *Delivery) bool {
	switch {
	case q.mode != amqp.SenderMixed:
		// The link's settle mode leaves no choice.
		return q.mode == amqp.SenderSettled
	case !q.Remote():
		// A client gets the message settled only if its publisher sent it settled.
		return d.envelope.presettled
	case d.routing.onEnqueue:
		// The other router's answer is needed only to end pacing, or to answer a sender that waits (pacing.go).
		return d.pacing.taken.Load() || (d.source.settled && !d.pacing.on.Load())
	}
	return d.source.settled && d.routing.balancer == nil // the other node reports whether a consumer took an anycast copy
}

// sendLocked sends a copy. It returns false if the copy must wait, and true if the copy was sent or has ended unsent. A
// copy that is sent unsettled finishes in Outcome.
func (q *SendQueue) sendLocked(d *Delivery, path string, b *endpoint.Batch) bool {
	if !d.routing.onEnqueue && d.outcome.abandoned.Load() == Canceled {
		// The sender has canceled the message. A copy that was accepted on enqueue would be independent of the sender.
		d.done(released, nil, b)
		return true
	}
	if q.streams.slow.bars(d) {
		// This user's last stream held up other users on this link (slowstream.go).
		q.drop(d, dropSlowPublisher, b)
		return true
	}
	if d.stream != nil && q.sendsHeldStreamLocked() {
		// The link's queue has no bound for streams that do not pace their publishers, so this one uses the buffer.
		return false
	}
	settled := q.presettles(d)
	// Messages that the client has given back go first (G3). A settled copy does not add to the unsettled ones.
	if q.paused || !q.redelivery.flush(b) || (!settled && q.tooManyUnsettledLocked()) {
		return false
	}
	out := endpoint.Outgoing{Settled: settled}
	q.setPayloadLocked(&out, d, path)
	q.setCookieLocked(&out, d)
	if out.Cookie == d {
		d.pin() // until Outcome
	}
	if d.stream != nil {
		if out.Tap = d.tap(out.Tail); out.Tap == nil {
			// The bytes of the stream are gone, so the copy can never be sent.
			q.done(d, released, nil, b)
			return true
		}
	}
	ref, err := q.Link.Send(&out, b)
	if err != nil && out.Tap != nil {
		out.Tap.Close()
	}
	switch {
	case errors.Is(err, endpoint.ErrAborted):
		// The publisher has aborted the streamed message.
		q.done(d, released, nil, b)
	case errors.Is(err, endpoint.ErrTooLarge):
		// The receiver's max-message-size does not change, so waiting would only block the later copies.
		q.dropped.Add(1)
		q.fwd.metrics.dropped.WithLabelValues(dropSize).Inc()
		q.done(d, rejected, errTooLargeForSubscriber, b)
	case err != nil:
		// The link has no credit, or it is gone. Flush or Close deals with the buffered copy.
		return false
	default:
		if !d.envelope.marker {
			q.fwd.metrics.direct.Inc()
		}
		q.Calls.Received(d.envelope.callPart)
		if !q.stalled.IsZero() {
			q.stalled = time.Time{}
		}
		// This router may have to settle before the receiver does: a paced copy when a subscriber elsewhere takes
		// the message, and an end-to-end copy when its sender settles. If that has happened already, track refuses.
		maySettleFirst := (d.routing.onEnqueue && q.Remote()) || (!d.routing.onEnqueue && !d.source.settled)
		if !settled && maySettleFirst {
			settled = !d.track(sentCopy{q, ref}) && q.Link.Forget(ref, nil, b)
		}
		q.sentBehindLocked(d)
		if out.Tap != nil {
			// The link is still writing this copy, and expire cancels it if it stalls.
			q.startedLocked(streamCopy{d: d, in: d.stream.in, tap: out.Tap, ref: ref, unsettled: !settled, user: d.envelope.userID()})
			q.fwd.backlogged.Add(q)
		}
		if settled {
			q.done(d, accepted, nil, b)
		} else {
			q.addUnsettledLocked(1)
		}
		if q.acceptsOnEnqueue(d) {
			// A temporary queue retains its own messages, in sentLocked.
			if q.redelivery != nil && !settled && d.queued == nil {
				q.redelivery.retain(d, &out)
			}
			q.sentLocked(d, settled, b)
		}
	}
	return true
}

// maxCachedPrefix is the largest SendQueue.prefix in bytes. Nothing is charged for it.
const maxCachedPrefix = 1024

// setPayloadLocked gives a copy the bytes of d, in the form for this receiver. They are valid until the next call.
func (q *SendQueue) setPayloadLocked(out *endpoint.Outgoing, d *Delivery, path string) {
	out.Message = d.content.Buffer()
	out.Format = d.content.Format()
	switch {
	case q.Remote():
		head, tail := d.content.ForClient()
		prefix := append(d.appendLabel(q.prefix[:0], path), head...)
		if cap(prefix) <= maxCachedPrefix {
			q.prefix = prefix
		}
		out.Format = wire.FormatLabeled
		out.Prefix = prefix
		out.Tail = tail
	case q.wildcard:
		out.Prefix, out.Tail = d.content.ForWildcard()
		out.SharePrefix = true
	default:
		out.Prefix, out.Tail = d.content.ForClient()
		// A temporary queue encodes a new head for each redelivery, and the message pays for only one of them.
		out.SharePrefix = d.queued == nil
	}
}

// forgottenDelivery is the cookie of the copies whose outcome does not concern their delivery.
var forgottenDelivery = newFinishedDelivery()

// maxLateTakers is how many copies of a message count as taken when they are settled; see maxPrefetch. Without a bound,
// a large audience would be charged many times for the same Delivery.
const maxLateTakers = 8

// setCookieLocked links a copy to its delivery. A client may never settle, so its copy either pays for the Delivery or
// does not keep it in memory.
func (q *SendQueue) setCookieLocked(out *endpoint.Outgoing, d *Delivery) {
	out.Cookie = d
	if q.Remote() && !out.Settled {
		return
	}
	// The outcome matters to a publisher that waits for it, to a temporary queue, and to a client with transactions.
	outcomeMatters := !d.routing.onEnqueue || d.queued != nil || q.redelivery != nil
	// A client that has settled nothing for even longer is not the fastest subscriber.
	prefetches := q.sinceOutcome >= maxPrefetch && q.sinceOutcome < 4*maxPrefetch
	takesLate := prefetches && !q.observer && d.pacing.on.Load()
	switch {
	case out.Settled:
		// No outcome will follow.
		out.Cookie = forgottenDelivery
	case outcomeMatters, takesLate && d.pacing.lateTakers.Add(1) <= maxLateTakers:
		// Outcome needs the delivery, so the client's user pays for it.
		out.CookieSize = int(unsafe.Sizeof(*d))
	default:
		out.Cookie = forgottenDelivery
	}
}

// maxPrefetch is how many unsettled copies in a row count as taken when they are sent. Later ones count when they are settled.
const maxPrefetch = 250

// sentLocked updates the pacing for a copy that went to a subscriber.
func (q *SendQueue) sentLocked(d *Delivery, settled bool, b *endpoint.Batch) {
	q.touchLocked()
	if !settled {
		q.sinceOutcome++
		if d.queued != nil {
			d.queued.queue.retain(d)
		}
	}
	// A client that only fills its prefetch and settles nothing must not set the pace for subscribers that do read.
	reads := settled || q.sinceOutcome <= maxPrefetch
	if reads && !q.observer {
		d.markTaken(b)
	}
}

// Flush sends buffered copies while the link has credit.
func (q *SendQueue) Flush(b *endpoint.Batch) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.redelivery.flush(b)
	for q.len() > 0 {
		w := q.waiting[q.head]
		if !q.sendLocked(w.d, w.path, b) {
			q.stallLocked()
			return
		}
		q.releaseLocked(q.pop(), b)
		// The copy has freed room in the window. Outcome lets a paced copy use such room, but a settled copy has no
		// outcome.
		if !w.paced && q.acceptsOnEnqueue(w.d) && q.presettles(w.d) {
			q.trickleLocked(b)
		}
	}
}

// stallLocked records the start of a stall.
func (q *SendQueue) stallLocked() {
	if q.stalled.IsZero() {
		q.stalled = time.Now()
	}
}

// expire drops the copies that have waited too long, and reports whether any copies remain.
func (q *SendQueue) expire(now time.Time) bool {
	q.mu.Lock()
	q.holdSentStreamsLocked()
	q.sweepLocked(now, nil)
	q.shrinkLocked()
	buffered := q.len() > 0
	stalled := q.cancelStalledLocked(now)
	slow := q.cancelSlowLocked(now)
	streams := len(q.streams.all) > 0
	q.mu.Unlock()
	q.dropStreams(stalled, dropTime)
	q.dropStreams(slow, dropSlowPublisher)
	if buffered {
		q.Flush(nil) // they may have been waiting for memory, which sends no notification
	}
	return buffered || streams
}

// Close releases the buffered copies because the link is gone.
func (q *SendQueue) Close(b *endpoint.Batch) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.redelivery.close()
	q.closed = true
	q.redelivery = nil
	for q.len() > 0 {
		w := q.pop()
		q.undeliverable(w.d, b)
		q.releaseLocked(w, b)
	}
	q.unholdSentStreamsLocked()
	q.shrinkLocked()
}

// SetPaused stops or resumes sending. While the queue is paused, copies are buffered and do not expire.
func (q *SendQueue) SetPaused(paused bool) {
	q.mu.Lock()
	q.paused = paused
	q.mu.Unlock()
	if !paused {
		q.Flush(nil)
	}
}

// HandOver passes the buffered copies, and all future ones, to a queue that has not been offered any yet.
func (q *SendQueue) HandOver(successor *SendQueue) {
	q.mu.Lock()
	successor.mu.Lock()
	q.successor = successor
	successor.buffer, q.buffer = q.buffer, buffer{}
	successor.mu.Unlock()
	q.mu.Unlock()
	successor.fwd.backlogged.Add(successor)
	successor.Flush(nil)
}

// undeliverable releases a copy whose link is gone. A copy for another router is counted as dropped, because that
// router still has subscribers and the publisher of a presettled message gets no outcome.
func (q *SendQueue) undeliverable(d *Delivery, b *endpoint.Batch) {
	if q.Remote() && !d.envelope.marker {
		q.fwd.metrics.dropped.WithLabelValues(dropNoPath).Inc()
	}
	if !q.Remote() && d.queued != nil {
		// The message returns to its temporary queue for another consumer. It was never sent, so it has not failed.
		d.queued.queue.park(d, true, false)
	} else if q.tempQueue != nil && q.acceptsOnEnqueue(d) {
		// A streamed message cannot return to its queue.
		q.fwd.metrics.dropped.WithLabelValues(dropWindow).Inc()
	}
	q.done(d, released, nil, b)
}

// CountUnsent counts presettled copies that were still unsent when a link to another router ended.
func (f *Forwarder) CountUnsent(l *endpoint.Sender, copies int) {
	if _, ok := l.Data().(*SendQueue); ok {
		f.metrics.dropped.WithLabelValues(dropNoPath).Add(float64(copies))
	}
}

func (q *SendQueue) drop(d *Delivery, cause string, b *endpoint.Batch) {
	q.dropped.Add(1)
	q.fwd.metrics.dropped.WithLabelValues(cause).Inc()
	q.done(d, released, nil, b)
}

// Pending returns the number of copies that are buffered or being streamed.
func (q *SendQueue) Pending() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.len() + len(q.streams.all)
}

// Outcome handles a state change of a copy that was sent unsettled.
func (q *SendQueue) Outcome(out *endpoint.Outcome, b *endpoint.Batch) {
	d := out.Cookie.(*Delivery)
	// An anycast copy at another router is lent: that router may send it back.
	lent := q.Remote() && d.routing.balancer != nil
	if !out.Final {
		// Only the state received matters before the outcome. Routers use it to report progress.
		if _, placed := out.State.(amqp.Received); placed && lent {
			// A consumer has the copy, so it will not come back.
			d.routing.balancer.Placed(q.main(), d, b)
			if d.outcome.abandoned.Load() != NotAbandoned {
				// revoke left the copy alone while it was lent.
				d.revoke(b)
			}
		} else if placed && d.routing.onEnqueue && q.Remote() {
			// The other router has queued the copy, so the publisher can be answered. The part stays pending for
			// pacing.
			d.mu.Lock()
			d.outcome.merge(accepted, nil)
			d.advance(b)
		} else if placed && d.envelope.marker {
			// The old path is still draining (flushmarker.go).
			d.source.origin.(markerOrigin).reportProgress(d, b)
		}
		return
	}
	if d != forgottenDelivery {
		defer d.unpin()
	}
	// Another router settles without a state if none of its consumers took the copy. A lost copy is untaken only if it
	// was never written, because otherwise a consumer may have it.
	untaken := q.Remote() && out.State == nil && (!out.Lost || !out.Sent)
	requeued := untaken && lent && d.routing.balancer.TakeBack(q.main(), d)
	switch state := q.outcomeOf(out); {
	case requeued, q.acceptsOnEnqueue(d):
		// No part finishes. A requeued copy stays pending, and one that was accepted on enqueue never was.
	case d.routing.balancer != nil:
		// An anycast message has one consumer, whose exact outcome goes to the publisher.
		d.doneWithState(state, b)
	case q.Remote() && isNotSelected(out.State):
		// The other router has subscribers, but their selectors do not match.
		d.markFiltered()
		d.done(noReceiver, nil, b)
	case untaken && d.routing.onEnqueue && !out.Lost:
		d.done(noReceiver, nil, b) // its last subscriber has just left, which must not fail the publisher
	case q.Remote() && d.routing.onEnqueue && wire.IsBuffered(state):
		// The copy is queued there, but no subscriber has taken it. Pacing continues for the other copies.
		d.done(accepted, nil, b)
	default:
		// This is an end-to-end copy for any receiver, or an on-enqueue copy for another router.
		v, err := outcomeKindOf(state)
		if d.routing.onEnqueue && v == accepted {
			// A subscriber at the other router has taken the message.
			d.markTakenAt(q, b)
		} else if d.routing.onEnqueue && out.Lost {
			// The publisher may get accepted because of another copy, so only the metric shows this loss.
			q.fwd.metrics.dropped.WithLabelValues(dropNoPath).Inc()
		}
		d.done(v, truncateReason(err), b)
	}
	q.mu.Lock()
	// No flow frame resumes a queue that stopped at the bound on unsettled copies, so the outcome that lifts it must.
	stuck := q.tooManyUnsettledLocked()
	q.addUnsettledLocked(-1)
	freed := stuck && !q.tooManyUnsettledLocked() && q.len() > 0
	returnsAtOnce := false
	if q.acceptsOnEnqueue(d) {
		switch {
		case d.queued != nil:
			returnsAtOnce = d.queued.queue.settled(d, q.outcomeOf(out), out.Lost || q.closed)
		case q.redelivery != nil && !out.Lost:
			freed = q.redelivery.settled(d, q.outcomeOf(out)) || freed
		case q.tempQueue != nil:
			// The queue does not keep a streamed message, so one that comes back is lost. An aborted one was never accepted.
			if returned, _ := givenBack(q.outcomeOf(out)); returned && !out.Aborted {
				q.drop(d, dropWindow, b)
			}
		}
		// A real outcome, unlike a lost link, shows that the subscriber is reading (pacing.go).
		if !out.Lost {
			q.sinceOutcome = 0
			q.touchLocked()
			q.trickleLocked(b)
			if !q.observer {
				d.markTaken(b)
			}
		}
	}
	q.mu.Unlock()
	if returnsAtOnce {
		d.queued.queue.flush(b) // before Flush, which would send newer messages
	}
	if freed {
		q.Flush(b)
	}
	switch {
	case requeued:
		d.routing.balancer.Wake()
	case d.routing.balancer != nil:
		d.routing.balancer.Finished(q.main(), d, b)
	}
}

// Retire applies the outcome that a transaction has kept for the copy with the given cookie.
func (q *SendQueue) Retire(cookie any, outcome amqp.DeliveryState) {
	cookie.(*Delivery).pin() // the transaction may go on using the cookie as a key
	q.Outcome(&endpoint.Outcome{Cookie: cookie, State: outcome, Final: true, Sent: true}, nil)
}

// notSelected is the state with which a router settles a copy that matched none of its clients' selectors. It counts as
// "no receiver", whereas settling without a state means that the receivers have left.
var notSelected = amqp.Rejected{Error: &amqp.Error{Condition: "posthouse:not-selected"}}

func isNotSelected(state amqp.DeliveryState) bool {
	r, is := state.(amqp.Rejected)
	return is && r.Error != nil && r.Error.Condition == notSelected.Error.Condition
}

// outcomeOf returns the effective outcome of a settled or lost copy.
func (q *SendQueue) outcomeOf(out *endpoint.Outcome) amqp.DeliveryState {
	switch {
	case wire.IsOutcome(out.State):
		return out.State
	case out.Lost && !out.Sent, q.Remote() && !out.Lost:
		// No receiver has the copy: it was never written, or the other router has settled it without an outcome.
		return amqp.Released{}
	case q.defaultOutcome != nil:
		// The subscriber has chosen what a missing outcome means (3.5.3).
		return q.defaultOutcome
	case out.Lost:
		return amqp.Modified{DeliveryFailed: true} // the receiver may have seen it
	case out.State != nil:
		return amqp.Released{} // not a valid outcome for a subscriber
	}
	return amqp.Accepted{} // settled without a state: the receiver has it
}

// maxReasonBytes bounds the description of a subscriber's rejection, which is held until the other copies have
// finished.
const maxReasonBytes = 1024

func truncateReason(err *amqp.Error) *amqp.Error {
	if err == nil || (len(err.Description) <= maxReasonBytes && err.Info == nil) {
		return err
	}
	short := &amqp.Error{Condition: err.Condition,
		Description: strings.ToValidUTF8(err.Description[:min(len(err.Description), maxReasonBytes)], "")}
	// A bridge tells from the reason that another router has rejected the copy, and not its subscriber.
	if reason, ok := err.Info["reason"].(string); ok && len(reason) <= maxReasonBytes {
		short.Info = map[amqp.Symbol]any{"reason": strings.Clone(reason)}
	}
	return short
}

// expireCopies applies the timeouts of all queues that have buffered or streamed copies.
func (f *Forwarder) expireCopies(now time.Time) {
	for _, q := range f.backlogged.List() {
		if !q.expire(now) {
			f.backlogged.RemoveIf(q, func(q *SendQueue) bool { return q.Pending() == 0 })
		}
	}
}

// NewClientQueue returns the send queue of a client's receiver. source is the terminus in force, and filter may be nil.
func (f *Forwarder) NewClientQueue(link *endpoint.Sender, source *amqp.Source, filter *selector.Selector) *SendQueue {
	q := &SendQueue{
		fwd: f, Link: link, mode: link.Remote().SndSettleMode, window: f.cfg.SubscriberWindow,
		defaultOutcome: source.DefaultOutcome, selector: filter, tempQueue: f.Temporaries.queueOf(source.Address),
		wildcard: model.IsPattern(source.Address), observer: model.BeginsWithWildcard(source.Address),
	}
	q.user = f.memory.Of(link.Conn().Budget())
	if q.tempQueue != nil {
		q.window = q.tempQueue.window
	}
	return q
}

// NewEdgeQueue returns the send queue for the clients of an edge router. Large messages use links that streams opens.
func (f *Forwarder) NewEdgeQueue(link *endpoint.Sender, edge string, streams *StreamLinks) *SendQueue {
	q := &SendQueue{fwd: f, Link: link, Node: edge, Edge: true, mode: amqp.SenderMixed, window: f.cfg.NodeWindow, streamQueue: streams.pick}
	streams.SetPrimary(q)
	return q
}

// Attached must be called when a client's link has been accepted. A consumer of a temporary queue then gets the parked messages.
func (q *SendQueue) Attached(b *endpoint.Batch) {
	if q.tempQueue != nil {
		q.tempQueue.flush(b)
	}
}

// SendQueueStatus is a snapshot of a send queue.
type SendQueueStatus struct {
	Waiting int    // copies that wait for credit
	Dropped uint64 // copies dropped so far
	// StalledSince is when copies began to wait without any being sent; zero if the queue is moving.
	StalledSince time.Time
	// TooManyUnsettled reports that nothing is sent until the client settles a delivery.
	TooManyUnsettled bool
}

// Status returns a snapshot of the queue.
func (q *SendQueue) Status() SendQueueStatus {
	q.mu.Lock()
	defer q.mu.Unlock()
	dropped := q.dropped.Load()
	if q.group != nil {
		// Add the messages that the fan-out worker has dropped for the whole group since this queue joined it.
		dropped += q.group.dropped.Load() - q.droppedBefore
	}
	return SendQueueStatus{Waiting: q.len(), Dropped: dropped, StalledSince: q.stalled,
		TooManyUnsettled: q.tooManyUnsettledLocked()}
}

// TooManyUnsettled reports whether a client with n unsettled deliveries must get no more.
func (f *Forwarder) TooManyUnsettled(client *endpoint.Conn, n int) bool {
	return tooManyUnsettled(f.memory.Of(client.Budget()), n)
}

func tooManyUnsettled(u *usermem.User, n int) bool {
	return n >= maxUnsettled || (n >= maxUnsettledLowMemory && u.IsLow())
}

var errTooLargeForSubscriber = &amqp.Error{
	Condition:   amqp.ErrCondMessageSizeExceeded,
	Description: "the message exceeds the subscriber's max-message-size",
	Info:        map[amqp.Symbol]any{"reason": "size"},
}
