// Package usermem divides a router's message memory among its users (G15).
//
// An [endpoint.Budget] counts the bytes, and bounds them by no longer reading from connections. This package acts before
// that, so that only the user who causes a shortage is slowed down:
//
//   - A [Monitor] derives a pressure level from the total. It applies only to a [User] who holds more than half of the
//     memory. Without logins all clients are one user, who holds everything.
//   - Each use of memory whose duration clients decide has a portion of its own, of which each user holds a [Share].
//
// All methods are safe for concurrent use. Checking a share and adding to it are separate steps, so concurrent callers
// can exceed a portion by one message each.
package usermem

import (
	"sync/atomic"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
)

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

// Monitor derives the pressure level from the memory that payloads use. At warn, publishers are notified. At low
// and full, their credit is reduced. With logins, the level applies only to a user who holds more than half of the
// memory. Credit cannot be taken back, so it is the budget that bounds the memory: it stops reading from connections.
type Monitor struct {
	budget                 *endpoint.Budget
	warn, low, full        int64
	level                  atomic.Uint32
	slots, posted, delayed portion
	users                  account.Registry[*endpoint.Budget, User]
	changed                func()
}

// NewMonitor returns the monitor of a budget. Poll calls changed when the level, or a user to whom it applies, has changed.
func NewMonitor(b *endpoint.Budget, changed func()) *Monitor {
	limit := b.Limit()
	return &Monitor{
		budget: b, warn: limit / 8 * 5, low: limit / 4 * 3, full: limit / 8 * 7, changed: changed,
		slots:   portion{limit: limit / slotDivisor},
		posted:  portion{limit: limit / PostingDivisor},
		delayed: portion{limit: limit / delayDivisor},
	}
}

// Of returns the view of the user that budget charges. A caller that adds to its counts must keep the result.
func (m *Monitor) Of(budget *endpoint.Budget) *User {
	return m.users.Get(budget, func() *User {
		user := budget.User()
		return &User{
			Budget: budget, monitor: m,
			slots:   Share{of: &m.slots, user: user},
			Posted:  Share{of: &m.posted, user: user},
			Delayed: Share{of: &m.delayed, user: user},
		}
	})
}

// Users returns the results of Of that are still in use.
func (m *Monitor) Users() []*User { return m.users.All() }

// Level returns the pressure level at the last Poll.
func (m *Monitor) Level() store.PressureLevel { return store.PressureLevel(m.level.Load()) }

// Poll recomputes the level, and the users to whom it applies.
func (m *Monitor) Poll() {
	level := m.update(m.budget.Used())
	for _, user := range m.Users() {
		pressed := level != store.PressureNone && user.holdsMajority()
		if user.pressed.Swap(pressed) != pressed {
			m.changed()
		}
	}
}

// update recomputes the level, with a hysteresis of an eighth of the limit.
func (m *Monitor) update(used int64) store.PressureLevel {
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
