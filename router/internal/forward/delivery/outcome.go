package delivery

import (
	"strings"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
)

// A router may send copies of one message to several receivers, and also pass the message to the store. This file combines their
// answers into the one outcome that the message's sender (the Origin) gets.
//
// The outcome normally returns one unit of the sender's credit. The exception is a "paced" topic message, which keeps the credit
// until a subscriber takes the message, so that a fast publisher slows down (pacing.go).

// Kind summarizes the outcomes of a message's copies. A higher value overrides a lower value.
type Kind uint8

// The kinds of results. Aborted and Unknown are not AMQP outcomes, and are reported only to an Origin.
const (
	NoReceiver Kind = iota // the address has no receivers
	Released               // no receiver took the message
	Modified               // a receiver may have seen the message
	Rejected
	Accepted

	Aborted // the sender aborted the transfer
	Unknown // the message may or may not be stored, and the sender waits for an outcome
)

// KindOf classifies an outcome, and returns the error of a rejection.
func KindOf(state amqp.DeliveryState) (Kind, *amqp.Error) {
	switch s := state.(type) {
	case amqp.Accepted:
		return Accepted, nil
	case amqp.Rejected:
		return Rejected, s.Error
	case amqp.Modified:
		return Modified, nil
	}
	return Released, nil
}

// Result is what an Origin learns about its message.
type Result struct {
	Ref   endpoint.DeliveryRef // the zero value if the sender waits for no outcome
	Err   *amqp.Error          // set if Kind is Rejected
	exact amqp.DeliveryState   // the outcome from the single consumer of an anycast message, or nil
	Kind  Kind

	// Interim means that the message has made progress, and that another result follows. Interim results go to another router, or
	// to the origin of a flush marker (a probe that follows earlier copies; see NewMarker), but never to a client.
	Interim    bool
	Decided    bool // this router or the store decided the outcome, not a receiver
	Unselected bool // the selector of a subscriber or of a stored subscription did not match
	Buffered   bool // accepted because a copy is queued, but no subscriber has taken one yet

	// OriginShared means that Delivery.Origin has been called, so other code may still refer to the Origin, which must not be
	// reused for another message.
	OriginShared bool
}

// State returns the outcome as a delivery state (3.4).
func (r *Result) State() amqp.DeliveryState {
	switch {
	case r.exact != nil:
		return r.exact
	case r.Kind == Accepted:
		return amqp.Accepted{}
	case r.Kind == Rejected:
		return amqp.Rejected{Error: r.Err}
	case r.Kind == Modified:
		return amqp.Modified{DeliveryFailed: true}
	}
	return amqp.Released{}
}

// outcome merges the results of a delivery's parts into a single outcome. A part is unfinished work that can affect the outcome:
// the distributor (the goroutine that makes the copies), the store, a streamed message that is still arriving, and each copy
// whose receiver's answer counts.
//
// The outcome of a stored message is the store's result. Any other message is accepted as soon as one copy is accepted. With
// Envelope.OnEnqueue that happens when the copy is enqueued, and otherwise (end to end) when the receiver accepts the copy. If no
// copy is accepted, the highest Kind wins: two released copies and one rejected copy make the outcome rejected.
type outcome struct {
	pending int // unfinished parts

	err   *amqp.Error        // the error that came with best
	exact amqp.DeliveryState // the outcome of an anycast message's consumer, or nil
	best  Kind

	storing    bool // the store's result is outstanding
	routed     bool // the distributor has created all copies
	decided    bool // the outcome is final, whatever the copies report
	reported   bool // the origin has received a result
	unselected bool // a selector did not match the message

	abandoned atomic.Uint32 // an Abandonment; may be read without the lock
}

// merge adds the result of one part. Among results of the same kind, the first wins.
func (o *outcome) merge(kind Kind, err *amqp.Error) {
	isOpen := !o.decided || kind == Aborted
	if kind > o.best && isOpen {
		o.best = kind
		o.err = err
	}
}

// AddPart adds a part, which the caller must end with Finish or FinishCopy.
func (d *Delivery) AddPart() {
	d.mu.Lock()
	d.outcome.pending++
	d.mu.Unlock()
}

// Finish ends a part with an outcome.
func (d *Delivery) Finish(kind Kind, err *amqp.Error, b *endpoint.Batch) {
	d.mu.Lock()
	d.outcome.merge(kind, err)
	d.finishAndUnlock(b)
}

