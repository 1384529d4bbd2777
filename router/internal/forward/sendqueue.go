package forward

import (
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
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
	Node        string // the receiving router; empty for a client
	Edge        bool   // Node is an edge attached to this router, and is served like a local client
	window      Window
	streamQueue func() *SendQueue          // picks the queue for a streamed message; nil to use this one
	byPriority  *[NumPriorities]*SendQueue // includes this one; nil if this one carries all priorities
	primary     *SendQueue                 // nil if this is the primary queue
	// defaultOutcome applies to deliveries that the receiver leaves without an outcome (3.5.3). It may be nil.
	defaultOutcome amqp.DeliveryState
	// selector filters the messages for a client, and may be nil. For a message that does not match, the client does
	// not count as a receiver.
	selector  *selector.Selector
	tempQueue *tempQueue // set for a consumer of a temporary queue of this node

	mu        sync.Mutex
	closed    bool
	paused    bool       // copies are buffered because another queue is about to take over
	successor *SendQueue // the queue that has taken over
	buffer
	unsettled int       // copies sent and without an outcome
	stalled   time.Time // since when copies have waited without any being sent; zero otherwise
	streams   streamCopies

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
func (o *SendQueue) Remote() bool { return o.Node != "" }

// acceptsOnEnqueue reports whether this queue's copy of d counts as accepted when it is enqueued. Such a copy is not a
// pending part of d.
func (o *SendQueue) acceptsOnEnqueue(d *Delivery) bool { return d.onEnqueue && !o.Remote() }

// done reports the end of a copy to its delivery.
func (o *SendQueue) done(d *Delivery, v outcomeKind, err *amqp.Error, b *endpoint.Batch) {
	if !o.acceptsOnEnqueue(d) {
		d.done(v, err, b)
	}
}

// tooManyUnsettledLocked reports whether sending must wait until the client settles a delivery.
func (o *SendQueue) tooManyUnsettledLocked() bool {
	return !o.Remote() && o.fwd.TooManyUnsettled(o.unsettled)
}

// offerLastHop offers a copy that is not forwarded further: it is for a client, or for the consumers of the receiving
// router.
func (o *SendQueue) offerLastHop(d *Delivery, to *amqp.Change, b *endpoint.Batch) {
	if o.selector != nil && !o.selector.Match(d.headSections()) {
		d.markFiltered()
		return
	}
	var head []byte
	if o.Remote() {
		if d.ensureRemoteHead(to, nil) != nil {
			return // unreachable: scan has validated the message
		}
		head = d.remoteHead // remoteHead may be re-encoded for other hops while this copy waits
	}
	if o.acceptsOnEnqueue(d) {
		d.enqueued()
	} else {
		d.AddPending()
	}
	o.offer(d, head, b)
}

// offer sends, buffers or drops a copy, and never blocks. The caller must have accounted for the copy in d. head
// precedes the body on a link to another router; nil means d.remoteHead.
func (o *SendQueue) offer(d *Delivery, head []byte, b *endpoint.Batch) {
	link := o.queueFor(d)
	if link == nil {
		o.undeliverable(d, b)
		return
	}
	o = link
	o.mu.Lock()
	if successor := o.successor; successor != nil {
		o.mu.Unlock()
		successor.offer(d, head, b)
		return
	}
	if d.stream != nil && o.streamsStalledLocked() {
		o.mu.Unlock()
		o.drop(d, dropTime, b)
		return
	}
	if o.closed {
		o.mu.Unlock()
		o.undeliverable(d, b)
		return
	}
	first := o.len() == 0
	if first && o.sendLocked(d, head, b) {
		o.mu.Unlock()
		return
	}
	cause := o.enqueueLocked(d, head, b)
	o.mu.Unlock()
	if cause != "" {
		o.drop(d, cause, b)
	} else if first {
		o.fwd.backlogged.add(o)
	}
}

// presettles reports whether the queue sends its copy of d settled.
func (o *SendQueue) presettles(d *Delivery) bool {
	switch {
	case o.mode != amqp.SenderMixed:
		return o.mode == amqp.SenderSettled
	case !o.Remote():
		return d.presettled
	case d.onEnqueue:
		return d.pacing.taken.Load() || d.settled && !d.pacing.on.Load()
	}
	return d.settled && d.balancer == nil // the other node reports whether a consumer took an anycast copy
}

// sendLocked sends a copy. It returns false if the copy must wait. A copy that is sent unsettled finishes in Outcome.
func (o *SendQueue) sendLocked(d *Delivery, head []byte, b *endpoint.Batch) bool {
	if !d.onEnqueue && d.abandoned.Load() == Canceled {
		d.done(released, nil, b)
		return true
	}
	settled := o.presettles(d)
	if o.paused || !settled && o.tooManyUnsettledLocked() {
		return false
	}
	out := endpoint.Outgoing{Message: d.msg, Prefix: d.head, Tail: d.bare, Settled: settled, Format: d.format, Cookie: d}
	if o.Remote() {
		if head == nil {
			head = d.remoteHead
		}
		out.Prefix, out.Tail, out.Format = head, d.body, wire.FormatAMQP
		if d.onEnqueue {
			if out.Format = formatOnEnqueue; d.presettled {
				out.Format = formatOnEnqueueSettled
			}
		}
	}
	if d.stream != nil {
		if out.Tap = o.tapLocked(d); out.Tap == nil {
			o.done(d, released, nil, b)
			return true
		}
	}
	ref, err := o.Link.Send(&out, b)
	if err != nil && out.Tap != nil {
		out.Tap.Close()
	}
	switch {
	case errors.Is(err, endpoint.ErrAborted):
		o.done(d, released, nil, b)
	case errors.Is(err, endpoint.ErrTooLarge):
		o.dropped.Add(1)
		o.fwd.metrics.dropped.WithLabelValues(dropSize).Inc()
		o.done(d, rejected, amqp.Errorf(amqp.ErrCondMessageSizeExceeded, "the message exceeds the subscriber's max-message-size"), b)
	case err != nil:
		return false
	default:
		if !d.marker {
			o.fwd.metrics.direct.Inc()
		}
		if !o.stalled.IsZero() {
			o.stalled = time.Time{}
		}
		if !settled && (d.onEnqueue && o.Remote() || !d.onEnqueue && !d.settled) {
			settled = !d.track(sentCopy{o, ref}) && o.Link.Forget(ref, nil, b)
		}
		if out.Tap != nil {
			o.startedLocked(streamCopy{d, out.Tap, ref, !settled})
			o.fwd.backlogged.add(o)
		}
		if settled {
			o.done(d, accepted, nil, b)
		} else {
			o.unsettled++
		}
		if o.acceptsOnEnqueue(d) {
			o.sentLocked(d, settled, b)
		}
	}
	return true
}

// maxPrefetch is how many unsettled copies in a row count as taken when they are sent. Later ones count when they are settled.
const maxPrefetch = 250

// sentLocked updates the pacing for a copy that went to a subscriber.
func (o *SendQueue) sentLocked(d *Delivery, settled bool, b *endpoint.Batch) {
	o.touchLocked()
	if !settled {
		o.sinceOutcome++
		if d.queued != nil {
			d.queued.queue.retain(d)
		}
	}
	// A client that only fills its prefetch and settles nothing must not set the pace for subscribers that do read.
	if settled || o.sinceOutcome <= maxPrefetch {
		d.markTaken(b)
	}
}

// Flush sends buffered copies while the link has credit.
func (o *SendQueue) Flush(b *endpoint.Batch) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for o.len() > 0 {
		w := o.waiting[o.head]
		if !o.sendLocked(w.d, w.head, b) {
			o.stallLocked()
			return
		}
		o.releaseLocked(o.pop(), b)
		if !w.paced && o.acceptsOnEnqueue(w.d) && o.presettles(w.d) {
			o.trickleLocked(b) // no outcome will do so
		}
	}
}

