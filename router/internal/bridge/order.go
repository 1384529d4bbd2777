package bridge

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// A forwarding rule has many messages in flight, and none may overtake an earlier one of its address that is refused. So
// each names the one before it, and the target refuses it unless it has taken that one. After a refusal the whole rule
// rewinds, as in go-back-N:
//
//  1. It drains the source's credit, and waits for the outcomes of the messages in flight.
//  2. It releases the messages that the target has not taken, all at once.
//  3. After a pause it asks for one message, which is the oldest. Its window doubles with each round trip.

// chains has the messages of each address that the target has yet to take, oldest first. No list is empty.
type chains map[string][]*message

// add returns the model.Stamp.After of a message that the source has just sent.
func (c chains) add(m *message) (after uint64) {
	chain := c[m.address]
	if len(chain) > 0 {
		last := &chain[len(chain)-1].stamp
		after = last.Checksum
		if m.stamp.Generation == last.Generation && m.stamp.Number <= last.Number {
			// The source may be repeating a message that the target has. To follow that one would prove nothing.
			return after
		}
	}
	c[m.address] = append(chain, m)
	return after
}

// remove forgets a message that will not come again.
func (c chains) remove(m *message) {
	chain := c[m.address]
	switch i := slices.Index(chain, m); {
	case i < 0:
	case len(chain) == 1:
		delete(c, m.address)
	case i == 0:
		c[m.address] = chain[1:] // the usual case needs no copy
	default:
		c[m.address] = slices.Delete(chain, i, i+1)
	}
}

// isRewinding reports whether a forwarding rule has messages that it has yet to release.
func (r *relay) isRewinding() bool { return r.forwarder != nil && len(r.deferredOutcomes) > 0 }

// rewindLocked keeps a message for the end of a rewind, which it begins if necessary.
func (r *relay) rewindLocked(m *message, b *endpoint.Batch) {
	if !r.isRewinding() {
		r.draining = r.source.Drain(b)
	}
	r.deferredOutcomes = append(r.deferredOutcomes, deferredOutcome{m.ref, amqp.Released{}})
}

// finishRewindLocked ends a rewind once no message is on its way from the source or to the target.
func (r *relay) finishRewindLocked() {
	// A relay that stops has revoked its credit, but may still get messages.
	sourceIsQuiet := r.credit == 0 && !r.draining && r.stopped == nil
	if r.isRewinding() && sourceIsQuiet && r.unsettled == len(r.deferredOutcomes) {
		r.sendReturnsLocked()
		clear(r.forwarder.chains)
		r.window = 1
	}
}
