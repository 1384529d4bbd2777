package client

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// Outcome tells how a delivery ended; the consumer hears of it again with Settled. A nil state is a delivery that was settled without an
// outcome: the source's default outcome applies (3.5.3). A state that is not terminal changes nothing; nor does an outcome of a delivery that is
// not held (any more).
func (s *Subscription) Outcome(h store.Handle, state amqp.DeliveryState) {
	s.mu.Lock()
	defer s.mu.Unlock()
	d := s.unsettled(h)
	if d == nil {
		return
	}
	if state == nil {
		s.settleUncounted(d, s.defaultOutcome())
	} else if !s.settle(d, state) {
		return
	}
	s.shard.markDirty(s)
}

// Oversized is the outcome of a delivery whose size exceeds the link's max-message-size. The message stays stored, with
// its counts unchanged, for other links.
func (s *Subscription) Oversized(h store.Handle, size, limit uint64) {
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
func (s *Subscription) unsettled(h store.Handle) *delivery {
	if d := s.held[h.Seq]; d != nil && d.msg.Attempts == h.Count && d.outcome == nil && d.told {
		return d
	}
	return nil
}

// settleUncounted settles a delivery with an outcome that the consumer did not choose for it. Such an outcome may raise
// the delivery-count, but does not count toward max-deliveries.
func (s *Subscription) settleUncounted(d *delivery, state amqp.DeliveryState) {
	s.settle(d, state)
	if d.outcome.Flags&rpc.FlagFailed != 0 {
		d.outcome.Flags |= rpc.FlagUncounted
	}
}

// settle notes the outcome of a delivery, to be sent. The payload is of no use any more.
func (s *Subscription) settle(d *delivery, state amqp.DeliveryState) bool {
	o := rpc.OutcomeItem{Seq: d.seq, Attempts: d.msg.Attempts, GapVersion: d.gap}
	switch v := state.(type) {
	case amqp.Accepted:
		o.State = rpc.Accepted
	case amqp.Released:
		o.State = rpc.Released
	case amqp.Rejected:
		o.State = rpc.Rejected
		if v.Error != nil {
			o.Encoded = extra(v)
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
			o.Encoded = extra(v)
		}
	default:
		return false
	}
	d.outcome = &o
	s.unsent = append(s.unsent, d)
	if n := d.size.Swap(0); n != 0 {
		s.free(n)
	}
	if d.rest != nil {
		d.rest.end()
	}
	return true
}

// giveBack returns a delivery that the consumer was never called for.
func (s *Subscription) giveBack(d *delivery) {
	d.msg = &rpc.Deliver{Seq: d.seq, Attempts: d.msg.Attempts}
	d.gap = 0 // nobody has heard of it
	s.settle(d, amqp.Released{})
}

// extra is the outcome as it came, unless that is too much to keep.
func extra(state amqp.DeliveryState) []byte {
	b := amqp.AppendState(nil, state)
	if len(b) > rpc.MaxOutcomeBytes {
		return nil
	}
	return b
}

// maybeSeen is the outcome of a delivery that the consumer may have seen and gave no outcome for (G4).
var maybeSeen = amqp.Modified{DeliveryFailed: true}

// defaultOutcome returns the source's default outcome, or maybeSeen if the source has none.
func (s *Subscription) defaultOutcome() amqp.DeliveryState {
	switch o := s.req.Source.DefaultOutcome.(type) {
	case amqp.Accepted, amqp.Rejected, amqp.Released, amqp.Modified:
		return o
	}
	return maybeSeen
}
