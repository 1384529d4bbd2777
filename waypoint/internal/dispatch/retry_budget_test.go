package dispatch

import (
	"testing"

	"github.com/posthouse/posthouse/router/model"
)

// site is a world whose cursor forwards to a hub.
type site struct {
	*world
	takes        func(seq uint64) bool
	bytes        uint64 // of all messages
	refusedBytes uint64
	accepted     int
	budget       int64 // of the cursor, in bytes; 0 leaves MayGrow alone
	checksOrder  bool
}

func (s *site) step() bool {
	if s.budget != 0 {
		s.MayGrow = s.cursor.Bytes() < s.budget
	}
	return s.world.step()
}

func newSite(t *testing.T) *site {
	s := &site{world: newWorld(t, true, model.Limits{MaxInFlight: 1000}), takes: func(uint64) bool { return false }}
	s.Mark = 1 << 40
	s.cursor.SetForwarding(true)
	s.join("rule", "", 1<<40)
	return s
}

// fill publishes messages that each have their own address.
func (s *site) fill(count int, size uint64) {
	for range count {
		m := s.publish("", "", 0, 0)
		m.Address = m.Seq
		m.Before.Bytes = s.bytes
		s.bytes += size
		m.After.Bytes = s.bytes
	}
}

// run lets time pass. The cursor runs only after outcomes, and when it has asked to be woken.
func (s *site) run(seconds int64) {
	const roundTrip = 100
	for end := s.Now + seconds*1000; s.Now < end; {
		s.settleDown(s.step)
		s.step() // settleDown has cleared s.wait
		if s.cursor.Unacked() == 0 {
			s.Now = earliest(s.wait.WakeAt, end)
			continue
		}
		if s.checksOrder {
			s.checkOrder()
		}
		s.Now += roundTrip
		s.cursor.Set(s.Conditions)
		for _, m := range s.messages {
			switch {
			case m.holder == nil:
			case s.takes(m.Seq):
				s.accepted++
				s.settle(m, scriptOutcomes["accept"])
			default:
				s.refusedBytes += m.Range().Totals().Bytes
				s.settle(m, scriptOutcomes["release"])
			}
		}
	}
}

func (s *site) wantAccepted(want int, when string) {
	s.t.Helper()
	if s.accepted != want {
		s.t.Fatalf("%s: %d messages are accepted, want %d", when, s.accepted, want)
	}
}

func TestG14HeldAddressesShareARetryBudget(t *testing.T) {
	const hour = 3600
	for name, held := range map[string]struct {
		count         int
		size          uint64
		resumeSeconds int64
	}{"many": {2000, 1000, 25}, "large": {12, 1 << 20, 600}} {
		t.Run(name, func(t *testing.T) {
			s := newSite(t)
			s.fill(held.count, held.size)
			s.run(600)
			s.refusedBytes = 0
			s.run(hour)
			if rate := s.refusedBytes / hour; rate > 8500 {
				t.Fatalf("retries take %d bytes per second", rate)
			}

			s.fill(500, 100_000)
			s.run(3)
			s.takes = func(seq uint64) bool { return seq > uint64(held.count) }
			s.run(7)
			s.wantAccepted(500, "after a short refusal of other addresses")

			s.takes = func(seq uint64) bool { return seq == 5 }
			s.run(hour)
			s.wantAccepted(501, "after one held address has got a subscriber")

			s.takes = func(uint64) bool { return true }
			s.run(held.resumeSeconds)
			s.wantAccepted(500+held.count, "after the cause is gone")
		})
	}
}
