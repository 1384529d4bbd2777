package forward

import (
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/calls"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/store"
)

// Delivery tracks one message on its way through this router: from its origin to any number of send queues, and perhaps
// to the store. It gives the origin exactly one outcome.
//
// The outcome of a stored message is the store's result. Any other message is accepted as soon as one copy is: when the
// copy is enqueued (onEnqueue, see pacing.go), or else when its receiver accepts it. If no copy is accepted, the
// highest outcome counts: rejected before modified before released.
//
// A delivery has two counters. pending counts the parts that have not finished: each copy, the store, an arriving
// stream, and the distributor, which is the goroutine that creates the copies. refs counts the parts that still need
// the bytes. The bytes are freed first, so a subscriber that never settles pins only this struct.
type Delivery struct {
	from         origin               // once the message is distributed, a publisher is guarded by mu; see departed.go
	ref          endpoint.DeliveryRef // invalid if settled
	settled      bool
	settleSecond bool // the link uses receiver settle mode second
	callPart     calls.Part
	balancer     Balancer // set for an anycast message
	stream       *stream  // nil if the message arrived whole
	marker       bool     // a flush marker, not a message (path.go)
	priority     endpoint.Priority
	Seq          uint64          // arrival order at the balancer, whose lock guards Seq and Lent
	Lent         bool            // the copy is at another router, which may send it back
	key          *store.DedupKey // for deduplication; may be nil
	exclude      *SendQueue      // the queue of the edge that sent the message, which gets no copy
	resent       bool            // an edge has sent it before, so direct subscribers may already have it

	delay amqp.Delay // from the message's annotations
	plan  copyPlan   // set on admission if it has a delay

	blockedAt  time.Time   // when it began to wait for admission; guarded by Publisher.mu
	noQuorum   *amqp.Error // rejects it if no subscriber gets it; set before it is distributed
	onEnqueue  bool        // receivers' outcomes do not count; fixed before the first copy is made
	presettled bool        // the publisher sent it settled, whatever the last hop did
	queued     *queuedCopy // set if it is in a temporary queue
	arrived    int64       // Forwarder.ticks when a publisher sent it
	tag        []byte      // kept only for a pre-settled message on an anonymous link
	atUplink   bool        // it counts against uplinkWindow
	unindexed  bool        // guarded by openDeliveries.mu

	posting *Posting // its transaction, until the publisher has the presumptive outcome; may be nil

	// For no-local: the publisher's connection to this router, and its client. Zero for a copy from an interior router.
	conn   uint64
	client selector.ClientHash
	user   string // the publisher's user, also if it is connected to an edge

	remoteUser userID // replaces user in a copy from another router

	noCreate bool              // the publisher may not auto-create a queue
	expects  store.AddressType // the publisher's expectation; once the message is admitted, QueueType if it goes to a queue

	content content.Message // may be used only while holding a reference

	mu          sync.Mutex
	pending     int  // unfinished parts
	refs        int  // references to the bytes
	storing     bool // the store's result is outstanding
	routed      bool // the distributor has created all copies
	decided     bool // the outcome is final, whatever the copies report
	reported    bool
	filtered    bool // a subscriber's selector did not match
	unmatched   bool // no subscription in the store selects it
	best        outcomeKind
	err         *amqp.Error
	soleOutcome amqp.DeliveryState // the exact outcome of an anycast message's consumer, or nil

	budget *endpoint.Budget // charged with bufferedOverhead while refs is positive; nil if no copy has been buffered
	payer  *endpoint.Budget // charged with storingOverhead while refs is positive; nil if the message has not waited for the store

	pacing    pacing
	abandoned atomic.Uint32 // an Abandonment; written under mu
	copies    []sentCopy    // to be settled if pacing ends or the sender settles
	firstCopy [1]sentCopy   // backs copies
}

// origin is the source of a delivery, and receives its result through exactly one of these methods.
type origin interface {
	// settle reports the outcome. err is set with rejected.
	settle(d *Delivery, v outcomeKind, err *amqp.Error, b *endpoint.Batch)
	// outcomeUnknown reports that the store cannot tell whether it has stored the message.
	outcomeUnknown(settled bool)
	// aborted reports that the sender has aborted the message while it was arriving.
	aborted(d *Delivery, b *endpoint.Batch)
}

// outcomeKind summarizes the outcomes of a message's copies. A higher value overrides a lower one.
type outcomeKind uint8

const (
	noReceiver outcomeKind = iota // the address has no receivers
	released                      // no receiver took the message
	modified                      // a receiver may have seen it
	rejected
	accepted
)

