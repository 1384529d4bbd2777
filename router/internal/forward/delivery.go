package forward

import (
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/calls"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// Delivery tracks one message on its way through this router: from its origin to any number of send queues, and perhaps
// to the store. It gives the origin exactly one outcome.
//
// Its distributor is the goroutine that makes the copies. That is the one that has read the message, unless the message
// had to wait for admission, a commit or its delay.
//
// A delivery has two counters. outcome.pending counts the parts that have not finished, and refs counts those that still
// need the content. The content is freed first, so a subscriber that never settles pins only this struct.
//
// The fields are values, so that a message costs one allocation at most. The type of each states its own rule for access.
type Delivery struct {
	// The distributor writes these, and the copies read them.
	source   source
	envelope envelope
	routing  routing
	content  content.Message // only while holding a reference; the last one clears it
	stream   *stream         // nil if the message arrived whole

	// Any goroutine that finishes a part changes these. They share one lock, because a single step can end pacing, decide
	// the outcome and drop the source.
	mu      sync.Mutex
	refs    references
	outcome outcome
	pacing  pacing
	copies  sentCopies

	pins pins // reuse.go

	// These belong to the places where a delivery waits or is indexed, and are guarded by their locks.
	blockedAt time.Time   // when it began to wait for admission; Publisher.mu
	queued    *queuedCopy // set if it is in a temporary queue; see tempQueue
	Seq       uint64      // arrival order at the balancer; the balancer's lock
	Lent      bool        // the copy is at another router, which may send it back; the balancer's lock
	unindexed bool        // openDeliveries.mu
}

// newDelivery returns a delivery with one pending part and one reference, which the caller ends with Distributed or
// abort.
func newDelivery(from origin, in *endpoint.Delivery, format uint32) *Delivery {
	d := unusedDeliveries.Get().(*Delivery)
	d.source = source{origin: from, ref: in.Ref, settled: in.Settled, settleSecond: in.SettleSecond}
	d.envelope.presettled = in.Settled
	d.content = content.New(in.Message.Retain(), format, in.Stream != nil)
	d.refs.count = 1
	d.outcome.pending = 1
	if in.Stream != nil {
		d.startStream(in.Stream)
	}
	return d
}

// newOwnDelivery is like newDelivery for an encoded message that this router has created. budget may be nil.
func newOwnDelivery(from origin, encoded []byte, budget *endpoint.Budget) *Delivery {
	return &Delivery{
		source:  source{origin: from},
		content: content.New(endpoint.NewMessage(encoded, budget), wire.FormatAMQP, false),
		refs:    references{count: 1},
		outcome: outcome{pending: 1},
	}
}

// newFinishedDelivery returns a delivery that has been accepted on enqueue and has nothing to report. It has no content,
// no reference and no pending part.
func newFinishedDelivery() *Delivery {
	return &Delivery{source: source{origin: noOrigin{}}, routing: routing{onEnqueue: true}, outcome: outcome{reported: true}}
}

// Retain adds a reference to the bytes. The caller must already hold one.
func (d *Delivery) Retain() {
	d.pin()
	d.mu.Lock()
	d.refs.count++
	d.mu.Unlock()
}

// retainBuffered is Retain for a copy that waits in a buffer. The first such copy charges bufferedOverhead to budget.
func (d *Delivery) retainBuffered(budget *endpoint.Budget) {
	d.pin()
	d.mu.Lock()
	d.refs.count++
	d.refs.chargeBuffered(budget)
	d.mu.Unlock()
}

// chargeStoring charges the publisher for a message that waits for the store. The caller must hold a reference.
func (d *Delivery) chargeStoring(p *Publisher) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.refs.chargeStoring(p.memory.Budget)
}

// Release drops a reference to the bytes, and frees them with the last one.
func (d *Delivery) Release() {
	d.mu.Lock()
	var freed *endpoint.Message
	if d.refs.release() {
		freed = d.content.Clear()
		d.routing.address = "" // the string is not charged, so it must not outlive the content
		d.dropSourceLocked()
	} else if d.stream != nil {
		d.resumePublisherLocked()
	}
	d.mu.Unlock()
	if freed != nil {
		freed.Release()
		d.stream.release()
	}
}

// markFiltered records that a subscriber's selector did not match.
func (d *Delivery) markFiltered() {
	d.mu.Lock()
	d.outcome.filtered = true
	d.mu.Unlock()
}

// AddPending adds a part that must finish before the delivery is complete.
func (d *Delivery) AddPending() {
	d.mu.Lock()
	d.outcome.pending++
	d.mu.Unlock()
}

// done finishes a part with an outcome.
func (d *Delivery) done(v outcomeKind, err *amqp.Error, b *endpoint.Batch) {
	d.mu.Lock()
	d.outcome.merge(v, err)
	d.finish(b)
}

// doneWithState finishes the only copy of an anycast message. The publisher gets state unchanged.
func (d *Delivery) doneWithState(state amqp.DeliveryState, b *endpoint.Batch) {
	d.mu.Lock()
	d.outcome.sole = state
	d.outcome.merge(outcomeKindOf(state))
	d.finish(b)
}

// finalState returns the delivery state to send to the origin.
func (d *Delivery) finalState(v outcomeKind, err *amqp.Error) amqp.DeliveryState {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.outcome.sole != nil {
		return d.outcome.sole
	}
	return stateOf(v, err)
}

// Distributed finishes the distributor's part and drops its reference, after all copies have been created.
func (d *Delivery) Distributed(b *endpoint.Batch) {
	d.Release()
	d.mu.Lock()
	d.outcome.routed = true
	d.finish(b)
}

