package storeclient

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// This file translates a consumer's outcomes (accepted, released, rejected or modified), and queues them for the shard's leader,
// which commits them. If an outcome may have had no effect, it is reported as unconfirmed (store.Consumer.Unconfirmed).

// Outcome implements store.Subscription. It ignores non-terminal states and unknown deliveries.
func (s *subscription) Outcome(h store.Handle, state amqp.DeliveryState) {
	if modified, ok := state.(amqp.Modified); ok {
		if _, err := modified.RetryDelay(time.Now().UnixMilli()); err != nil {
			// AMQP has no error response to an outcome, so the only way to report the error is to end the link (G11).
			s.terminate(string(amqp.ErrCondInvalidField), "in a modified outcome, "+err.Error())
			s.reportDetach(store.LinkDetach)
			return
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	d := s.deliveries.unsettled(h)
	if d == nil {
		// The delivery may be superseded, which means that the leader has already resent the message. The leader then no longer
		// needs the outcome, but the consumer still waits for an answer, so report the outcome as unconfirmed.
		if _, ok := s.deliveries.superseded[h]; ok && (state == nil || amqp.IsOutcome(state)) {
			delete(s.deliveries.superseded, h)
			s.ackTimeout.noteLateOutcome()
			s.recordsFreed()
			s.reportUnconfirmed(h)
		}
		return
	}
	if state != nil && !amqp.IsOutcome(state) {
		return
	}
	s.ackTimeout.noteOutcome(d) // must precede s.settle, which may start the ack-timeout of the next delivery
	if state == nil {
		// The consumer has settled without an outcome, so the source's default applies.
		s.settleUncounted(d, s.defaultOutcome())
	} else {
		s.settle(d, state)
	}
	s.shard.markDirty(s)
}

// Oversized implements store.Subscription. The message's delivery-count and failure count do not change.
func (s *subscription) Oversized(h store.Handle, size, limit uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if d := s.deliveries.unsettled(h); d != nil {
		s.gaps.unseen(d)
		s.settle(d, amqp.Modified{UndeliverableHere: true})
		d.outcome.Flags |= rpc.FlagOversized
		d.outcome.Size = size
		d.outcome.Limit = limit
		s.shard.markDirty(s)
	}
}

// supersede ends a delivery whose message the leader has resent without waiting for an outcome, as happens after a seek. The old
// delivery's outcome no longer matters, so it is reported as unconfirmed as soon as the consumer has settled.
func (s *subscription) supersede(d *delivery) {
	switch {
	case !d.delivered:
		// The consumer has not received d. Either d is in s.deliveries.waiting, or the link is holding d back because the
		// consumer let an earlier delivery of the message time out (ackTimeout.heldCopies). To cover the second case, release all
		// held copies to the leader.
		s.returnHeldCopies()
		// If d is still waiting, remove it. The consumer never sees d, so the credit that d used is available for the new
		// delivery.
		if i := slices.Index(s.deliveries.waiting, d); i >= 0 {
			s.deliveries.waiting = slices.Delete(s.deliveries.waiting, i, i+1)
			s.credit.received--
			s.shard.markDirty(s)
		}
	case d.outcome != nil:
		// The consumer has settled d and waits for a confirmation that will never come. The link is about to forget d, and will
		// then ignore the leader's acknowledgment of the outcome.
		s.reportUnconfirmed(s.handle(d))
	default:
		// The consumer has not settled d yet. When it does, Outcome reports d as unconfirmed.
		s.deliveries.addSuperseded(s.handle(d))
	}
	if d.outcome == nil {
		s.releaseUndelivered(d) // frees d's memory; the leader ignores the outcome
	}
}

func (s *subscription) reportUnconfirmed(h store.Handle) {
	if s.phase == attached {
		s.pending.unconfirmed = append(s.pending.unconfirmed, h)
		s.shard.markReady(s)
	}
}

// settleUncounted settles a delivery with an outcome that the consumer did not choose explicitly. Such an outcome may raise the
// delivery-count, but does not count toward max-deliveries.
func (s *subscription) settleUncounted(d *delivery, state amqp.DeliveryState) {
	s.settle(d, state)
	if d.outcome.Flags&rpc.FlagFailed != 0 {
		d.outcome.Flags |= rpc.FlagUncounted
	}
}

// settle queues a delivery's outcome for the leader. It returns false if state is not terminal.
func (s *subscription) settle(d *delivery, state amqp.DeliveryState) bool {
	o := rpc.OutcomeItem{Seq: d.seq, Attempts: d.attempts}
	switch v := state.(type) {
	case amqp.Accepted:
		o.State = rpc.Accepted
	case amqp.Released:
		o.State = rpc.Released
	case amqp.Rejected:
		o.State = rpc.Rejected
		if v.Error != nil {
			o.Encoded = encodeOutcome(v, s.outcomeLimit())
		}
	case amqp.Modified:
		setModified(&o, v, s.outcomeLimit())
	default:
		return false
	}
	o.Flags |= timeoutFlags(d, &o)
	if s.options.forwarder != 0 && o.Flags&rpc.FlagFailed != 0 {
		// The link belongs to a rule that forwards messages to another cluster. A failure of that connection is not the message's
		// fault, so it must not count toward max-deliveries.
		o.Flags |= rpc.FlagUncounted
	}
	if o.State != rpc.Accepted {
		// The delivery may have carried a gap report, which tells the consumer of messages that were lost in a network partition.
		// The consumer acknowledges that report only by accepting the delivery, so a later delivery must repeat the report.
		s.gaps.returned(d)
	}
	if len(o.Encoded) > smallOutcome && d.delivered {
		// The details (the outcome's error or annotations) stay in memory until the commit. The client chooses their size, so
		// charge the client's user for them (G7).
		d.outcomeSize = int32(len(o.Encoded))
		s.memory.acquire(int64(d.outcomeSize))
	}
	d.outcomeBuf = o
	d.outcome = &d.outcomeBuf
	s.gaps.settled(d)
	s.leader.unsent = append(s.leader.unsent, d)
	s.ackTimeout.advance()
	// Release the memory that is charged for the payload if the consumer never got the message, or if the link is ending.
	// Otherwise leave that to delivery.Release, because a client can settle a message after reading only the start, while the
	// router still holds the payload.
	if !d.delivered || s.phase >= deleting {
		s.free(d.size.Swap(0))
	}
	if d.tail != nil {
		d.tail.end()
	}
	return true
}

// requestCommit returns the deliveries that have an outcome which the leader has not answered yet, and asks the leader to commit
// these outcomes without delay.
func (s *subscription) requestCommit() (list []*delivery) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, d := range s.deliveries.unacked {
		if d.outcome != nil {
			list = append(list, d)
		}
	}
	if len(list) > 0 {
		s.leader.wantsCommit = true
		s.shard.markDirty(s)
	}
	return list
}

// isUnacked reports whether d is still in linkDeliveries.unacked. A delivery is removed when the leader answers its outcome, when
// the delivery is superseded, or when the link finishes.
func (d *delivery) isUnacked() bool {
	d.sub.mu.Lock()
	defer d.sub.mu.Unlock()
	return d.sub.deliveries.unacked[d.seq] == d
}

// setModified translates a modified outcome into o, with up to limit bytes of encoded annotations.
func setModified(o *rpc.OutcomeItem, m amqp.Modified, limit int) {
	o.State = rpc.Modified
	if m.DeliveryFailed {
		o.Flags |= rpc.FlagFailed
	}
	if m.UndeliverableHere {
		o.Flags |= rpc.FlagUndeliverable
	}
	if store.IsAbandoned(m) {
		o.Flags |= rpc.FlagAbandoned
	}
	o.Delay, _ = m.RetryDelay(time.Now().UnixMilli()) // ignore the error: Outcome has already refused a consumer's invalid delay
	if o.Delay != 0 {
		o.Flags |= rpc.FlagDelayed
	}
	// The delay applies to this retry only, so it must not be stored with the message.
	m = m.WithoutRetryDelay()
	if len(m.MessageAnnotations) > 0 {
		o.Encoded = encodeOutcome(m, limit)
	}
}

// smallOutcome is the size up to which the details of an outcome (its error or annotations) are not charged to the user.
const smallOutcome = amqp.ShortStateBytes

// releaseOutcome releases the memory that settle charged for the details of the outcome.
func (d *delivery) releaseOutcome() {
	if d.outcomeSize > 0 {
		d.sub.memory.release(int64(d.outcomeSize))
		d.outcomeSize = 0
	}
}

// releaseUndelivered returns a message that the consumer has not seen to the shard, by settling the delivery as released.
func (s *subscription) releaseUndelivered(d *delivery) {
	d.msg = nil
	s.settle(d, amqp.Released{})
}

// outcomeLimit returns the size in bytes to which an outcome's error or annotations are shortened. While s.memory is full, the
// limit is smallOutcome, so that the outcome needs no further charge.
func (s *subscription) outcomeLimit() int {
	if s.memory.full() {
		return smallOutcome
	}
	return rpc.MaxOutcomeBytes
}

// encodeOutcome returns the AMQP encoding of an outcome, shortened to about limit bytes.
func encodeOutcome(state amqp.DeliveryState, limit int) []byte {
	// Strip the annotations that Posthouse reserves for itself, because state may be the link's default outcome, which comes
	// unfiltered from the client's attach frame.
	state = amqp.WithoutReserved(state)
	if b := amqp.AppendState(nil, state); len(b) <= limit {
		return b
	}
	return amqp.AppendState(nil, amqp.ShortenState(state, limit))
}

// maybeSeen is the outcome for a delivery that the consumer may have seen, but gave no outcome for. It raises the delivery-count,
// so that the next consumer can recognize a possible duplicate (G4).
var maybeSeen = amqp.Modified{DeliveryFailed: true}

// defaultOutcome returns the source's default outcome, or maybeSeen if the source has none.
func (s *subscription) defaultOutcome() amqp.DeliveryState {
	switch o := s.req.Source.DefaultOutcome.(type) {
	case amqp.Accepted, amqp.Rejected, amqp.Released, amqp.Modified:
		return o
	}
	return maybeSeen
}