func outcomeKindOf(state amqp.DeliveryState) (outcomeKind, *amqp.Error) {
	switch s := state.(type) {
	case amqp.Accepted:
		return accepted, nil
	case amqp.Rejected:
		return rejected, s.Error
	case amqp.Modified:
		return modified, nil
	}
	return released, nil
}

// newDelivery returns a delivery with one pending part and one reference, which the caller ends with Distributed or
// abort.
func newDelivery(from origin, in *endpoint.Delivery, format uint32) *Delivery {
	d := &Delivery{from: from, ref: in.Ref, settled: in.Settled, presettled: in.Settled,
		settleSecond: in.SettleSecond, content: content.New(in.Message.Retain(), format, in.Stream != nil), pending: 1, refs: 1}
	if in.Stream != nil {
		d.startStream(in.Stream)
	}
	return d
}

// Retain adds a reference to the bytes. The caller must already hold one.
func (d *Delivery) Retain() {
	d.mu.Lock()
	d.refs++
	d.mu.Unlock()
}

// bufferedOverhead is the memory that a buffered message uses in addition to its payload.
const bufferedOverhead = int64(unsafe.Sizeof(Delivery{}) + unsafe.Sizeof(endpoint.Message{}))

// retainBuffered is Retain for a copy that waits in a buffer. The first such copy charges bufferedOverhead to budget.
func (d *Delivery) retainBuffered(budget *endpoint.Budget) {
	d.mu.Lock()
	d.refs++
	if d.budget == nil {
		d.budget = budget
		budget.Charge(bufferedOverhead)
	}
	d.mu.Unlock()
}

// storingOverhead is the memory, beside the payload, of a message that waits for the store. The link, the publisher and
// the store's client each track it. For a small message it is several times the payload.
const storingOverhead = bufferedOverhead + 512

// chargeStoringLocked charges storingOverhead to the publisher, unless it has paid already.
func (d *Delivery) chargeStoringLocked(p *Publisher) {
	if d.payer == nil {
		d.payer = p.memory.Budget
		d.payer.Charge(storingOverhead)
	}
}

// chargeStoring is chargeStoringLocked for a caller that holds only a reference.
func (d *Delivery) chargeStoring(p *Publisher) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.chargeStoringLocked(p)
}

