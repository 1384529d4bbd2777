package forward

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// Delivery is a message on its way through this fwd: from one publisher's link to any number of outlets and
// perhaps to the store. It answers the publisher once. It lets go of the bytes when nobody is to be given them any more: an outcome,
// which a subscriber may never tell, keeps only this record.
//
// A captured message is answered by the store alone. Any other is accepted as soon as one copy is: when the copy is
// enqueued (onEnqueue, see pacing.go), or else when its receiver accepts it. If no copy is accepted, the best outcome
// counts: rejected before modified before released.
type Delivery struct {
	from         origin
	ref          endpoint.DeliveryRef // void if settled
	settled      bool
	settleSecond bool // the publisher settles last
	format       uint32
	balancer     Balancer // whose one copy it is; nil: there is one for everybody
	stream       *stream  // nil if all is in
	marker       bool     // it is none, but says that others will not come this way (courses.go)
	priority     endpoint.Priority
	Seq          uint64     // among any's; guarded by any.mu
	Lent         bool       // its copy is at another node, and may come back; likewise
	key          *store.Key // of a producer's message
	exclude      *SendQueue // gets no copy: that of the edge that the message comes from
	resent       bool       // an edge has sent it before: direct subscribers may have it

	blockedAt  time.Time   // when its route began to withhold it; guarded by publisher.mu
	noQuorum   *amqp.Error // rejects it if no subscriber gets it; set before it is distributed
	onEnqueue  bool        // receivers' outcomes do not count; fixed before the first copy is made
	presettled bool        // the publisher sent it settled, whatever the last hop did
	queued     *queuedCopy // set if it is in a temporary queue
	arrived    int64       // Router.ticks when a publisher sent it
	tag        []byte      // kept only for a pre-settled message on an anonymous link
	unindexed  bool        // guarded by openDeliveries.mu

	expects store.AddressType // the publisher's expectation; once the message is admitted, QueueType if it goes to a queue

	// The bytes: set by scan, used by who holds them, and gone with the last of those.
	msg        *endpoint.Message
	head       []byte // what clients and the store get in front of bare, if the message had delivery annotations: it, without them
	bare       []byte // what is not head, in msg's own bytes
	remoteHead []byte // what other nodes get in front of behind, with remoteNote
	remotePath *amqp.Change
	body       []byte         // what lies behind all annotations, likewise
	sections   *amqp.Sections // see front

	mu          sync.Mutex
	pending     int  // copies, the store and the distributor itself, that are not done
	refs        int  // of these, those that want the bytes: copies that wait, the store, the distributor
	storing     bool // the store's answer counts, and is still to come
	routed      bool // all copies have begun
	decided     bool // no copy's outcome counts any more
	answered    bool
	filtered    bool // by somebody who does not select it
	best        outcomeKind
	err         *amqp.Error
	soleOutcome amqp.DeliveryState // what the one said who had any's copy; nil: nobody said anything

	pacing    pacing
	abandoned atomic.Uint32 // an abandonment; written under mu
	copies    []sentCopy    // to be settled if pacing ends or the sender settles
	firstCopy [1]sentCopy   // backs copies
}

// origin is where a message came from, and who is told what became of it.
type origin interface {
	// settle is called once for each delivery, unless outcomeUnknown is; err goes with rejected.
	settle(d *Delivery, v outcomeKind, err *amqp.Error, b *endpoint.Batch)
	outcomeUnknown(settled bool)
	// aborted is called in place of both if the message is aborted while it comes in.
	aborted(d *Delivery, b *endpoint.Batch)
}

// outcomeKind is what is known of the copies of a message, in rising order of what it means for the publisher.
type outcomeKind uint8

