package buffer

import (
	"runtime"
	"strconv"
	"testing"
	"weak"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
)

const limit = 3200

func TestLevelFallsAnEighthBelowWhereItRose(t *testing.T) {
	budget, changes := endpoint.NewBudget(limit), 0
	m := NewMemoryMonitor(budget, func() { changes++ })
	for _, step := range []struct {
		used int64
		want store.PressureLevel
	}{
		{1999, store.PressureNone}, {2000, store.PressureWarn}, {2400, store.PressureLow}, {2800, store.PressureFull},
		{2400, store.PressureFull}, {2399, store.PressureLow}, {2000, store.PressureLow}, {1999, store.PressureWarn},
		{1600, store.PressureWarn}, {1599, store.PressureNone},
	} {
		budget.Charge(step.used - budget.Used())
		if m.Poll(); m.Level() != step.want {
			t.Errorf("with %d bytes used the level is %v, want %v", step.used, m.Level(), step.want)
		}
	}
	if changes != 6 {
		t.Errorf("%d changes were reported, want 6", changes)
	}
}

func TestG15PressureAppliesOnlyToTheUserWhoHoldsMost(t *testing.T) {
	budget := endpoint.NewBudget(limit)
	m := NewMemoryMonitor(budget, func() {})
	alice, bob := m.Of(budget.For("alice")), m.Of(budget.For("bob"))
	alice.Charge(2700)
	bob.Charge(100)
	m.Poll()
	if !alice.IsLow() || !alice.IsFull() {
		t.Errorf("alice holds most of a full memory, but has the level %v", alice.Level())
	}
	if bob.Level() != store.PressureNone || bob.IsFull() {
		t.Errorf("bob holds little, but has the level %v and full=%t", bob.Level(), bob.IsFull())
	}
}

func TestG15UserCannotTakeTheLastTenthOfAQuota(t *testing.T) {
	budget := endpoint.NewBudget(limit)
	m := NewMemoryMonitor(budget, func() {})
	alice, bob := m.Of(budget.For("alice")), m.Of(budget.For("bob"))
	const tenth = limit / delayDivisor / 10
	alice.Delayed.Add(9 * tenth)
	if alice.Delayed.Fits(1) {
		t.Error("alice may take from the last tenth")
	}
	if !bob.Delayed.Fits(tenth) || bob.Delayed.Fits(tenth+1) {
		t.Error("bob may not take exactly the last tenth")
	}
	if !alice.Posted.Fits(1) {
		t.Error("delayed messages use the portion for transactions")
	}
}

func TestIdleSubscribersStopAtHalfOfTheSlots(t *testing.T) {
	budget := endpoint.NewBudget(limit)
	u := NewMemoryMonitor(budget, func() {}).Of(budget)
	const active, idle, half = true, false, limit / slotDivisor / 2
	u.ChargeSlots(half)
	if !u.SlotsExhausted(idle) || u.SlotsExhausted(active) {
		t.Errorf("at half: exhausted for idle subscribers %t, for active ones %t", u.SlotsExhausted(idle), u.SlotsExhausted(active))
	}
	u.ChargeSlots(half)
	if !u.SlotsExhausted(active) || budget.Used() != 2*half {
		t.Errorf("with all slots: exhausted %t, and %d bytes are charged", u.SlotsExhausted(active), budget.Used())
	}
}

func TestCommitLargerThanTheWindowRunsAlone(t *testing.T) {
	budget := endpoint.NewBudget(limit)
	u := NewMemoryMonitor(budget, func() {}).Of(budget)
	const window = limit / commitDivisor
	if !u.ReserveCommit(2*window) || u.ReserveCommit(1) {
		t.Fatal("a large commit does not run alone")
	}
	u.ReleaseCommit(2 * window)
	if !u.ReserveCommit(window-1) || !u.ReserveCommit(1) || u.ReserveCommit(1) {
		t.Error("small commits do not fill exactly the window")
	}
}

func TestG07UsersThatHaveLeftUseNoMemory(t *testing.T) {
	budget := endpoint.NewBudget(limit)
	m := NewMemoryMonitor(budget, func() {})
	staying := m.Of(budget.For("staying"))
	var left []weak.Pointer[endpoint.Budget]
	for i := range 100 {
		user := m.Of(budget.For("device-" + strconv.Itoa(i)))
		left = append(left, weak.Make(user.Budget))
	}

	runtime.GC() // frees the users
	m.Poll()     // lets go of their budgets
	runtime.GC()
	for _, pointer := range left {
		if kept := pointer.Value(); kept != nil {
			t.Fatalf("the budget of %s is still in memory", kept.User())
		}
	}
	if m.Of(budget.For("staying")) != staying {
		t.Error("a user that is in use was replaced")
	}
}
