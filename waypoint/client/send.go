package client

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// outcomeItems bounds the outcomes in one message.
const outcomeItems = 1000

// send sends what the link owes the leader. It is called by the shard's goroutine only.
func (s *Subscription) send(session *rpc.Session) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.phase == opening || s.phase == over {
		return
	}
	if s.in != session {
		s.attachTo(session)
	}
	s.sendOutcomes(session)
	if s.phase == leaving && !s.leaveSent {
		s.leaveSent = true
		session.Send(&pb.Detach{Sub: s.link.sub, Gen: s.link.gen})
	}
	if s.phase == leaving {
		return
	}
	s.fetch(session)
	credit := s.credit()
	limit, drain := s.used+credit, s.drain && credit > 0
	if limit != s.allowed || drain != s.draining {
		s.allowed, s.draining = limit, drain
		session.Send(&pb.Credit{Sub: s.link.sub, Gen: s.link.gen, Limit: limit, Drain: drain})
	}
}

// attachTo says in a new session what this router holds and takes. Outcomes that may have been lost with the session before are
// sent again.
func (s *Subscription) attachTo(session *rpc.Session) {
	s.in, s.sent = session, true
	s.used, s.leaveSent = 0, false
	s.refetch()
	credit := s.credit()
	s.allowed, s.draining = credit, s.drain && credit > 0
	held := make([]*pb.UnackedDelivery, 0, len(s.held))
	s.unsent = s.unsent[:0]
	for _, d := range s.held {
		held = append(held, &pb.UnackedDelivery{Seq: d.seq, Attempts: d.msg.Attempts, GapVersion: d.gap})
		if d.outcome != nil {
			s.unsent = append(s.unsent, d)
		}
	}
	slices.SortFunc(held, func(a, b *pb.UnackedDelivery) int { return cmp.Compare(a.Seq, b.Seq) })
	slices.SortFunc(s.unsent, func(a, b *delivery) int { return cmp.Compare(a.seq, b.seq) })
	parked := s.parkedHere()
	for len(held) > rpc.MaxUnackedPerMessage || len(parked) > rpc.MaxUnackedPerMessage {
		h, p := min(len(held), rpc.MaxUnackedPerMessage), min(len(parked), rpc.MaxUnackedPerMessage)
		session.Send(&pb.AttachPrefix{Sub: s.link.sub, Gen: s.link.gen, Unacked: held[:h], Parked: parked[:p]})
		held, parked = held[h:], parked[p:]
	}
	session.Send(&pb.Attach{Sub: s.link.sub, Gen: s.link.gen, Name: s.info.Name, Credit: credit, Drain: s.draining, Unacked: held, Parked: parked, InDoubt: s.undecided})
}

func (s *Subscription) sendOutcomes(session *rpc.Session) {
	for rest := s.unsent; len(rest) > 0; {
		n := min(len(rest), outcomeItems)
		m := &rpc.Outcome{Sub: s.link.sub, Gen: s.link.gen, Items: make([]rpc.OutcomeItem, n)}
		for i, d := range rest[:n] {
			m.Items[i] = *d.outcome
		}
		session.Send(m)
		s.shard.progress.outcomesSent.Store(true)
		rest = rest[n:]
	}
	clear(s.unsent)
	s.unsent = s.unsent[:0]
}