const (
	noReceiver outcomeKind = iota // nobody was there
	released                      // nobody took it
	modified                      // somebody may have seen it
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

// newDelivery begins a delivery, of which its distributor holds the bytes until distributed or done.
func newDelivery(from origin, in *endpoint.Delivery) *Delivery {
	d := &Delivery{from: from, ref: in.Ref, settled: in.Settled, presettled: in.Settled, settleSecond: in.SettleSecond, format: in.Format, msg: in.Message.Retain(), pending: 1, refs: 1}
	if in.Stream != nil {
		d.startStream(in.Stream)
	}
	return d
}

// Retain keeps the bytes for a copy that waits. To be called by who holds them.
func (d *Delivery) Retain() {
	d.mu.Lock()
	d.refs++
	d.mu.Unlock()
}

// Release ends a hold.
func (d *Delivery) Release() {
	d.mu.Lock()
	d.refs--
	var over *endpoint.Message
	if d.refs == 0 {
		over = d.msg
		d.msg, d.head, d.bare, d.remoteHead, d.body = nil, nil, nil, nil, nil
	}
	d.mu.Unlock()
	if over != nil {
		over.Release()
		d.stream.release()
	}
}

// size is that of the payload, or of its beginning. For who holds the bytes.
func (d *Delivery) size() int {
	if d.format != wire.FormatAMQP {
		return len(wire.AppendWrapper(nil, d.format, 0)) + len(d.bare)
	}
	return len(d.head) + len(d.bare)
}

// payload is the message as the store gets it, in one piece. For who holds the bytes.
func (d *Delivery) payload() []byte {
	switch {
	case d.format != wire.FormatAMQP:
		return append(wire.AppendWrapper(nil, d.format, len(d.bare)), d.bare...)
	case d.head == nil:
		return d.bare
	}
	return append(d.head[:len(d.head):len(d.head)], d.bare...)
}

// headSections is what lies in front of the body, scanned; nothing, of a message that is not AMQP's. For the distributor, while it holds the bytes.
func (d *Delivery) headSections() *amqp.Sections {
	if d.sections == nil {
		d.sections = new(amqp.Sections)
		if d.format == wire.FormatAMQP {
			_, _ = d.sections.ScanHead(d.msg.Bytes()) // it was scanned before
		}
	}
	return d.sections
}

// markFiltered notes that somebody is there who does not select the message.
func (d *Delivery) markFiltered() {
	d.mu.Lock()
	d.filtered = true
	d.mu.Unlock()
}

// AddPending adds a part that will be done later.
func (d *Delivery) AddPending() {
	d.mu.Lock()
	d.pending++
	d.mu.Unlock()
}

// done says what became of a part.
func (d *Delivery) done(v outcomeKind, err *amqp.Error, b *endpoint.Batch) {
	d.mu.Lock()
	d.mergeOutcomeLocked(v, err)
	d.finish(b)
}

// doneWithState says how the one copy of an anycast message ended: the publisher hears just that.
func (d *Delivery) doneWithState(state amqp.DeliveryState, b *endpoint.Batch) {
	d.mu.Lock()
	d.soleOutcome = state
	d.mergeOutcomeLocked(outcomeKindOf(state))
	d.finish(b)
}

// outcome is what the message's origin is told.
func (d *Delivery) outcome(v outcomeKind, err *amqp.Error) amqp.DeliveryState {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.soleOutcome != nil {
		return d.soleOutcome
	}
	return stateOf(v, err)
}

// Distributed says that all copies have begun.
func (d *Delivery) Distributed(b *endpoint.Batch) {
	d.Release()
	d.mu.Lock()
	d.routed = true
	d.finish(b)
}

// abort is the end of a message that is not distributed at all.
func (d *Delivery) abort(v outcomeKind, err *amqp.Error, b *endpoint.Batch) {
	d.Release()
	d.mu.Lock()
	if _, node := d.from.(*Inbound); node && d.endStreamLocked() { // it need not send the rest to know; a client hears it at the end (stream.go)
		d.pending--
	}
	d.decided = true
	d.mergeOutcomeLocked(v, err)
	d.finish(b)
}

// Done is the store's word (Receipt).
func (d *Delivery) Done(a store.Result) {
	d.Release()
	d.storeDone(a)
}

func (d *Delivery) storeDone(a store.Result) {
	if a.Taken {
		d.markTaken(nil)
	}
	d.mu.Lock()
	d.storing = false
	switch a.Kind {
	case store.Committed:
		d.mergeOutcomeLocked(accepted, nil)
	case store.Rejected:
		d.best, d.err = rejected, a.Err
		d.decided = true
	case store.Forwarded:
		if a.Exclusive {
			d.soleOutcome = a.State
		}
		d.mergeOutcomeLocked(outcomeKindOf(a.State))
	case store.Unknown:
		settled := d.settled || d.abandoned.Load() != NotAbandoned
		d.decided = settled
		d.answered = d.answered || !settled // never: the link is ended instead
		defer d.from.outcomeUnknown(settled)
	}
	d.finish(nil)
}

func (d *Delivery) mergeOutcomeLocked(v outcomeKind, err *amqp.Error) {
	if v > d.best {
		d.best, d.err = v, err
	}
}

// finish ends a part; it is called with mu and gives it back.
func (d *Delivery) finish(b *endpoint.Batch) {
	d.pending--
	d.advance(b)
}

// advance answers the origin and ends pacing, if either is due. It is called with mu and releases it.
func (d *Delivery) advance(b *endpoint.Batch) {
	unpaced := d.paceLocked(b)
	answer := !d.answered && d.answerableLocked()
	d.answered = d.answered || answer
	var in *Inbound // set if the first answer to another node only said that the copy was queued
	if unpaced && d.answered && d.pacing.pacer == nil {
		in, _ = d.from.(*Inbound)
	}
	best, err := d.best, d.err
	d.mu.Unlock()
	if answer {
		d.from.settle(d, best, err, b)
	} else if in != nil {
		in.settle(d, best, err, b)
	}
}

func (d *Delivery) answerableLocked() bool {
	abandoned := d.abandoned.Load()
	switch {
	case d.stream != nil && d.stream.arriving:
		return false
	case abandoned == Canceled:
		return true
	case d.storing || d.pacing.deferred:
		return false
	case d.pending == 0 || d.decided:
		return true
	case d.best == accepted && !d.onEnqueue:
		return true
	}
	// The answer returns the publisher's credit, so it waits until pacing has withheld its share.
	return d.routed && (d.best == accepted || d.settled || abandoned == SettledEarly)
}

// rejectMalformed is the end of a message that can't be read. The outcome says what is wrong; the link lives on.
func (d *Delivery) rejectMalformed(err error, b *endpoint.Batch) {
	d.abort(rejected, amqp.Errorf(amqp.ErrCondDecodeError, "the message can't be read: %v", err), b)
}

// scan looks at the head of the message and prepares what goes out to clients and the store.
func (d *Delivery) scan(s *amqp.Sections) error {
	if d.format != wire.FormatAMQP {
		d.bare, d.body = d.msg.Bytes(), d.msg.Bytes()
		return nil
	}
	if err := scanHead(s, d.msg.Bytes()); err != nil {
		return err
	}
	d.bare, d.body = d.msg.Bytes(), s.Tail()
	// Delivery annotations are for the next node only (3.2.2), which is this one.
	edit := amqp.Edit{DropDeliveryAnnotations: true, MessageAnnotations: wire.RemoveReserved(s)}
	if !s.Has(amqp.SectionDeliveryAnnotations) && edit.MessageAnnotations == nil {
		return nil
	}
	head, err := edit.AppendHead([]byte{}, s)
	if err == nil {
		d.head, d.bare = head, d.body
	}
	return err
}

// encodeRemoteHead makes what other nodes get in front, if they need to know nothing but the address and, unless it is nil, a note that all have alike.
func (d *Delivery) encodeRemoteHead(s *amqp.Sections, to, note *amqp.Change) (err error) {
	d.remotePath = note
	if note == nil {
		d.remoteHead, err = d.encodeHead(s, *to)
	} else {
		d.remoteHead, err = d.encodeHead(s, *to, *note)
	}
	return err
}

// ensureRemoteHead does so for a message that was scanned when no other node wanted it, or when the ways were others.
func (d *Delivery) ensureRemoteHead(to, note *amqp.Change) error {
	if d.remoteHead != nil && d.remotePath == note {
		return nil
	}
	return d.encodeRemoteHead(nil, to, note)
}

// encodeHead is what another node gets in front of behind, with delivery annotations for it; s may be nil.
func (d *Delivery) encodeHead(s *amqp.Sections, notes ...amqp.Change) ([]byte, error) {
	if d.format != wire.FormatAMQP {
		size := len(d.body)
		if d.stream != nil {
			size = 0 // see unwrapStream
		}
		return wire.AppendWrapper(nil, d.format, size, notes...), nil
	}
	if s == nil {
		s = &amqp.Sections{}
		if err := scanHead(s, d.msg.Bytes()); err != nil {
			return nil, err
		}
	}
	edit := amqp.Edit{DropDeliveryAnnotations: true, DeliveryAnnotations: notes}
	if d.head != nil { // scan has changed the annotations
		edit.MessageAnnotations = wire.RemoveReserved(s)
	}
	return edit.AppendHead(nil, s)
}

// scanHead scans what is in front of the bare message, of a whole message, and finds all that is wrong with it: what is taken must be
// sound where a router or a waypoint has to read or to change it later. The bare message is checked where its publisher is (amqp.CheckMessage).
func scanHead(s *amqp.Sections, payload []byte) error {
	complete, err := s.ScanHead(payload)
	if err == nil && !complete {
		err = s.Scan(payload) // there is no body, or the head is cut short
	}
	if err != nil {
		return err
	}
	if _, err := s.Header(); err != nil {
		return err
	}
	for _, x := range []amqp.Section{amqp.SectionDeliveryAnnotations, amqp.SectionMessageAnnotations} {
		entries := s.Map(x)
		for entries.Next() {
		}
		if err := entries.Err(); err != nil {
			return err
		}
	}
	return nil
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
