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

// SendQueue is where direct copies of messages go: a client's receiving link, or another node. Copies for which it has no
// credit wait in its buffer. Those that exceed its window are dropped for this outlet alone, and counted.
type SendQueue struct {
	fwd         *Forwarder
	Link        *endpoint.Sender
	mode        amqp.SenderSettleMode
	Node        string // of another node's; empty for a client's
	Edge        bool   // that node is below this one: its clients are as good as this one's
	window      Window
	streamQueue func() *SendQueue          // finds a link for a streamed message; nil: this one
	byPriority  *[NumPriorities]*SendQueue // links by urgency, this one among them; nil: it is for all
	primary     *SendQueue                 // which this is one of several links of; nil: it is the one that stands for all
	// defaultOutcome is the outcome of what the receiver had and said nothing of (3.5.3: default-outcome); nil: it has none.
	defaultOutcome amqp.DeliveryState
	// selector is which messages a client wants; nil: all. The others are not for it, as if it were not there.
	selector  *selector.Selector
	tempQueue *tempQueue // set for a consumer of a temporary queue of this node

	mu        sync.Mutex
	closed    bool
	paused    bool       // nothing more is to go out, since another outlet is to take over
	successor *SendQueue // which has done so
	buffer
	unsettled int       // copies that went out and have no outcome yet
	stalled   time.Time // since when nothing went out, though something waited; else zero
	streams   streamCopies

	activeUntil  int64 // in Router.ticks
	sinceOutcome int   // unsettled copies sent since the receiver's last outcome

	dropped atomic.Uint64
}

// A client that settles nothing costs a record for each copy, whatever credit it gives: beyond so many it is taken to have none, and
// beyond the fewer while the node's memory is short. (The publishers of other nodes' copies bound those between nodes.)
const (
	maxUnsettled          = 16384
	maxUnsettledLowMemory = 1024
)

func (o *SendQueue) Remote() bool { return o.Node != "" }

// acceptsOnEnqueue reports whether the outlet's copy of d counts as accepted when it is enqueued. Such a copy is not an open part
// of d.
func (o *SendQueue) acceptsOnEnqueue(d *Delivery) bool { return d.onEnqueue && !o.Remote() }

// done reports the end of a copy to its delivery.
func (o *SendQueue) done(d *Delivery, v outcomeKind, err *amqp.Error, b *endpoint.Batch) {
	if !o.acceptsOnEnqueue(d) {
		d.done(v, err, b)
	}
}

// tooManyUnsettledLocked tells whether nothing more goes out before something is settled.
func (o *SendQueue) tooManyUnsettledLocked() bool {
	return !o.Remote() && o.fwd.TooManyUnsettled(o.unsettled)
}

// offerLastHop gives the outlet a copy that goes no further than there, or, at another node, than to that node's clients.
func (o *SendQueue) offerLastHop(d *Delivery, to *amqp.Change, b *endpoint.Batch) {
	if o.selector != nil && !o.selector.Match(d.headSections()) {
		d.markFiltered()
		return
	}
	var head []byte
	if o.Remote() {
		if d.ensureRemoteHead(to, nil) != nil {
			return // it was read once, so this is never so
		}
		head = d.remoteHead // others may need another one
	}
	if o.acceptsOnEnqueue(d) {
		d.enqueued()
	} else {
		d.AddPending()
	}
	o.offer(d, head, b)
}