// Release drops a reference to the bytes, and frees them with the last one.
func (d *Delivery) Release() {
	d.mu.Lock()
	d.refs--
	var freed *endpoint.Message
	if d.refs == 0 {
		freed = d.content.Clear()
		d.budget.Release(bufferedOverhead)
		d.payer.Release(storingOverhead)
		d.dropSourceLocked()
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
	d.filtered = true
	d.mu.Unlock()
}

// AddPending adds a part that must finish before the delivery is complete.
func (d *Delivery) AddPending() {
	d.mu.Lock()
	d.pending++
	d.mu.Unlock()
}

// done finishes a part with an outcome.
func (d *Delivery) done(v outcomeKind, err *amqp.Error, b *endpoint.Batch) {
	d.mu.Lock()
	d.mergeOutcomeLocked(v, err)
	d.finish(b)
}

// doneWithState finishes the only copy of an anycast message. The publisher gets state unchanged.
func (d *Delivery) doneWithState(state amqp.DeliveryState, b *endpoint.Batch) {
	d.mu.Lock()
	d.soleOutcome = state
	d.mergeOutcomeLocked(outcomeKindOf(state))
	d.finish(b)
}

// outcome returns the delivery state to send to the origin.
func (d *Delivery) outcome(v outcomeKind, err *amqp.Error) amqp.DeliveryState {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.soleOutcome != nil {
		return d.soleOutcome
	}
	return stateOf(v, err)
}

// Distributed finishes the distributor's part and drops its reference, after all copies have been created.
func (d *Delivery) Distributed(b *endpoint.Batch) {
	d.Release()
	d.mu.Lock()
	d.routed = true
	d.finish(b)
}

// abort is like Distributed for a message that gets no copies, and fixes its outcome.
func (d *Delivery) abort(v outcomeKind, err *amqp.Error, b *endpoint.Batch) {
	d.Release()
	d.mu.Lock()
	// Another router gets the outcome of a refused stream at once. A client must first send the rest (stream.go).
	if _, fromRouter := d.from.(*Inbound); fromRouter && d.endStreamLocked() {
		d.pending--
	}
	d.decided = true
	d.mergeOutcomeLocked(v, err)
	d.finish(b)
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
	d.storing = false
	switch result.Kind {
	case store.Committed:
		d.mergeOutcomeLocked(accepted, nil)
	case store.Rejected:
		// The store's rejection overrides any copy that was accepted, because the message is not stored.
		d.best, d.err = rejected, result.Err
		d.decided = true
	case store.Unmatched:
		// The store has kept nothing, so the direct copies decide the outcome.
		d.unmatched = true
	case store.Forwarded:
		// This router is an edge. The interior router's outcome competes with those of the local copies.
		if result.Exclusive {
			d.soleOutcome = result.State
		}
		d.mergeOutcomeLocked(outcomeKindOf(result.State))
	case store.Unknown:
		// Any outcome might be wrong, so a publisher that waits for one loses its link instead. If the publisher has
		// settled, the delivery ends normally and returns its credit. The calls are deferred because they must run
		// after finish has unlocked mu.
		settled := d.settled || d.abandoned.Load() != NotAbandoned
		d.decided = settled
		if r, ok := d.from.(*route); ok && !settled && !d.reported {
			defer r.forget(d)
		}
		d.reported = d.reported || !settled // no outcome is sent; the link is detached instead
		defer d.from.outcomeUnknown(settled)
	}
	d.finish(nil)
}

func (d *Delivery) mergeOutcomeLocked(v outcomeKind, err *amqp.Error) {
	if v > d.best {
		d.best, d.err = v, err
	}
}

// finish finishes a part. It is called with mu held and unlocks it.
func (d *Delivery) finish(b *endpoint.Batch) {
	d.pending--
	d.advance(b)
}

// advance settles the origin and ends pacing, if either is due. It is called with mu held and unlocks it.
func (d *Delivery) advance(b *endpoint.Batch) {
	unpaced := d.paceLocked(b)
	report := !d.reported && d.outcomeReadyLocked()
	d.reported = d.reported || report
	// A router whose paced copy was answered with received still needs a final state when pacing ends (Inbound.settle).
	var in *Inbound
	if unpaced && d.reported && d.pacing.pacer == nil {
		in, _ = d.from.(*Inbound)
	}
	best, err := d.best, d.err
	// dropSourceLocked may replace d.from.
	from := d.from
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
	abandoned := d.abandoned.Load()
	switch {
	case d.stream != nil && d.stream.arriving:
		// A client may miss an outcome that comes before it has sent the last byte (stream.go).
		return false
	case abandoned == Canceled:
		// The sender wants no result. It only needs its credit back.
		return true
	case d.storing || d.pacing.deferred:
		// The store's result overrides those of the copies (G1). A deferred outcome holds back a publisher that has too
		// many paced bytes (see pacer).
		return false
	case d.pending == 0 || d.decided:
		// No remaining part can change the outcome.
		return true
	case d.best == accepted && !d.onEnqueue:
		// No outcome overrides accepted, and an end-to-end message is not paced.
		return true
	}
	// The outcome returns the publisher's credit, so it waits until pacing has withheld its share.
	needsNoMoreResults := d.best == accepted || d.settled || abandoned == SettledEarly
	return d.routed && needsNoMoreResults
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
	d.callPart = calls.PartOf(s)
	return d.content.StripAnnotations(s)
}

// encodeRemoteHead caches the head for other routers, with the address annotation to and the optional path
// annotation. s may be nil.
func (d *Delivery) encodeRemoteHead(s *amqp.Sections, to, path *amqp.Change) error {
	annotations := append(make([]amqp.Change, 0, 3), *to)
	if path != nil {
		annotations = append(annotations, *path)
	}
	if user := d.userID(); user != noUser {
		annotations = append(annotations, amqp.Change{Key: annotationUser, Value: amqp.AppendUlong(nil, uint64(user))})
	}
	head, err := d.content.EncodeHead(s, annotations...)
	d.content.SetRemoteHead(head, path)
	return err
}

// ensureRemoteHead calls encodeRemoteHead unless the head is already encoded for path.
func (d *Delivery) ensureRemoteHead(to, path *amqp.Change) error {
	if d.content.HasRemoteHead(path) {
		return nil
	}
	return d.encodeRemoteHead(nil, to, path)
}

func stateOf(v outcomeKind, err *amqp.Error) amqp.DeliveryState {
	switch v {
	case accepted:
		return amqp.Accepted{}
	case rejected:
		return amqp.Rejected{Error: err}
	case modified:
		return amqp.Modified{DeliveryFailed: true}
	}
	return amqp.Released{}
}
