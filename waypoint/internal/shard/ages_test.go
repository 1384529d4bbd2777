package shard

import (
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/model"
)

// Scans that handle only a few subscriptions at a time still reach all of them, in order of deadline, and none twice
// before all.
func TestMaxAgeScanIsFair(t *testing.T) {
	const all = 1000
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	for sub := uint64(1); sub <= all; sub++ {
		// the last subscription is due first
		r.createCursor(sub, "a", model.Limits{MaxAgeMS: uint64((time.Second + time.Duration(all-sub)*time.Millisecond).Milliseconds())})
	}
	r.publish(stream, "a", 1)
	r.now += 10_000
	var order []uint64
	scan := func(quota int) (handled int) {
		t.Helper()
		err := r.Ages.Scan(r.now, 10, func(subs []uint64) (int, bool) {
			if len(subs) > 10 {
				t.Fatalf("%d at a time: %v", len(subs), subs)
			}
			n := min(quota-handled, len(subs))
			handled += n
			order = append(order, subs[:n]...)
			return n, handled < quota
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
				t.Fatal("the scan returned too few subscriptions")
			}
			if at, ok := r.Ages.NextDeadline(); !ok || at > r.now {
				t.Fatalf("NextDeadline() = %d, %v, but subscriptions are overdue", at, ok)
			}
		}
		seen := map[uint64]bool{}
		for i, sub := range order {
			if seen[sub] {
				t.Fatalf("round %d: subscription %d was visited twice before all were visited", round, sub)
			}
			seen[sub] = true
			// The order follows the deadlines, up to the size of a group.
			if at := all - sub; round == 0 && (i > int(at)+50 || i < int(at)-50) {
				t.Errorf("subscription %d: due at position %d, visited at position %d", sub, at, i)
			}
		}
	}
	if n := scan(2 * all); n != all {
		t.Errorf("a full scan visited %d subscriptions", n)
	}
	// Cursors may be deleted or changed during a scan.
	var first []uint64
	err := r.Ages.Scan(r.now, 10, func(subs []uint64) (int, bool) {
		first = slices.Clone(subs)
		r.mustApply(Command{DeleteCursor: subs[:2],
			SetLimits: []SetLimits{{Sub: subs[2], Limits: model.Limits{MaxAgeMS: 3_600_000}}, {Sub: subs[3]}}})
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

// After a restart the ages are unknown. They are read in bounded steps.
func TestMaxAgeScanAfterRestartIsBounded(t *testing.T) {
	const all = 300
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	for sub := uint64(1); sub <= all; sub++ {
		address := string(rune('a'+sub%26)) + string(rune('a'+sub/26))
		r.createCursor(sub, address, model.Limits{MaxAgeMS: 3_600_000})
		r.publish(stream, address, 1)
	}
	r.restart()
	scans := 0
	for ; ; scans++ {
		if at, ok := r.Ages.NextDeadline(); !ok || at > r.now {
			break
		}
		due, calls := r.dueNow(), 0
		err := r.Ages.Scan(r.now, 16, func(subs []uint64) (int, bool) {
			if len(subs) > 0 {
				t.Errorf("expired: %v", subs)
			}
			calls++
			return 0, false // out of time
		})
		if err != nil || calls != 1 || due-r.dueNow() > 16 {
			t.Fatalf("error %v, %d calls, %d cursors examined", err, calls, due-r.dueNow())
		}
	}
	if scans < all/16 {
		t.Errorf("only %d scans", scans)
	}
	r.deadline(r.now + time.Hour.Milliseconds())
}

// Oldest tightens the tracker's bound, except for a cursor that is being scanned.
func TestOldestTightensAgeBound(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{MaxAgeMS: 3_600_000})
	r.createCursor(2, "a", model.Limits{})
	began := r.now
	r.now += 1000
	r.publish(stream, "a", 1)
	if at := r.Ages.OldestTimeBound(1); at > began || r.Ages.OldestTimeBound(2) != 0 || r.Ages.OldestTimeBound(3) != 0 {
		t.Errorf("bounds are %d, %d and %d before any read", at, r.Ages.OldestTimeBound(2), r.Ages.OldestTimeBound(3))
	}
	for sub := uint64(1); sub <= 2; sub++ {
		if _, ok, err := r.Oldest(sub); !ok || err != nil {
			t.Fatal(ok, err)
		}
	}
	if at := r.Ages.OldestTimeBound(1); at != r.now || r.Ages.OldestTimeBound(2) != 0 {
		t.Errorf("bounds are %d and %d, want %d and 0", at, r.Ages.OldestTimeBound(2), r.now)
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

// dueNow counts the cursors that a scan would examine.
func (r *replica) dueNow() (n int) {
	r.Ages.heap.below(uint64(r.now)+1, func(*cursor) { n++ })
	return n + r.Ages.overdue.Len()
}