// offer gives the outlet a copy, which must have begun. head is what another node gets in front of it, nil: the address alone. It never blocks.
func (o *SendQueue) offer(d *Delivery, head []byte, b *endpoint.Batch) {
	link := o.queueFor(d)
	if link == nil {
		o.undeliverable(d, b)
		return
	}
	o = link
	o.mu.Lock()
	if heir := o.successor; heir != nil {
		o.mu.Unlock()
		heir.offer(d, head, b)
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

// presettles reports whether the outlet sends its copy of d settled.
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

// sendLocked sends a copy, or says that it must wait. A settled copy is done with it; of another Outcome tells.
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
		o.done(d, rejected, amqp.Errorf(amqp.ErrCondMessageSizeExceeded, "the message is larger than the subscriber takes"), b)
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

// Flush sends what has waited.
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

// stallLocked notes since when something waits and nothing goes out.
func (o *SendQueue) stallLocked() {
	if o.stalled.IsZero() {
		o.stalled = time.Now()
	}
}

// expire drops what has waited for too long. It returns whether anything still waits.
func (o *SendQueue) expire(now time.Time) bool {
	o.mu.Lock()
	o.sweepLocked(now, nil)
	waits := o.len() > 0
	stalled := o.cancelStalledLocked(now)
	streams := len(o.streams.all) > 0
	o.mu.Unlock()
	o.dropStreams(stalled)
	if waits {
		o.Flush(nil) // what it waited for may have been memory
	}
	return waits || streams
}

// Close gives back what waits: the link is gone.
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

// SetPaused has copies wait, or no longer.
func (o *SendQueue) SetPaused(begin bool) {
	o.mu.Lock()
	o.paused = begin
	o.mu.Unlock()
	if !begin {
		o.Flush(nil)
	}
}

// HandOver has another outlet, which nobody has given a copy yet, take over: it gets what waits here, and what will still come.
func (o *SendQueue) HandOver(heir *SendQueue) {
	o.mu.Lock()
	heir.mu.Lock()
	o.successor = heir
	heir.buffer, o.buffer = o.buffer, buffer{}
	heir.mu.Unlock()
	o.mu.Unlock()
	heir.fwd.backlogged.add(heir)
	heir.Flush(nil)
}

// undeliverable gives back a copy for which there is no link any more. A client has gone with its link, but at another node somebody wants it, and if its publisher has settled it nobody else is told.
func (o *SendQueue) undeliverable(d *Delivery, b *endpoint.Batch) {
	if o.Remote() && !d.marker {
		o.fwd.metrics.dropped.WithLabelValues(dropNoPath).Inc()
	}
	if !o.Remote() && d.queued != nil {
		d.queued.queue.park(d, true, false)
	}
	o.done(d, released, nil, b)
}

// CountLost counts copies for another node, or an edge, that were given to its link settled and have not gone out. A client has gone with its own.
func (f *Forwarder) CountLost(l *endpoint.Sender, copies int) {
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

// Pending is how many copies wait, or are streamed.
func (o *SendQueue) Pending() int {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.len() + len(o.streams.all)
}

// Outcome is the news of a copy that went out unsettled.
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
	// Another node settles without a state what nobody there took.
	nobody := o.Remote() && out.State == nil && (!out.Lost || !out.Sent)
	back := nobody && lent && d.balancer.TakeBack(o.main(), d)
	switch state := o.outcomeOf(out); {
	case back, o.acceptsOnEnqueue(d):
	case d.balancer != nil:
		d.doneWithState(state, b)
	case o.Remote() && isNotSelected(out.State):
		d.markFiltered()
		d.done(noReceiver, nil, b)
	case nobody && d.onEnqueue && !out.Lost:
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
	case back:
		d.balancer.Wake()
	case d.balancer != nil:
		d.balancer.Finished(o.main(), d, b)
	}
}

// notSelected is how a node settles a copy that none of its clients selects: to the publisher it is as if nobody were there, and not as if somebody had gone.
var notSelected = amqp.Rejected{Error: &amqp.Error{Condition: "posthouse:not-selected"}}

func isNotSelected(state amqp.DeliveryState) bool {
	r, is := state.(amqp.Rejected)
	return is && r.Error != nil && r.Error.Condition == notSelected.Error.Condition
}

// outcomeOf is how a copy ended.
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
		return amqp.Modified{DeliveryFailed: true} // somebody may have seen it
	case out.State != nil:
		return amqp.Released{} // it is none that a subscriber can say
	}
	return amqp.Accepted{} // settled without a state: the receiver has it
}

// maxReasonBytes bounds what is kept of a subscriber's reason to reject, while others have not answered.
const maxReasonBytes = 1024

func truncateReason(err *amqp.Error) *amqp.Error {
	if err == nil || len(err.Description) <= maxReasonBytes && err.Info == nil {
		return err
	}
	return &amqp.Error{Condition: err.Condition, Description: strings.ToValidUTF8(err.Description[:min(len(err.Description), maxReasonBytes)], "")}
}

// backloggedQueues are those for which something waits; a ticker looks at them.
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
	outlets := make([]*SendQueue, 0, len(s.all))
	for o := range s.all {
		outlets = append(outlets, o)
	}
	s.mu.Unlock()
	for _, o := range outlets {
		if !o.expire(now) {
			s.mu.Lock()
			if o.Pending() == 0 {
				delete(s.all, o)
			}
			s.mu.Unlock()
		}
	}
}

// NewClientQueue returns the send queue of a client's receiver. source is the terminus in force, and selects may be nil.
func (f *Forwarder) NewClientQueue(link *endpoint.Sender, source *amqp.Source, selects *selector.Selector) *SendQueue {
	o := &SendQueue{
		fwd: f, Link: link, mode: link.Remote().SndSettleMode, window: f.cfg.SubscriberWindow,
		defaultOutcome: source.DefaultOutcome, selector: selects, tempQueue: f.Temporaries.queueOf(source.Address),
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
