package bridge

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// This file keeps the messages of a forwarding rule in order. The rule's relay receives messages from one cluster (the source)
// and sends them to another (the target), with many messages in flight. If the target refuses a message, no later message of the
// same address may overtake it. Each message therefore names its predecessor in Stamp.After, and the target refuses a message
// whose predecessor it has not accepted. After a refusal the whole rule rewinds, as in go-back-N:
//  1. The relay drains the source's credit, and waits for the outcomes of the messages in flight.
//  2. The relay releases all messages that the target has not accepted, at once.
//  3. After a pause, the relay grants credit for one message, and the source resends the oldest. The window then doubles with
//     each round trip.
//
// For example, messages 1 to 5 of an address are in flight, and the target refuses 3 because a backlog is full. The target then
// refuses 4 and 5 as out of order. The relay releases 3 to 5, and requests 3 again after a pause of 100 ms.

// chains holds, for each address, the messages that the target has not accepted yet, oldest first. No list is empty.
type chains map[string][]*message

// add appends a message that the source has just sent to the chain of its address, unless the message may be a resend. It returns
// the value for the message's Stamp.After: the checksum of the chain's previous last message, or 0 if the chain was empty.
func (c chains) add(m *message) (after uint64) {
	chain := c[m.address]
	if len(chain) > 0 {
		last := &chain[len(chain)-1].stamp
		after = last.Checksum
		if m.stamp.Generation == last.Generation && m.stamp.Number <= last.Number {
			// m may be a resend of a message that the target already has, so m must not become a predecessor. Suppose that the
			// chain ends at 5, and the source resends 2 and then sends 6. If 6 named 2 as its predecessor, the target would
			// accept 6 even after refusing 5.
			return after
		}
	}
	c[m.address] = append(chain, m)
	return after
}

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

// isRewinding reports whether a forwarding rule holds messages that wait to be released at the end of a rewind.
func (r *relay) isRewinding() bool { return r.forwarder != nil && len(r.deferredOutcomes) > 0 }

// rewindLocked defers the release of m until the end of the rewind, and begins a rewind if necessary.
func (r *relay) rewindLocked(m *message, b *endpoint.Batch) {
	if !r.isRewinding() {
		r.draining = r.source.Drain(b)
	}
	r.deferredOutcomes = append(r.deferredOutcomes, deferredOutcome{m.ref, amqp.Released{}})
}

// finishRewindLocked ends a rewind once no message is in flight from the source or to the target.
func (r *relay) finishRewindLocked() {
	// The source is quiet if it can send no more messages. A stopping relay cannot be sure of that: it may have set the credit to
	// 0 without a drain, so messages may still arrive.
	sourceIsQuiet := r.credit == 0 && !r.draining && r.stopped == nil
	if r.isRewinding() && sourceIsQuiet && r.unsettled == len(r.deferredOutcomes) {
		r.sendDeferredOutcomesLocked()
		clear(r.forwarder.chains)
		r.window = 1
	}
}
