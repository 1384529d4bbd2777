package budget

import "testing"

func TestG15EnforcedSharesStopOnlyCursorsAboveTheirShare(t *testing.T) {
	b := New(1000)
	var large, small Charge
	b.Update(&large, "bob", 700)
	if !large.MayGrow || b.EnforcesShares() {
		t.Error("a cursor is stopped below three quarters of the limit")
	}
	b.Update(&small, "alice", 60)
	b.Update(&large, "bob", 700)
	if large.MayGrow || !small.MayGrow {
		t.Errorf("the large cursor may grow: %t, the small one: %t; want only the small one", large.MayGrow, small.MayGrow)
	}
}

func TestNearlyFullBudgetShedsToSevenEighthsOfAShare(t *testing.T) {
	b := New(1600)
	var large, small Charge
	b.Update(&large, "bob", 1400)
	b.Update(&small, "alice", 100)
	if !b.NeedsShedding() {
		t.Fatal("the budget is not tight above seven eighths of the limit")
	}
	if got := b.Excess(&large, "bob"); got != 700 {
		t.Errorf("a cursor with 1400 bytes and a share of 800 should shed %d, want 700", got)
	}
	b.Release(&large, "bob")
	b.Release(&small, "alice")
	if got := b.Usage(); got != (Usage{Limit: 1600}) {
		t.Errorf("%+v is still charged", got)
	}
}

// A cursor sheds no message that has been with a consumer.
func TestG15CursorThatNeverShedsLeavesRoomForOthers(t *testing.T) {
	const limit = 1 << 20
	for _, user := range []string{"site", "other"} {
		b := New(limit)
		fill := func(payer string) int64 {
			c := Charge{MayGrow: true}
			for c.MayGrow {
				b.Update(&c, payer, c.Total+256)
			}
			return c.Total
		}
		fill("site")
		if got := fill(user); got < limit/8 {
			t.Errorf("a queue of the user %s gets %d of %d bytes, want an eighth", user, got, limit)
		}
	}
}
