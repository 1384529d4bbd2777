package meta

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/waypoint/rpc"
)

// lossService records the publishes that partitioned routers did not store, and which of these losses the subscribers
// have acknowledged.
//
// A subscriber learns of its loss from the response to its attach, and from a notice to its router whenever the loss
// changes. Notices are sent again when a router opens a session, so a lost notice is harmless.
type lossService struct {
	*env
	leases *leaseTable
	queues *queueService
}

// tellMissed notifies the router that has, or had last, a subscription's link. Meta does not know where a queue's
// consumers are, so for a queue it notifies every router.
func (lt *leaseTable) notifyLoss(s *Subscription) {
	if !s.Identity.Queue {
		lt.routers[s.Holder].sendMissed(s)
		return
	}
	for _, t := range lt.routers {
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
func (lo *lossService) ack(q *request, in *rpc.AckLossRequest) {
	lo.proposer.add(&heard{in.Sub, in.Loss}, func(Outcome) {
		q.respond(nil)
		if s := lo.machine.sub(in.Sub); s != nil {
			lo.leases.notifyLoss(s)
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