// FinishCopy ends the part of a copy with its receiver's outcome. The caller holds no lock.
func (d *Delivery) FinishCopy(from Receiver, state amqp.DeliveryState, b *endpoint.Batch) {
	kind, err := KindOf(state)
	d.mu.Lock()
	d.outcome.merge(kind, truncateReason(err))
	if d.balancer != nil {
		// An anycast message (to a balanced or closest address) has one consumer, whose outcome goes to the publisher unchanged.
		d.outcome.exact = state
	}
	d.finishAndUnlock(b)
	if d.balancer != nil {
		d.balancer.Finished(from, d, b)
	}
}

// Record merges the outcome of a copy that needs no part, because the outcome is known at once.
func (d *Delivery) Record(kind Kind, b *endpoint.Batch) {
	d.mu.Lock()
	d.outcome.merge(kind, nil)
	d.advanceAndUnlock(b)
}

// Retract replaces the outcome accepted by a rejection, unless the origin already has its result. A copy that is accepted later
// still overrides the rejection. Use Retract only while the distributor is at work or a stream is arriving, because it does not
// report the outcome itself.
func (d *Delivery) Retract(err *amqp.Error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if o := &d.outcome; !o.reported && o.best == Accepted {
		o.best = Rejected
		o.err = err
	}
}

// MarkUnselected records that a subscriber's selector did not match.
func (d *Delivery) MarkUnselected() {
	d.mu.Lock()
	d.outcome.unselected = true
	d.mu.Unlock()
}

// Distributed ends the distributor's part and reference, after all copies have been created.
func (d *Delivery) Distributed(b *endpoint.Batch) {
	d.mu.Lock()
	d.releaseLocked()
	d.outcome.routed = true
	d.finishAndUnlock(b)
}

// Refuse is like Distributed for a message that gets no copies. kind and err become the final outcome.
func (d *Delivery) Refuse(kind Kind, err *amqp.Error, b *endpoint.Batch) {
	d.mu.Lock()
	d.releaseLocked()
	// If the message is a stream that is still arriving from another router, end the stream's part, so that the router gets the
	// outcome at once. A client gets the outcome only after sending the rest of the message (stream.go).
	if d.source.fromRouter && d.endStreamLocked() {
		d.outcome.pending--
	}
	d.outcome.merge(kind, err)
	d.outcome.decided = true
	d.finishAndUnlock(b)
}

// AwaitStore adds the store's part, which FinishStore ends. The store's result then decides the outcome.
func (d *Delivery) AwaitStore() {
	d.mu.Lock()
	d.outcome.storing = true
	d.outcome.pending++
	d.mu.Unlock()
}

// FinishStore ends the store's part with its result.
func (d *Delivery) FinishStore(result store.Result) {
	if result.Taken {
		d.MarkTaken(nil)
	}
	d.mu.Lock()
	o := &d.outcome
	o.storing = false
	switch result.Kind {
	case store.Committed:
		o.merge(Accepted, nil)
	case store.Rejected:
		// The store's rejection overrides any copy that was accepted, because the message is not stored.
		o.best = Rejected
		o.err = result.Err
		o.decided = true
	case store.Unmatched:
		// No stored subscription selected the message, so the copies for non-durable subscribers decide the outcome.
		o.unselected = o.unselected || !result.Unrouted
	case store.Forwarded:
		// This router is an edge, whose "store" passes messages to the interior router. Merge the interior router's outcome with
		// the outcomes of the local copies.
		if result.Exclusive {
			o.exact = result.State
		}
		o.merge(KindOf(result.State))
	case store.Unknown:
		// The message may or may not be stored, so any outcome might be wrong, and a waiting sender gets Unknown. A sender that
		// has already settled needs no outcome, so its delivery ends normally and returns the credit.
		if !d.source.settled && o.abandoned.Load() == NotAbandoned {
			o.merge(Unknown, nil)
		}
		o.decided = true
	}
	d.finishAndUnlock(nil)
}

// ReportProgress gives the origin an interim result, unless the final result has been reported.
func (d *Delivery) ReportProgress(b *endpoint.Batch) {
	d.mu.Lock()
	from := d.source
	d.mu.Unlock()
	if from.origin != nil {
		from.origin.Settle(Result{Ref: from.ref, Interim: true}, b)
	}
}

func (d *Delivery) finishAndUnlock(b *endpoint.Batch) {
	d.outcome.pending--
	d.advanceAndUnlock(b)
}

