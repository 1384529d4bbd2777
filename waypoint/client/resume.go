package client

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// claim takes what the client says before the shard is joined. What it has decided about is held, with its outcome, as if it had come on this
// link; the attach is answered when that is committed. What it may have released goes out again anyway.
func (s *Subscription) claim() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.req.Unsettled {
		h := c.Handle
		if h.Shard != s.shard.id || h.Seq == 0 || len(s.held) == rpc.MaxUnackedPerMessage {
			continue
		}
		d := &delivery{sub: s, seq: h.Seq, msg: &rpc.Deliver{Seq: h.Seq, Attempts: h.Count}, claimed: true}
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
		if before := s.held[h.Seq]; before != nil && before.outcome.State != rpc.Modified {
			continue // an earlier attempt failed; this one counts
		}
		s.held[h.Seq] = d
		s.settle(d, c.State)
	}
	s.req.Unsettled = nil
	s.undecided = slices.DeleteFunc(s.undecided, func(seq uint64) bool { return s.held[seq] != nil })
	slices.Sort(s.undecided)
	s.undecided = slices.Compact(s.undecided)
	s.undecided = s.undecided[:min(len(s.undecided), rpc.MaxUnackedPerMessage)]
	s.claimed = len(s.held)
}

// known takes the leader's word of what the client is undecided about.
func (s *Subscription) known(seqs []uint64) {
	s.undecided = nil
	for _, seq := range seqs {
		s.info.Undecided = append(s.info.Undecided, store.Handle{Shard: s.shard.id, Seq: seq})
	}
}

// greet has the attach answered, once all that the client had decided about is committed.
func (s *Subscription) greet() {
	if s.claimed == 0 && s.phase == attached && !s.greeted {
		s.owed.attached = true
	}
}
