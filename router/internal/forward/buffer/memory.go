package buffer

import (
	"sync/atomic"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
)

// A router's message memory is divided among its users (G15).
//
// An [endpoint.Budget] counts the bytes, and bounds them by no longer reading from connections. The types here act before
// that, so that only the user who causes a shortage is slowed down:
//
//   - A [MemoryMonitor] derives a pressure level from the total. It applies only to a user who holds more than half of the
//     memory ([UserMemory]). Without logins all clients are one user, who holds everything.
//   - Each use of memory whose duration clients decide has a portion of its own, of which each user holds a [Share].
//
// Their methods are safe for concurrent use. Checking a share and adding to it are separate steps, so concurrent callers
// can exceed a portion by one message each.

// Divisors of the memory budget.
const (
	// PostingDivisor gives the part that the messages of all transactions may use. Clients decide how long those stay, so
	// they must not be able to raise the memory pressure.
	PostingDivisor = 3
	// slotDivisor gives the part that buffer slots may use. Subscribers share a payload, but each needs a slot for it, so
	// slots dominate when many subscribers fall behind.
	slotDivisor = 4
	// delayDivisor gives the part that delayed messages may use.
	delayDivisor = 8
	// commitDivisor gives one user's window for commits.
	commitDivisor = 32
)

// MemoryMonitor derives the pressure level from the memory that payloads use. At warn, publishers are notified. At low
// and full, their credit is reduced. With logins, the level applies only to a user who holds more than half of the
// memory. Credit cannot be taken back, so it is the budget that bounds the memory: it stops reading from connections.
type MemoryMonitor struct {
	budget                 *endpoint.Budget
	warn, low, full        int64
	level                  atomic.Uint32
	slots, posted, delayed quota
	users                  account.Registry[*endpoint.Budget, UserMemory]
	changed                func()
}

// NewMemoryMonitor returns the monitor of a budget. Poll calls changed when the level, or a user to whom it applies, has changed.
func NewMemoryMonitor(b *endpoint.Budget, changed func()) *MemoryMonitor {
	limit := b.Limit()
	return &MemoryMonitor{
		budget: b, warn: limit / 8 * 5, low: limit / 4 * 3, full: limit / 8 * 7, changed: changed,
		slots:   quota{limit: limit / slotDivisor},
		posted:  quota{limit: limit / PostingDivisor},
		delayed: quota{limit: limit / delayDivisor},
	}
}

// Of returns the view of the user that budget charges. A caller that adds to its counts must keep the result.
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

// Users returns the results of Of that are still in use.
func (m *MemoryMonitor) Users() []*UserMemory { return m.users.All() }

// Level returns the pressure level at the last Poll.
func (m *MemoryMonitor) Level() store.PressureLevel { return store.PressureLevel(m.level.Load()) }

// Poll recomputes the level, and the users to whom it applies.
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
