package forward

import (
	"strings"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/account"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// userMemory is one user's view of the message memory. Without logins, all clients have the same one.
type userMemory struct {
	*endpoint.Budget
	monitor *memoryMonitor
	pressed atomic.Bool // the monitor's level applied to the user at the last poll

	slots      share        // the slots of send queues' buffers
	posted     share        // the messages of open transactions
	delayed    share        // delayed messages for non-durable subscribers
	committing atomic.Int64 // bytes of the transactions that the store is committing
	atUplink   atomic.Int64 // see uplinkWindow
}

// of returns the view of the user that budget charges.
func (m *memoryMonitor) of(budget *endpoint.Budget) *userMemory {
	if known, ok := m.users.Load(budget); ok {
		return known.(*userMemory)
	}
	user := budget.User()
	known, _ := m.users.LoadOrStore(budget, &userMemory{
		Budget: budget, monitor: m,
		slots: share{of: &m.slots, user: user}, posted: share{of: &m.posted, user: user}, delayed: share{of: &m.delayed, user: user},
	})
	return known.(*userMemory)
}

func (u *userMemory) holdsMajority() bool { return u.Held() > u.Limit()/2 }

// level returns the memory pressure on the user.
func (u *userMemory) level() store.PressureLevel {
	if !u.pressed.Load() {
		return store.PressureNone
	}
	return store.PressureLevel(u.monitor.level.Load())
}

func (u *userMemory) isLow() bool { return u.level() >= store.PressureLow }

// isFull reports whether the user's messages that cannot be held back at their connection must be rejected.
func (u *userMemory) isFull() bool {
	return u.Used() >= u.monitor.full && (u.holdsMajority() || u.Exhausted())
}

// slotShare divides the memory budget into the part that buffer slots may use. Subscribers share a payload, but each
// needs a slot for it, so slots dominate when many subscribers fall behind.
const slotShare = 4

// chargeSlots charges n bytes of buffer slots. A negative n releases them.
func (u *userMemory) chargeSlots(n int64) {
	u.slots.add(n)
	u.Charge(n)
}

// slotsExhausted reports whether a subscriber may buffer only paced copies. A user's idle subscribers stop at half of the
// slots, which leaves the rest to active ones.
func (u *userMemory) slotsExhausted(active bool) bool {
	if !active && u.slots.held.Load() >= u.slots.of.limit/2 {
		return true
	}
	return !u.slots.fits(1)
}

// portion bounds one use of the message memory whose duration clients decide.
type portion struct {
	limit int64
	used  atomic.Int64
}

// share is what one user holds of a portion.
type share struct {
	of   *portion
	user string
	held atomic.Int64
}

// add counts n bytes, which may be negative.
func (s *share) add(n int64) {
	s.held.Add(n)
	s.of.used.Add(n)
}

// fits reports whether the user may take n more bytes.
func (s *share) fits(n int64) bool {
	claim := account.Claim{
		User: s.user, Amount: uint64(n), Held: uint64(s.held.Load()), Total: uint64(s.of.used.Load()), Bound: uint64(s.of.limit),
	}
	return claim.Verdict() == account.Granted
}

// UsersChanged drops the delayed copies that removed users have left for non-durable subscribers. Their other messages end
// with their connections, or belong to the receivers.
func (f *Forwarder) UsersChanged() {
	state := f.cfg.Guard.State()
	if state == nil {
		return
	}
	for _, value := range f.memory.users.Range {
		user := value.(*userMemory)
		isLogin := user.User() != "" && !strings.HasPrefix(user.User(), EdgeUserPrefix)
		if isLogin && state.Users[user.User()] == nil && user.delayed.held.Load() > 0 {
			f.delayed.dropUser(user)
		}
	}
}

// EdgeUserPrefix and an edge's name form the user that is charged for the messages from that edge.
const EdgeUserPrefix = "edge "
