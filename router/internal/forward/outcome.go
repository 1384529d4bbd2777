package forward

import (
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
)

// outcome collects the results of a delivery's parts, and makes them one outcome. The parts are each copy, the store, an
// arriving stream, and the distributor. Delivery.mu guards it, except that abandoned may be read without the lock.
//
// The outcome of a stored message is the store's result. Any other message is accepted as soon as one copy is: when the
// copy is enqueued (routing.onEnqueue), or else when its receiver accepts it. If no copy is accepted, the highest outcome
// counts: rejected before modified before released.
type outcome struct {
	pending int // unfinished parts

	err  *amqp.Error        // belongs to best
	sole amqp.DeliveryState // the exact outcome of an anycast message's consumer, or nil
	best outcomeKind

	storing   bool // the store's result is outstanding
	routed    bool // the distributor has created all copies
	decided   bool // the outcome is final, whatever the copies report
	reported  bool // the origin has its outcome, or gets none
	filtered  bool // a subscriber's selector did not match
	unmatched bool // no subscription in the store selects the message

	abandoned atomic.Uint32 // an Abandonment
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

// merge adds the result of one part. Among results of the same kind, the first one counts.
func (o *outcome) merge(v outcomeKind, err *amqp.Error) {
	if v > o.best {
		o.best = v
		o.err = err
	}
}

// kind returns the outcome to report now.
func (o *outcome) kind() outcomeKind {
	copiesInFlight := o.routed && !o.decided && o.pending > 0
	if o.best == noReceiver && copiesInFlight {
		// The sender does not wait for their results. The message has receivers, and must not count as unrouted.
		return accepted
	}
	return o.best
}

// mergeStored adds the store's result. The caller deals with store.Unknown, which is no outcome.
func (o *outcome) mergeStored(result store.Result) {
	o.storing = false
	switch result.Kind {
	case store.Committed:
		o.merge(accepted, nil)
	case store.Rejected:
		// The store's rejection overrides any copy that was accepted, because the message is not stored.
		o.best = rejected
		o.err = result.Err
		o.decided = true
	case store.Unmatched:
		// The store has kept nothing, so the direct copies decide the outcome.
		o.unmatched = true
	case store.Forwarded:
		// This router is an edge. The interior router's outcome competes with those of the local copies.
		if result.Exclusive {
			o.sole = result.State
		}
		o.merge(outcomeKindOf(result.State))
	}
}

// abandon records that the sender has settled the delivery (abandon.go).
func (o *outcome) abandon(how Abandonment) {
	o.abandoned.Store(how)
	if how == Canceled {
		o.merge(released, nil)
	}
}

// pendingBesidesStore returns the number of unfinished parts other than the store's.
func (o *outcome) pendingBesidesStore() int {
	if o.storing {
		return o.pending - 1
	}
	return o.pending
}
