package buffer

import (
	"sync/atomic"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
)

// UserMemory tracks how much of the router's message memory one user holds, so that a shortage slows down the user who holds most
// of the memory. Without logins, all clients share one UserMemory.
type UserMemory struct {
	*endpoint.Budget
	monitor      *MemoryMonitor
	levelApplies atomic.Bool // at the last poll, memory was under pressure and this user held more than half

	Posted  Share // the messages of open transactions
	Delayed Share // delayed messages for non-durable subscribers
	// AtUplink counts the bytes that the user has in flight from this edge router to its interior router. Package publisher
	// enforces the limit.
	AtUplink atomic.Int64

	slots      Share        // the arrays of receivers' buffers, with one slot for each Copy
	committing atomic.Int64 // bytes of the transactions that the store is committing
}

func (u *UserMemory) holdsMajority() bool { return u.Held() > u.Limit()/2 }

// Level returns the memory pressure on the user. That is the router's pressure level if the user held more than half of the
// memory at the last poll, and otherwise store.PressureNone.
func (u *UserMemory) Level() store.PressureLevel {
	if !u.levelApplies.Load() {
		return store.PressureNone
	}
	return u.monitor.Level()
}

// IsLow reports whether the user's publishers get less credit.
func (u *UserMemory) IsLow() bool { return u.Level() >= store.PressureLow }

// IsFull reports whether memory is so short that the router must take no more messages from the user. The caller must either
// leave a message waiting at the connection, or reject the message.
func (u *UserMemory) IsFull() bool {
	return u.Used() >= u.monitor.full && (u.holdsMajority() || u.Exhausted())
}

// ChargeSlots charges n bytes of buffer slots. A negative n releases them.
func (u *UserMemory) ChargeSlots(n int64) {
	u.slots.Add(n)
	u.Charge(n)
}

// SlotsExhausted reports whether a subscriber has run out of buffer slots. The subscriber may then buffer only messages that
// still hold a unit of their publisher's credit (Copy.Paced), because the credit bounds their number.
//
// active says that the subscriber has recently taken or settled a message. An idle subscriber runs out as soon as its user holds
// half of the slot quota, which leaves the rest to active subscribers.
func (u *UserMemory) SlotsExhausted(active bool) bool {
	if !active && u.slots.held.Load() >= u.slots.of.limit/2 {
		return true
	}
	return !u.slots.Fits(1)
}

// ReserveCommit reserves n bytes for a transaction that is about to commit, and reports whether there was room. A user's commits
// in progress may together take 1/commitDivisor of the memory limit.
func (u *UserMemory) ReserveCommit(n int64) bool {
	for {
		others := u.committing.Load()
		// The bound applies only while another commit is in progress, so that a transaction that is larger than the bound can
		// still commit alone.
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

// quota is the bound, over all users, on the memory for one purpose, such as open transactions. A purpose needs a quota if
// clients control how long the memory stays in use.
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

// Fits reports whether the user may take n more bytes. To leave room for other users, a user who would hold more than half of the
// quota may not take the last tenth.
func (s *Share) Fits(n int64) bool {
	claim := account.Claim{
		User: s.user, Amount: uint64(n), Held: uint64(s.held.Load()), Total: uint64(s.of.used.Load()), Bound: uint64(s.of.limit),
	}
	return claim.Verdict() == account.Granted
}