// stallLocked records the start of a stall.
func (o *SendQueue) stallLocked() {
	if o.stalled.IsZero() {
		o.stalled = time.Now()
	}
}

// expire drops the copies that have waited too long, and reports whether any copies remain.
func (o *SendQueue) expire(now time.Time) bool {
	o.mu.Lock()
	o.sweepLocked(now, nil)
	buffered := o.len() > 0
	stalled := o.cancelStalledLocked(now)
	streams := len(o.streams.all) > 0
	o.mu.Unlock()
	o.dropStreams(stalled)
	if buffered {
		o.Flush(nil) // they may have been waiting for memory, which sends no notification
	}
	return buffered || streams
}

// Close releases the buffered copies because the link is gone.
func (o *SendQueue) Close(b *endpoint.Batch) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.closed = true
	for o.len() > 0 {
		w := o.pop()
		o.undeliverable(w.d, b)
		o.releaseLocked(w, b)
	}
}

// SetPaused stops or resumes sending. While the queue is paused, copies are buffered and do not expire.
func (o *SendQueue) SetPaused(paused bool) {
	o.mu.Lock()
	o.paused = paused
	o.mu.Unlock()
	if !paused {
		o.Flush(nil)
	}
}

// HandOver passes the buffered copies, and all future ones, to a queue that has not been offered any yet.
func (o *SendQueue) HandOver(successor *SendQueue) {
	o.mu.Lock()
	successor.mu.Lock()
	o.successor = successor
	successor.buffer, o.buffer = o.buffer, buffer{}
	successor.mu.Unlock()
	o.mu.Unlock()
	successor.fwd.backlogged.add(successor)
	successor.Flush(nil)
}

