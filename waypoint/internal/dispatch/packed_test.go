package dispatch

import (
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestG14HeldMessagesLeaveMemoryForOtherAddresses(t *testing.T) {
	const held, budget = 50_000, 1 << 20
	s := newSite(t)
	s.budget = budget
	for range held {
		s.publish("", "", 0, 0).Address = 1
	}
	other := s.publish("", "", 0, 0)
	other.Address = 2
	s.takes = func(seq uint64) bool { return seq == other.Seq }
	s.run(2)
	s.wantAccepted(1, "behind the held messages")

	s.takes = func(uint64) bool { return true }
	s.run(15)
	s.wantAccepted(held+1, "after the cause is gone")
}

// Three addresses are refused at random, among delays, drops, rescans and shortages of memory.
func TestG03PackedMessagesKeepTheirOrderAndDrain(t *testing.T) {
	for seed := range uint64(testenv.Size(40, 3000)) {
		random := testenv.Rand(seed)
		s := newSite(t)
		s.t = seeded{t, seed}
		s.checksOrder = true
		s.onDisk = seed%2 == 0
		for range 20 {
			for range 40 {
				s.publish("", "", pick[int64](random, 0, 0, 0, 0, 1500), 0).Address = random.Uint64N(3)
			}
			switch m := pick(random, s.messages...); random.IntN(8) {
			case 0:
				s.drop(m.Seq, min(m.Seq+150, uint64(len(s.messages))))
			case 1:
				s.cursor.Rescan()
			case 2:
				s.cursor.Shed(1<<20, 100)
			case 3:
				s.MayGrow = !s.MayGrow
			default:
				if !m.Settled {
					s.cursor.Track(&m.Message)
				}
			}
			open := random.Uint64N(8)
			s.takes = func(seq uint64) bool { return s.message(seq).Address == open }
			s.run(1)
		}
		s.takes = func(uint64) bool { return true }
		s.run(200)
		if floor := s.start().Floor.Seq; floor != uint64(len(s.messages)) || s.cursor.Bytes() != 0 {
			s.t.Fatalf("the floor is at %d of %d messages, and the cursor has %d bytes", floor, len(s.messages), s.cursor.Bytes())
		}
	}
}

// checkOrder checks that each message in flight is described correctly, and has passed none of its address.
func (s *site) checkOrder() {
	waiting := map[uint64]uint64{} // by address
	for _, m := range s.messages {
		switch {
		case m.Settled:
		case m.holder == nil:
			if m.Due == 0 { // a delayed message may have become due since the others were sent
				waiting[m.Address] = m.Seq
			}
		case waiting[m.Address] != 0:
			s.t.Fatalf("message %d has overtaken %d", m.Seq, waiting[m.Address])
		case s.cursor.Find(m.Seq).Message != m.Message:
			s.t.Fatalf("got the entry %+v for %+v", s.cursor.Find(m.Seq).Message, m.Message)
		}
	}
}