// advanceAndUnlock acts on a change of d's state, and unlocks d.mu. It lets pacing end if the message no longer has to hold its
// publisher's credit, and reports the outcome to the origin once isOutcomeReadyLocked allows that. If the reported result is
// interim because the message is still paced, the call in which pacing ends reports the final result.
func (d *Delivery) advanceAndUnlock(b *endpoint.Batch) {
	o := &d.outcome
	pacingEnded := d.pacing.advance(o, b)
	// If d is a bundle that was split into single messages, those that are paced count as taken when the bundle's pacing ends.
	if messages := d.pacing.split; pacingEnded && messages != nil {
		d.pacing.split = nil
		defer messages.markTaken(b) // deferred, because markTaken must not run under d.mu
	}
	d.updateThrottleLocked()
	isFirst := !o.reported && d.isOutcomeReadyLocked()
	o.reported = o.reported || isFirst
	if o.reported {
		d.pacing.withholdCredit()
	}
	from := d.source.origin
	if isDue := isFirst || (o.reported && pacingEnded); !isDue || from == nil {
		d.mu.Unlock()
		return
	}
	result := d.resultLocked()
	if !result.Interim {
		d.source.index.remove(d.source.ref)
		d.source.origin = nil
		d.source.ref = endpoint.DeliveryRef{}
		d.source.index = nil
	}
	d.mu.Unlock()
	from.Settle(result, b)
}

// isOutcomeReadyLocked reports whether the origin may get its outcome now. The cases are in order of precedence.
func (d *Delivery) isOutcomeReadyLocked() bool {
	o := &d.outcome
	abandoned := o.abandoned.Load()
	switch {
	case o.best == Aborted || o.best == Unknown:
		// These two kinds are not AMQP outcomes, and override the result of any copy, so tell the origin at once.
		return true
	case d.stream != nil && d.stream.arriving:
		// A client may miss an outcome that arrives before the client has sent the last byte (stream.go).
		return false
	case abandoned == Canceled:
		// The sender has given up on the message and settled it (abandon.go), so it needs only its credit back.
		return true
	case o.storing || d.pacing.deferred:
		// Wait for the store, because its result can override the results of the copies (G1). Also wait if the Pacer has deferred
		// the outcome, in order to slow down a publisher whose paced messages use too many bytes.
		return false
	case o.pending == 0 || o.decided:
		// No remaining part can change the outcome.
		return true
	case o.best == Accepted && !d.OnEnqueue:
		// A receiver has accepted an end-to-end message. No later outcome can override accepted, and such a message is never
		// paced, so there is no reason to wait.
		return true
	}
	// The unfinished parts no longer matter if a copy is accepted or the sender has already settled. Even then, wait until all
	// copies are made: reporting the outcome returns the sender's credit unless the message is paced, and that is known only once
	// all copies exist.
	needsNoMoreResults := o.best == Accepted || d.source.settled || abandoned == SettledEarly
	return o.routed && needsNoMoreResults
}

func (d *Delivery) resultLocked() Result {
	o := &d.outcome
	r := Result{Ref: d.source.ref, Kind: o.best, Err: o.err, exact: o.exact, Decided: o.decided, Unselected: o.unselected}
	r.OriginShared = d.source.shared
	if copiesInFlight := o.routed && !o.decided && o.pending > 0; copiesInFlight && r.Kind == NoReceiver {
		// No receiver has answered yet, so o.best still has its initial value, NoReceiver. But copies are in flight, and the
		// sender does not wait for their results. Report accepted, so that the message is not counted as having had no receivers.
		r.Kind = Accepted
	}
	if r.Kind == Accepted {
		// If the message came from another router and is still paced here, make the result interim. That router's transfer then
		// stays unsettled, so that the publisher's router keeps withholding the credit.
		r.Interim = d.source.fromRouter && d.pacing.on.Load()
		r.Buffered = d.OnEnqueue && !d.Taken()
	}
	return r
}

// maxReasonBytes bounds the description in a subscriber's rejection, because the rejection stays in memory until the other copies
// have finished.
const maxReasonBytes = 1024

func truncateReason(err *amqp.Error) *amqp.Error {
	if err == nil || (len(err.Description) <= maxReasonBytes && err.Info == nil) {
		return err
	}
	short := &amqp.Error{Condition: err.Condition, Description: amqp.ShortenText(err.Description, maxReasonBytes)}
	// Drop Info except for the entry "reason". A bridge to an external broker needs that entry to tell a router's rejection from
	// a subscriber's.
	if reason, ok := err.Info["reason"].(string); ok && len(reason) <= maxReasonBytes {
		short.Info = map[amqp.Symbol]any{"reason": strings.Clone(reason)}
	}
	return short
}