// abort is like Distributed for a message that gets no copies, and fixes its outcome.
func (d *Delivery) abort(v outcomeKind, err *amqp.Error, b *endpoint.Batch) {
	d.Release()
	d.mu.Lock()
	// Another router gets the outcome of a refused stream at once. A client must first send the rest (stream.go).
	if _, fromRouter := d.source.origin.(*Inbound); fromRouter && d.endStreamLocked() {
		d.outcome.pending--
	}
	d.outcome.decided = true
	d.outcome.merge(v, err)
	d.finish(b)
}

// awaitStoreLocked prepares a message that has no copies yet for being the store's receipt.
func (d *Delivery) awaitStoreLocked() {
	d.outcome.storing = true
	// The distributor and the store each have one part and one reference.
	d.outcome.pending = 2
	d.refs.count = 2
}

// Done implements store.Receipt.
func (d *Delivery) Done(result store.Result) {
	d.leaveUplinkWindow()
	d.Release()
	d.storeDone(result)
}

// storeDone finishes the store's part with its result.
func (d *Delivery) storeDone(result store.Result) {
	if result.Taken {
		d.markTaken(nil)
	}
	d.mu.Lock()
	d.outcome.mergeStored(result)
	if r, ok := d.source.origin.(*route); ok && result.Kind == store.Rejected {
		r.p.noteLackOfQuorum(result.Err)
	}
	if result.Kind == store.Unknown {
		// Any outcome might be wrong, so a publisher that waits for one loses its link instead. If the publisher has
		// settled, the delivery ends normally and returns its credit. The calls are deferred because they must run
		// after finish has unlocked mu.
		settled := d.source.settled || d.outcome.abandoned.Load() != NotAbandoned
		d.outcome.decided = settled
		if r, ok := d.source.origin.(*route); ok && !settled && !d.outcome.reported {
			defer r.forget(d)
		}
		d.outcome.reported = d.outcome.reported || !settled // no outcome is sent; the link is detached instead
		defer d.source.origin.outcomeUnknown(settled)
	}
	d.finish(nil)
}

// finish finishes a part. It is called with mu held and unlocks it.
func (d *Delivery) finish(b *endpoint.Batch) {
	d.outcome.pending--
	d.advance(b)
}

// advance settles the origin and ends pacing, if either is due. It is called with mu held and unlocks it.
func (d *Delivery) advance(b *endpoint.Batch) {
	unpaced := d.pacing.advance(&d.outcome, b)
	report := !d.outcome.reported && d.outcomeReadyLocked()
	d.outcome.reported = d.outcome.reported || report
	if d.outcome.reported {
		d.pacing.withholdCredit()
	}
	// A router whose paced copy was answered with received still needs a final state when pacing ends (Inbound.settle).
	var in *Inbound
	if unpaced && d.outcome.reported && d.pacing.pacer == nil {
		in, _ = d.source.origin.(*Inbound)
	}
	best, err := d.outcome.kind(), d.outcome.err
	// dropSourceLocked may replace d.source.origin.
	from := d.source.origin
	d.dropSourceLocked()
	d.mu.Unlock()
	if report {
		from.settle(d, best, err, b)
	} else if in != nil {
		in.settle(d, best, err, b)
	}
}

// outcomeReadyLocked reports whether the origin may get its outcome now. The cases are in order of precedence.
func (d *Delivery) outcomeReadyLocked() bool {
	abandoned := d.outcome.abandoned.Load()
	switch {
	case d.stream != nil && d.stream.arriving:
		// A client may miss an outcome that comes before it has sent the last byte (stream.go).
		return false
	case abandoned == Canceled:
		// The sender wants no result. It only needs its credit back.
		return true
	case d.outcome.storing || d.pacing.deferred:
		// The store's result can override those of the copies (G1). A deferred outcome holds back a publisher that has
		// too many paced bytes (see pacer).
		return false
	case d.outcome.pending == 0 || d.outcome.decided:
		// No remaining part can change the outcome.
		return true
	case d.outcome.best == accepted && !d.routing.onEnqueue:
		// No outcome overrides accepted, and an end-to-end message is not paced.
		return true
	}
	// The outcome returns the publisher's credit, so it waits until pacing has withheld its share.
	needsNoMoreResults := d.outcome.best == accepted || d.source.settled || abandoned == SettledEarly
	return d.outcome.routed && needsNoMoreResults
}

// rejectMalformed rejects a message that cannot be decoded. The link stays attached.
func (d *Delivery) rejectMalformed(err error, b *endpoint.Batch) {
	d.abort(rejected, errMalformed(err), b)
}

func errMalformed(err error) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondDecodeError, "malformed message: %v", err)
}

// scan validates the sections before the body into s, and prepares the content for its receivers.
func (d *Delivery) scan(s *amqp.Sections) error {
	if err := d.content.Scan(s); err != nil {
		return err
	}
	part := calls.PartOf(s)
	if err := d.content.StripAnnotations(s); err != nil {
		return err
	}
	d.envelope.callPart = part // only now, because a malformed request is not counted as a call
	return nil
}

// appendLabel appends the label of a copy for another router. The caller must hold a reference.
func (d *Delivery) appendLabel(b []byte, path string) []byte {
	label := wire.Label{
		Address: d.routing.address, Path: path, User: uint64(d.envelope.userID()), Format: d.content.Format(),
		ToQueue: d.routing.toQueue(), OnEnqueue: d.routing.onEnqueue, Presettled: d.envelope.presettled,
	}
	return label.Append(b)
}