// undeliverable releases a copy whose link is gone. A copy for another router is counted as dropped, because that
// router still has subscribers and the publisher of a presettled message gets no outcome.
func (o *SendQueue) undeliverable(d *Delivery, b *endpoint.Batch) {
	if o.Remote() && !d.marker {
		o.fwd.metrics.dropped.WithLabelValues(dropNoPath).Inc()
	}
	if !o.Remote() && d.queued != nil {
		d.queued.queue.park(d, true, false)
	}
	o.done(d, released, nil, b)
}

// CountUnsent counts presettled copies that were still unsent when a link to another router ended.
func (f *Forwarder) CountUnsent(l *endpoint.Sender, copies int) {
	switch l.Data().(type) {
	case *SendQueue, *StreamQueue:
		f.metrics.dropped.WithLabelValues(dropNoPath).Add(float64(copies))
	}
}

func (o *SendQueue) drop(d *Delivery, cause string, b *endpoint.Batch) {
	o.dropped.Add(1)
	o.fwd.metrics.dropped.WithLabelValues(cause).Inc()
	o.done(d, released, nil, b)
}

// Pending returns the number of copies that are buffered or being streamed.
func (o *SendQueue) Pending() int {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.len() + len(o.streams.all)
}

// Outcome handles a state change of a copy that was sent unsettled.
func (o *SendQueue) Outcome(out *endpoint.Outcome, b *endpoint.Batch) {
	d := out.Cookie.(*Delivery)
	lent := o.Remote() && d.balancer != nil
	if !out.Final {
		if _, placed := out.State.(amqp.Received); placed && lent {
			d.balancer.Placed(o.main(), d, b)
			if d.abandoned.Load() != NotAbandoned {
				d.revoke(b)
			}
		} else if placed && d.onEnqueue && o.Remote() {
			d.mu.Lock()
			d.mergeOutcomeLocked(accepted, nil)
			d.advance(b)
		} else if x, ok := d.from.(interface {
			reportProgress(*Delivery, *endpoint.Batch)
		}); ok && placed && d.marker {
			x.reportProgress(d, b)
		}
		return
	}
	// Another router settles without a state if none of its consumers took the copy.
	untaken := o.Remote() && out.State == nil && (!out.Lost || !out.Sent)
	requeued := untaken && lent && d.balancer.TakeBack(o.main(), d)
	switch state := o.outcomeOf(out); {
	case requeued, o.acceptsOnEnqueue(d):
	case d.balancer != nil:
		d.doneWithState(state, b)
	case o.Remote() && isNotSelected(out.State):
		d.markFiltered()
		d.done(noReceiver, nil, b)
	case untaken && d.onEnqueue && !out.Lost:
		d.done(noReceiver, nil, b) // its last subscriber has just left, which must not fail the publisher
	case o.Remote() && d.onEnqueue && wire.IsBuffered(state):
		d.done(accepted, nil, b)
	default:
		v, err := outcomeKindOf(state)
		if d.onEnqueue && v == accepted {
			d.markTaken(b)
		} else if d.onEnqueue && out.Lost {
			o.fwd.metrics.dropped.WithLabelValues(dropNoPath).Inc()
		}
		d.done(v, truncateReason(err), b)
	}
	o.mu.Lock()
	stuck := o.tooManyUnsettledLocked()
	o.unsettled--
	freed := stuck && !o.tooManyUnsettledLocked() && o.len() > 0
	if o.acceptsOnEnqueue(d) {
		if d.queued != nil {
			d.queued.queue.settled(d, o.outcomeOf(out))
		}
		if !out.Lost {
			o.sinceOutcome = 0
			o.touchLocked()
			o.trickleLocked(b)
			d.markTaken(b)
		}
	}
	o.mu.Unlock()
	if freed {
		o.Flush(b)
	}
	switch {
	case requeued:
		d.balancer.Wake()
	case d.balancer != nil:
		d.balancer.Finished(o.main(), d, b)
	}
}

