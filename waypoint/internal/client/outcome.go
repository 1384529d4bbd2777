package client

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Outcome implements store.Subscription. It ignores non-terminal states and unknown deliveries.
func (s *subscription) Outcome(h store.Handle, state amqp.DeliveryState) {
	s.mu.Lock()
	defer s.mu.Unlock()
	d := s.unsettled(h)
	if d == nil {
		if _, ok := s.superseded[h]; ok && (state == nil || amqp.IsOutcome(state)) {
			delete(s.superseded, h)
			s.reportSettled(h)
		}
		return
	}
	if state == nil {
		s.settleUncounted(d, s.defaultOutcome())
	} else if !s.settle(d, state) {
		return
	}
	s.shard.markDirty(s)
}

// Oversized implements store.Subscription. The message's counts do not change.
func (s *subscription) Oversized(h store.Handle, size, limit uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if d := s.unsettled(h); d != nil {
		s.settle(d, amqp.Modified{UndeliverableHere: true})
		d.outcome.Flags |= rpc.FlagOversized
		d.outcome.Size, d.outcome.Limit = size, limit
		s.shard.markDirty(s)
	}
}

// unsettled returns the delivery that h names, or nil unless it waits for the consumer's outcome.
func (s *subscription) unsettled(h store.Handle) *delivery {
	if d := s.unacked[h.Seq]; d != nil && d.attempts == h.Count && d.outcome == nil && d.delivered {
		return d
	}
	return nil
}

// supersede ends a delivery whose message the leader has sent again without waiting for its outcome, as it does after a seek.
// The outcome no longer matters, so it counts as committed as soon as the consumer has given it.
func (s *subscription) supersede(d *delivery) {
	switch {
	case d.resumed:
		s.resumedPending--
		s.maybeAnswerAttach()
	case !d.delivered:
		if i := slices.Index(s.waiting, d); i >= 0 {
			s.waiting = slices.Delete(s.waiting, i, i+1)
			s.received--
			s.shard.markDirty(s)
		}
	case d.outcome != nil:
		s.reportSettled(s.handle(d))
	case s.superseded == nil:
		s.superseded = map[store.Handle]struct{}{s.handle(d): {}}
	default:
		s.superseded[s.handle(d)] = struct{}{}
	}
	if d.outcome == nil {
		s.releaseUndelivered(d) // frees its memory; the leader ignores the outcome
	}
}

func (s *subscription) reportSettled(h store.Handle) {
	if s.phase == attached {
		s.pending.settled = append(s.pending.settled, h)
		s.shard.markReady(s)
	}
}

// settleUncounted settles a delivery with an outcome that the consumer did not choose for it. Such an outcome may raise
// the delivery-count, but does not count toward max-deliveries.
func (s *subscription) settleUncounted(d *delivery, state amqp.DeliveryState) {
	s.settle(d, state)
	if d.outcome.Flags&rpc.FlagFailed != 0 {
		d.outcome.Flags |= rpc.FlagUncounted
	}
}

// settle queues a delivery's outcome for the leader and releases its payload. It returns false if state is not
// terminal.
func (s *subscription) settle(d *delivery, state amqp.DeliveryState) bool {
	o := rpc.OutcomeItem{Seq: d.seq, Attempts: d.attempts, GapVersion: d.gap}
	switch v := state.(type) {
	case amqp.Accepted:
		o.State = rpc.Accepted
	case amqp.Released:
		o.State = rpc.Released
	case amqp.Rejected:
		o.State = rpc.Rejected
		if v.Error != nil {
			o.Encoded = encodeOutcome(v)
		}
	case amqp.Modified:
		o.State = rpc.Modified
		if v.DeliveryFailed {
			o.Flags |= rpc.FlagFailed
		}
		if v.UndeliverableHere {
			o.Flags |= rpc.FlagUndeliverable
		}
		if len(v.MessageAnnotations) > 0 {
			o.Encoded = encodeOutcome(v)
		}
	default:
		return false
	}
	if d.overdue && (o.State == rpc.Modified || o.State == rpc.Released) {
		o.Flags |= rpc.FlagOverdue
	}
	d.outcomeBuf, d.outcome = o, &d.outcomeBuf
	s.unsent = append(s.unsent, d)
	if n := d.size.Swap(0); n != 0 {
		s.free(n)
	}
	if d.tail != nil {
		d.tail.end()
	}
	return true
}

// releaseUndelivered returns a delivery that the consumer has not seen to the shard.
func (s *subscription) releaseUndelivered(d *delivery) {
	d.msg = nil
	d.gap = 0 // the subscriber has not seen the gap either
	s.settle(d, amqp.Released{})
}

// encodeOutcome returns the AMQP encoding of an outcome, or nil if it is too large to store.
func encodeOutcome(state amqp.DeliveryState) []byte {
	b := amqp.AppendState(nil, state)
	if len(b) > rpc.MaxOutcomeBytes {
		return nil
	}
	return b
}

// maybeSeen is the outcome of a delivery that the consumer may have seen and gave no outcome for (G4).
var maybeSeen = amqp.Modified{DeliveryFailed: true}

// defaultOutcome returns the source's default outcome, or maybeSeen if the source has none.
func (s *subscription) defaultOutcome() amqp.DeliveryState {
	switch o := s.req.Source.DefaultOutcome.(type) {
	case amqp.Accepted, amqp.Rejected, amqp.Released, amqp.Modified:
		return o
	}
	return maybeSeen
}
