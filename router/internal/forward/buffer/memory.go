package buffer

import (
	"sync/atomic"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
)

// A router's message memory is divided among its users (G15).
//
// An [endpoint.Budget] counts the bytes, and enforces the limit by no longer reading from connections. The types here act before
// the limit is reached, so that only the user who causes a shortage is slowed down:
//   - A [MemoryMonitor] derives a pressure level from the total usage. The level applies only to a user who holds more than half
//     of the memory ([UserMemory]). Without logins all clients are one user, who holds everything.
//   - Each use of memory whose duration clients control, such as open transactions, has a separate quota. Each user holds a
//     [Share] of the quota.
//
// All methods are safe for concurrent use. Checking a Share and adding to it are separate steps, so concurrent callers can exceed
// a quota by one message each.

// Each divisor gives a fraction of the memory limit. For example, a divisor of 4 gives a quarter.
const (
	// PostingDivisor gives the quota for the messages of all open transactions. Clients decide how long a transaction stays open,
	// so the quota is small enough that these messages alone cannot raise the pressure level.
	PostingDivisor = 3
	// slotDivisor gives the quota for buffer slots, the array elements that hold one Copy each. Subscribers share a payload, but
	// each subscriber needs its own slot, so slots dominate when many subscribers fall behind.
	slotDivisor = 4
	// delayDivisor gives the quota for delayed messages.
	delayDivisor = 8
	// commitDivisor gives the bound on the bytes that one user may be committing at a time.
	commitDivisor = 32
)

// MemoryMonitor derives the pressure level from the memory that payloads use. At the level warn, publishers are notified. At the
// levels low and full, their credit is reduced. With logins, the level applies only to a user who holds more than half of the
// memory.
//
// The three levels begin at 5/8, 3/4 and 7/8 of the limit, and each ends an eighth lower. With a limit of 256 MiB, low begins at
// 192 MiB and ends below 160 MiB.
//
// Credit that a publisher already has cannot be taken back, so the levels alone cannot enforce the limit. The budget enforces the
// limit, by no longer reading from connections.
type MemoryMonitor struct {
	budget                 *endpoint.Budget
	warn, low, full        int64
	level                  atomic.Uint32
	slots, posted, delayed quota
	users                  account.Registry[*endpoint.Budget, UserMemory]
	changed                func()
}

// NewMemoryMonitor returns the monitor of a budget. Poll runs the callback when the level changes, or begins or ceases to apply
// to a user.
func NewMemoryMonitor(b *endpoint.Budget, changed func()) *MemoryMonitor {
	limit := b.Limit()
	return &MemoryMonitor{
		budget: b, warn: limit / 8 * 5, low: limit / 4 * 3, full: limit / 8 * 7, changed: changed,
		slots:   quota{limit: limit / slotDivisor},
		posted:  quota{limit: limit / PostingDivisor},
		delayed: quota{limit: limit / delayDivisor},
	}
}

// Of returns the UserMemory of the budget's user. The monitor may forget a UserMemory that nothing refers to, so a caller that
// adds to its counts must keep the pointer until the same amount is subtracted.
func (m *MemoryMonitor) Of(budget *endpoint.Budget) *UserMemory {
	return m.users.Get(budget, func() *UserMemory {
		user := budget.User()
		return &UserMemory{
			Budget: budget, monitor: m,
			slots:   Share{of: &m.slots, user: user},
			Posted:  Share{of: &m.posted, user: user},
			Delayed: Share{of: &m.delayed, user: user},
		}
	})
}

// Users returns every UserMemory that is still in use.
func (m *MemoryMonitor) Users() []*UserMemory { return m.users.All() }

// Level returns the pressure level at the last Poll.
func (m *MemoryMonitor) Level() store.PressureLevel { return store.PressureLevel(m.level.Load()) }

// Poll recomputes the level, and decides to which users the level applies.
func (m *MemoryMonitor) Poll() {
	level := m.update(m.budget.Used())
	for _, user := range m.Users() {
		levelApplies := level != store.PressureNone && user.holdsMajority()
		if user.levelApplies.Swap(levelApplies) != levelApplies {
			m.changed()
		}
	}
}

// update recomputes the level, with a hysteresis of an eighth of the limit.
func (m *MemoryMonitor) update(used int64) store.PressureLevel {
	before := m.Level()
	warn, low, full := m.warn, m.low, m.full
	if before >= store.PressureWarn {
		warn -= m.budget.Limit() / 8
	}
	if before >= store.PressureLow {
		low -= m.budget.Limit() / 8
	}
	if before == store.PressureFull {
		full -= m.budget.Limit() / 8
	}
	level := store.PressureNone
	switch {
	case used >= full:
		level = store.PressureFull
	case used >= low:
		level = store.PressureLow
	case used >= warn:
		level = store.PressureWarn
	}
	if level != before && m.level.CompareAndSwap(uint32(before), uint32(level)) {
		m.changed()
	}
	return level
}
