package meta

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/waypoint/rpc"
)

// What routers that were cut off have let past new subscriptions is told to their subscribers: with the answer to the attach,
// and by a notice to the router that has the link whenever more is known. A notice that gets lost is made up for by the next
// session of that router.

// tellMissed notifies the router that has, or had last, a subscription's link. Meta does not know where a queue's
// consumers are, so for a queue it notifies every router.
func (r *reign) tellMissed(s *Subscription) {
	if !s.Identity.Queue {
		r.seats[s.Holder].sendMissed(s)
		return
	}
	for _, t := range r.seats {
		t.sendMissed(s)
	}
}

// sendMissed sends a subscription's gap, if it has one, to a connected router. t may be nil.
func (t *seat) sendMissed(s *Subscription) {
	if t == nil || t.session == nil || len(s.Gaps) == 0 {
		return
	}
	t.session.Send(&rpc.PartitionLossUpdate{Sub: s.ID, Loss: s.Missed(), AckedLoss: s.Heard})
	t.session.Flush()
}

// hear notes what a subscriber has heard of.
func (r *reign) hear(q *request, in *rpc.AckLossRequest) {
	r.do(&heard{in.Sub, in.Loss}, func(Outcome) {
		r.answer(q, nil)
		if s := r.m.sub(in.Sub); s != nil {
			r.tellMissed(s)
		}
	})
}

// missedBy lists the subscriptions that any incarnation of a router may have let messages past.
func (m *Machine) missedBy(router string) (list []*Subscription) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for h, ids := range m.gapsOf {
		if h.Router == router {
			for id := range ids {
				list = append(list, m.subs[id])
			}
		}
	}
	return list
}

// missedAt lists the subscriptions with a gap that a router must know of: those that it has or had a link to, and all
// queues.
func (m *Machine) missedAt(h Holder) (list []*Subscription) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for id := range m.held[h] {
		if s := m.subs[id]; len(s.Gaps) > 0 {
			list = append(list, s)
		}
	}
	queues := map[uint64]*Subscription{}
	for _, ids := range m.gapsOf {
		for id := range ids {
			if s := m.subs[id]; s.Identity.Queue {
				queues[id] = s
			}
		}
	}
	return slices.AppendSeq(list, maps.Values(queues))
}

// missed sums up what subscriptions may have missed, and counts those for which that is not known yet.
func (m *Machine) missed() (atMost uint64, unknown int) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, s := range m.subs {
		sum := s.Missed()
		atMost += sum.AtMost
		if sum.Unknown > 0 {
			unknown++
		}
	}
	return atMost, unknown
}
