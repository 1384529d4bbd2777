package client

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// resume processes the unsettled deliveries of a resuming link (AMQP 2.6.13), before the link joins its shard. A
// delivery with a terminal outcome is recorded as if it had arrived on this link, and the attach is answered once that
// outcome is committed. A released one needs nothing, because it is redelivered anyway.
func (s *subscription) resume() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.req.Unsettled {
		s.recovery = max(s.recovery, c.Handle.Recovery) // checkRecovery compares it with the shard's
	}
	// The outcome of a delivery does not settle a later one that the consumer has received and not decided, as after a seek.
	pending := map[store.Handle]uint32{} // the highest count of each undecided message
	message := func(h store.Handle) store.Handle { h.Count = 0; return h }
	for _, c := range s.req.Unsettled {
		if c.State == nil {
			pending[message(c.Handle)] = max(pending[message(c.Handle)], c.Handle.Count)
		}
	}
	for _, c := range s.req.Unsettled {
		h := c.Handle
		if h.Count < pending[message(h)] {
			continue
		}
		if h.Shard != s.shard.id || h.Recovery != s.recovery || h.Seq == 0 || len(s.unacked) == rpc.MaxUnackedPerMessage {
			continue
		}
		d := &delivery{sub: s, seq: h.Seq, attempts: h.Count, resumed: true}
		switch o := c.State.(type) {
		case amqp.Accepted, amqp.Rejected:
		case amqp.Modified:
			if !o.DeliveryFailed && !o.UndeliverableHere && len(o.MessageAnnotations) == 0 {
				continue
			}
		case nil:
			s.undecided = append(s.undecided, h.Seq)
			continue
		default:
			continue
		}
		if before := s.unacked[h.Seq]; before != nil && before.outcome.State != rpc.Modified {
			continue // only the outcome of a failed earlier attempt is superseded
		}
		s.unacked[h.Seq] = d
		s.settle(d, c.State)
	}
	s.req.Unsettled = nil
	s.undecided = slices.DeleteFunc(s.undecided, func(seq uint64) bool { return s.unacked[seq] != nil })
	slices.Sort(s.undecided)
	s.undecided = slices.Compact(s.undecided)
	s.undecided = s.undecided[:min(len(s.undecided), rpc.MaxUnackedPerMessage)]
	s.resumedPending = len(s.unacked)
}

// setUndecided records which of the undecided deliveries the leader still has pending.
func (s *subscription) setUndecided(seqs []uint64) {
	s.undecided = nil
	for _, seq := range seqs {
		s.info.Undecided = append(s.info.Undecided, store.Handle{Shard: s.shard.id, Seq: seq, Recovery: s.recovery})
	}
}

// maybeAnswerAttach schedules Consumer.Attached once all resumed outcomes are committed.
func (s *subscription) maybeAnswerAttach() {
	if s.resumedPending == 0 && s.phase == attached && !s.attachAnswered {
		s.pending.attached = true
	}
}