// notSelected is the state with which a router settles a copy that matched none of its clients' selectors. It counts as
// "no receiver", whereas settling without a state means that the receivers have left.
var notSelected = amqp.Rejected{Error: &amqp.Error{Condition: "posthouse:not-selected"}}

func isNotSelected(state amqp.DeliveryState) bool {
	r, is := state.(amqp.Rejected)
	return is && r.Error != nil && r.Error.Condition == notSelected.Error.Condition
}

// outcomeOf returns the effective outcome of a settled or lost copy.
func (o *SendQueue) outcomeOf(out *endpoint.Outcome) amqp.DeliveryState {
	switch out.State.(type) {
	case amqp.Accepted, amqp.Rejected, amqp.Released, amqp.Modified:
		return out.State
	}
	switch {
	case out.Lost && !out.Sent, o.Remote() && !out.Lost:
		return amqp.Released{}
	case o.defaultOutcome != nil:
		return o.defaultOutcome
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
	if err == nil || len(err.Description) <= maxReasonBytes && err.Info == nil {
		return err
	}
	return &amqp.Error{Condition: err.Condition, Description: strings.ToValidUTF8(err.Description[:min(len(err.Description), maxReasonBytes)], "")}
}

// backloggedQueues is the set of queues that have buffered or streamed copies, whose timeouts Forwarder.Tick applies.
type backloggedQueues struct {
	mu  sync.Mutex
	all map[*SendQueue]struct{}
}

func (s *backloggedQueues) add(o *SendQueue) {
	s.mu.Lock()
	s.all[o] = struct{}{}
	s.mu.Unlock()
}

func (s *backloggedQueues) expire(now time.Time) {
	s.mu.Lock()
	queues := make([]*SendQueue, 0, len(s.all))
	for o := range s.all {
		queues = append(queues, o)
	}
	s.mu.Unlock()
	for _, o := range queues {
		if !o.expire(now) {
			s.mu.Lock()
			if o.Pending() == 0 {
				delete(s.all, o)
			}
			s.mu.Unlock()
		}
	}
}

// NewClientQueue returns the send queue of a client's receiver. source is the terminus in force, and filter may be nil.
func (f *Forwarder) NewClientQueue(link *endpoint.Sender, source *amqp.Source, filter *selector.Selector) *SendQueue {
	o := &SendQueue{
		fwd: f, Link: link, mode: link.Remote().SndSettleMode, window: f.cfg.SubscriberWindow,
		defaultOutcome: source.DefaultOutcome, selector: filter, tempQueue: f.Temporaries.queueOf(source.Address),
	}
	if o.tempQueue != nil {
		o.window = o.tempQueue.window
	}
	return o
}

// NewEdgeQueue returns the send queue for the clients of an edge router. Large messages use links that streams opens.
func (f *Forwarder) NewEdgeQueue(link *endpoint.Sender, edge string, streams *StreamLinks) *SendQueue {
	o := &SendQueue{fwd: f, Link: link, Node: edge, Edge: true, mode: amqp.SenderMixed, window: f.cfg.NodeWindow, streamQueue: streams.pick}
	streams.SetPrimary(o)
	return o
}

// Attached must be called when a client's link has been accepted. A consumer of a temporary queue then gets the parked messages.
func (o *SendQueue) Attached(b *endpoint.Batch) {
	if o.tempQueue != nil {
		o.tempQueue.flush(b)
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
func (o *SendQueue) Status() SendQueueStatus {
	o.mu.Lock()
	defer o.mu.Unlock()
	return SendQueueStatus{Waiting: o.len(), Dropped: o.dropped.Load(), StalledSince: o.stalled, TooManyUnsettled: o.tooManyUnsettledLocked()}
}

// TooManyUnsettled reports whether a client with n unsettled deliveries must get no more.
func (f *Forwarder) TooManyUnsettled(n int) bool {
	return n >= maxUnsettled || n >= maxUnsettledLowMemory && f.memory.isLow()
}
