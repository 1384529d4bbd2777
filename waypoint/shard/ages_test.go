package shard

import (
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/model"
)

// Whoever looks at little at a time, and deals with less, comes to everybody all the same: those that were due before others, before
// them; and to nobody twice before all.
func TestEveryoneThatHasExpiredHasItsTurn(t *testing.T) {
	const all = 1000
	r := newReplica(t, openStore(t), 1)
	stream := r.lane()
	for sub := uint64(1); sub <= all; sub++ {
		r.start(sub, "a", model.Limits{MaxAgeMS: uint64((time.Second + time.Duration(all-sub)*time.Millisecond).Milliseconds())}) // the last one first
	}
	r.publish(stream, "a", 1)
	r.now += 10_000
	var order []uint64
	scan := func(deals int) (handled int) {
		t.Helper()
		err := r.Ages.Scan(r.now, 10, func(subs []uint64) (int, bool) {
			if len(subs) > 10 {
				t.Fatalf("%d at a time: %v", len(subs), subs)
			}
			n := min(deals-handled, len(subs))
			handled += n
			order = append(order, subs[:n]...)
			return n, handled < deals
		})
		if err != nil {
			t.Fatal(err)
		}
		return handled
	}
	for round := range 3 {
		order = nil
		for len(order) < all {
			if scan(25) != 25 {
				t.Fatal("a look had not enough")
			}
			if at, ok := r.Ages.NextDeadline(); !ok || at > r.now {
				t.Fatalf("next deadline %d %v, though some are due", at, ok)
			}
		}
		seen := map[uint64]bool{}
		for i, sub := range order {
			if seen[sub] {
				t.Fatalf("round %d: %d had its second turn before all had one", round, sub)
			}
			seen[sub] = true
			// What was due first comes first; what was looked at with it, and not dealt with, right after.
			if at := all - sub; round == 0 && (i > int(at)+50 || i < int(at)-50) {
				t.Errorf("%d was due as number %d and had its turn as number %d", sub, at, i)
			}
		}
	}
	if n := scan(2 * all); n != all {
		t.Errorf("one look at all had %d", n)
	}
	// In the midst of a look they may end and change.
	var first []uint64
	err := r.Ages.Scan(r.now, 10, func(subs []uint64) (int, bool) {
		first = slices.Clone(subs)
		r.fits(Command{DeleteCursor: subs[:2], SetLimits: []SetLimits{{Sub: subs[2], Limits: model.Limits{MaxAgeMS: 3_600_000}}, {Sub: subs[3]}}})
		return 5, false
	})
	if err != nil {
		t.Fatal(err)
	}
	got, err := expiredAt(r.Machine, r.now, 7)
	if err != nil || len(got) != all-4 || slices.ContainsFunc(first[:4], func(sub uint64) bool { return slices.Contains(got, sub) }) {
		t.Errorf("%d are due, %v; want all but four: %v", len(got), err, first[:4])
	}
	var last []uint64
	if err := r.Ages.Scan(r.now, 10, func(subs []uint64) (int, bool) { last = subs; return 0, false }); err != nil || len(last) == 0 {
		t.Errorf("%v %v", last, err)
	}
}

// After a restart nothing is known of the oldest messages: they are read in steps, for as long as whoever looks has time.
func TestALookAfterARestartIsBounded(t *testing.T) {
	const all = 300
	r := newReplica(t, openStore(t), 1)
	stream := r.lane()
	for sub := uint64(1); sub <= all; sub++ {
		address := string(rune('a'+sub%26)) + string(rune('a'+sub/26))
		r.start(sub, address, model.Limits{MaxAgeMS: 3_600_000})
		r.publish(stream, address, 1)
	}
	r.restart()
	looks := 0
	for ; ; looks++ {
		if at, ok := r.Ages.NextDeadline(); !ok || at > r.now {
			break
		}
		due, calls := r.dueNow(), 0
		err := r.Ages.Scan(r.now, 16, func(subs []uint64) (int, bool) {
			if len(subs) > 0 {
				t.Errorf("expired: %v", subs)
			}
			calls++
			return 0, false // no more time
		})
		if err != nil || calls != 1 || due-r.dueNow() > 16 {
			t.Fatalf("%v; %d calls, %d looked at", err, calls, due-r.dueNow())
		}
	}
	if looks < all/16 {
		t.Errorf("%d looks", looks)
	}
	r.deadline(r.now + time.Hour.Milliseconds())
}

// Whoever reads an oldest message spares others the look at it, and is not believed where somebody looks just then.
func TestWhatIsReadOfAgesIsKnown(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.lane()
	r.start(1, "a", model.Limits{MaxAgeMS: 3_600_000})
	r.start(2, "a", model.Limits{})
	began := r.now
	r.now += 1000
	r.publish(stream, "a", 1)
	if at := r.Ages.OldestTimeBound(1); at > began || r.Ages.OldestTimeBound(2) != 0 || r.Ages.OldestTimeBound(3) != 0 {
		t.Errorf("since %d, %d, %d before anybody has read anything", at, r.Ages.OldestTimeBound(2), r.Ages.OldestTimeBound(3))
	}
	for sub := uint64(1); sub <= 2; sub++ {
		if _, ok, err := r.Oldest(sub); !ok || err != nil {
			t.Fatal(ok, err)
		}
	}
	if at := r.Ages.OldestTimeBound(1); at != r.now || r.Ages.OldestTimeBound(2) != 0 {
		t.Errorf("since %d and %d, want %d and 0", at, r.Ages.OldestTimeBound(2), r.now)
	}
	r.deadline(r.now + time.Hour.Milliseconds())
	err := r.Ages.Scan(r.now+time.Hour.Milliseconds(), 9, func(subs []uint64) (int, bool) {
		if _, ok, err := r.Oldest(1); !ok || err != nil {
			t.Fatal(ok, err)
		}
		return 0, false
	})
	if err != nil || r.dueNow() != 1 {
		t.Errorf("%v; %d are due", err, r.dueNow())
	}
}

// dueNow counts what is to be looked at.
func (r *replica) dueNow() (n int) {
	r.Ages.heap.below(uint64(r.now)+1, func(*cursor) { n++ })
	return n + len(r.Ages.overdue.list) - r.Ages.overdue.start
}
