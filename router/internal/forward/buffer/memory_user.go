package buffer

import (
	"sync/atomic"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
)

// UserMemory is one user's view of the message memory. Without logins, all clients share one UserMemory.
type UserMemory struct {
	*endpoint.Budget
	monitor      *MemoryMonitor
	levelApplies atomic.Bool // the monitor's level applied to the user at the last poll

	Posted  Share // the messages of open transactions
	Delayed Share // delayed messages for non-durable subscribers
	// AtUplink counts the bytes that a user of an edge has in flight to the interior router. The caller enforces the bound.
	AtUplink atomic.Int64

	slots      Share        // the slots of receivers' buffers
	committing atomic.Int64 // bytes of the transactions that the store is committing
}

func (u *UserMemory) holdsMajority() bool { return u.Held() > u.Limit()/2 }

// Level returns the memory pressure on the user.
func (u *UserMemory) Level() store.PressureLevel {
	if !u.levelApplies.Load() {
		return store.PressureNone
	}
	return u.monitor.Level()
}

// IsLow reports whether the user's publishers get less credit.
func (u *UserMemory) IsLow() bool { return u.Level() >= store.PressureLow }

// IsFull reports whether memory is so short that a message of the user must be rejected, unless the message can be held back at
// the connection.
func (u *UserMemory) IsFull() bool {
	return u.Used() >= u.monitor.full && (u.holdsMajority() || u.Exhausted())
}

// ChargeSlots charges n bytes of buffer slots. A negative n releases them.
func (u *UserMemory) ChargeSlots(n int64) {
	u.slots.Add(n)
	u.Charge(n)
}

// SlotsExhausted reports whether a subscriber may buffer only paced copies, for lack of slots. Idle subscribers stop when their
// user holds half of the slot quota, which leaves the rest to active subscribers.
func (u *UserMemory) SlotsExhausted(active bool) bool {
	if !active && u.slots.held.Load() >= u.slots.of.limit/2 {
		return true
	}
	return !u.slots.Fits(1)
}

// ReserveCommit reserves n bytes of the user's window for commits in progress, and reports whether there was room.
func (u *UserMemory) ReserveCommit(n int64) bool {
	for {
		others := u.committing.Load()
		// A transaction that is larger than the window may commit alone.
		if others > 0 && others+n > u.Limit()/commitDivisor {
			return false
		}
		if u.committing.CompareAndSwap(others, others+n) {
			return true
		}
	}
}

// ReleaseCommit undoes ReserveCommit.
func (u *UserMemory) ReleaseCommit(n int64) { u.committing.Add(-n) }

// quota bounds one use of the message memory whose duration clients control, over all users.
type quota struct {
	limit int64
	used  atomic.Int64
}

// Share is the part of a quota that one user holds.
type Share struct {
	of   *quota
	user string
	held atomic.Int64
}

// Add adds n bytes to the share. n may be negative.
func (s *Share) Add(n int64) {
	s.held.Add(n)
	s.of.used.Add(n)
}

// Held returns the bytes that the user holds.
func (s *Share) Held() int64 { return s.held.Load() }

// Fits reports whether the user may take n more bytes. A user who would hold more than half of the quota may not take the last
// tenth.
func (s *Share) Fits(n int64) bool {
	claim := account.Claim{
		User: s.user, Amount: uint64(n), Held: uint64(s.held.Load()), Total: uint64(s.of.used.Load()), Bound: uint64(s.of.limit),
	}
	return claim.Verdict() == account.Granted
}
