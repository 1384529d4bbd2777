package alarm

import (
	"iter"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// droppingFor is how long a subscription counts as dropping after its last drop.
const droppingFor = time.Minute

// droppingSet has the subscriptions whose limits have dropped messages recently, for the cluster's conditions.
type droppingSet struct {
	machine *shard.Machine
	recent  map[uint64]recentDrop // by subscription
	missed  map[uint64]uint64     // what each suspended subscription had missed at the last check
}

type recentDrop struct {
	name string // empty unless the subscription is Reportable
	at   time.Time
}

// newDroppingSet returns an empty set. What the subscriptions that are full have missed so far is not recent.
func newDroppingSet(machine *shard.Machine, full iter.Seq[uint64]) *droppingSet {
	s := &droppingSet{machine: machine, recent: map[uint64]recentDrop{}}
	s.missed = s.readMissed(full)
	return s
}

func (s *droppingSet) add(sub uint64, now time.Time) {
	drop, known := s.recent[sub]
	if !known {
		if cur, ok := s.machine.Cursor(sub); ok && Reportable(&cur) {
			drop.name = cur.Name
		}
	}
	drop.at = now
	s.recent[sub] = drop
}

// addSuspended adds those of the full subscriptions that have missed more messages. Those count as drops only when the
// subscription resumes, which may be never.
func (s *droppingSet) addSuspended(full iter.Seq[uint64], now time.Time) {
	before := s.missed
	s.missed = s.readMissed(full)
	for sub, n := range s.missed {
		if n > before[sub] {
			s.add(sub, now)
		}
	}
}

func (s *droppingSet) readMissed(subs iter.Seq[uint64]) map[uint64]uint64 {
	missed := map[uint64]uint64{}
	for sub := range subs {
		if cur, ok := s.machine.Cursor(sub); ok && cur.SuspendCause != 0 {
			missed[sub] = cur.Missed.Messages
		}
	}
	return missed
}

// names returns the names of the subscriptions, and forgets the drops that are no longer recent.
func (s *droppingSet) names(now time.Time) (names []string) {
	for sub, drop := range s.recent {
		if now.Sub(drop.at) >= droppingFor {
			delete(s.recent, sub)
		} else if drop.name != "" {
			names = append(names, drop.name)
		}
	}
	return names
}
