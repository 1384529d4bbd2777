package endpoint

import (
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/common/account"
)

// A Budget is a memory limit shared by many connections. It counts received payloads that are not yet released, a fixed
// amount per unsettled delivery, and anything that the application charges to it.
//
// Each user has a Budget of its own (see [Budget.For]). They all draw on the same memory, but its last tenth is closed to
// a user who holds more than half.
//
// Charging never blocks or fails. Instead, when a user's budget is nearly exhausted, each of its connections stops
// reading at its next transfer frame (budget_wait.go). Frames before that transfer are still processed, and connections
// with Config.Internal set do not stop.
//
// This cannot deadlock as long as releasing memory never depends on a paused reader. The engine ensures that as
// follows:
//
//   - A payload that is being written is released when the write completes. A peer that does not read is dropped after
//     Config.WriteTimeout, which is not extended while the budget is exhausted.
//   - A queued payload may need the peer's next flow, and an unsettled delivery the peer's disposition; either frame
//     can be behind the paused transfer. A connection with queued or many unsettled outgoing deliveries therefore
//     stops pausing when none of its user's readers has advanced for two seconds. It then refuses incoming deliveries
//     until memory is available: unsettled ones are rejected with amqp:resource-limit-exceeded, and settled ones are
//     dropped and counted in Stats.Refused. A [Client] releases them instead of rejecting them.
//     A [Stream] is never refused; its reader goes on waiting.
//   - A message that waits in the application for a consumer may need such a frame too; see [Receiver.HoldBack].
//   - A partly received message can complete only by reading, so connections take turns to finish theirs. If that
//     fails, the link with the largest one is detached with amqp:resource-limit-exceeded (budget_partials.go).
//
// An application that retains a [Message] until a peer responds must bound that time, or copy the bytes and account for
// them elsewhere.
//
// A Budget is safe for concurrent use. A nil *Budget is valid and has no limit.
type Budget struct {
	*budgetPool
	user string       // empty for the Budget that NewBudget returns
	held atomic.Int64 // see Held; unused if user is empty

	// The user's waiting readers (budget_wait.go).
	waiting    atomic.Int32
	advanced   atomic.Bool // an unfinished message has grown since the last poll
	advancedAt time.Time   // guarded by waitList.mu
	turn       atomic.Pointer[Conn]
	turnUsed   atomic.Bool // since the last poll
	turnUsedAt time.Time   // guarded by waitList.mu
}

// budgetPool is the memory that the Budgets of all users share.
type budgetPool struct {
	limit    int64
	used     atomic.Int64
	root     *Budget
	users    account.Registry[string, Budget]
	waiters  waitList
	partials partialSet

	lentToWindows atomic.Int64 // the sum of all windowLoans, in bytes; not part of used
}

// NewBudget returns a Budget of limit bytes, which belongs to no user.
func NewBudget(limit int64) *Budget {
	p := &budgetPool{limit: limit, partials: partialSet{all: map[*Receiver]struct{}{}}}
	p.root = &Budget{budgetPool: p}
	return p.root
}

// For returns the Budget that draws on the same memory and charges the given user. A caller that charges it must
// keep the result, and release through it.
func (b *Budget) For(user string) *Budget {
	if !account.IsUser(user) {
		return b.root
	}
	return b.users.Get(user, func() *Budget { return &Budget{budgetPool: b.budgetPool, user: user} })
}

// User returns the name that was passed to For, or "" if the Budget belongs to no user.
func (b *Budget) User() string { return b.user }

// Held returns the bytes that are charged to the user. Without a user, that is all of Used.
func (b *Budget) Held() int64 {
	if b.user == "" {
		return b.used.Load()
	}
	return b.held.Load()
}

// Used returns the number of bytes in use, by all users. It may exceed Limit.
func (b *Budget) Used() int64 {
	if b == nil {
		return 0
	}
	return b.used.Load()
}

// Limit returns the usage in bytes before which all readers have paused, or 0 for a nil Budget.
func (b *Budget) Limit() int64 {
	if b == nil {
		return 0
	}
	return b.limit
}

// HasRoom reports whether the user could go on if another percent of the limit were in use.
func (b *Budget) HasRoom(percent int64) bool {
	if b == nil {
		return true
	}
	total := b.used.Load() + b.limit*percent/100
	claim := account.Claim{User: b.user, Amount: 1, Held: uint64(max(b.Held(), 0)), Total: uint64(max(total, 0)), Bound: uint64(b.limit)}
	return claim.Verdict() == account.Granted
}

// Exhausted reports whether usage has reached the limit, or nine tenths of it for a user who holds more than half.
func (b *Budget) Exhausted() bool { return !b.HasRoom(0) }

// UnderPressure reports whether the user should take only memory that it will soon release. That is so from half of the limit
// on. A user who holds little is exempt for as long as possible, so that it does not pay for the others.
func (b *Budget) UnderPressure() bool {
	if b == nil || b.used.Load() < b.limit/2 {
		return false
	}
	return b.Held() >= b.limit/16 || !b.HasRoom(turnHeadroom)
}

// Charge adds n bytes to the usage. It never blocks, and may exceed the limit.
func (b *Budget) Charge(n int64) {
	b.use(n)
	b.addHeld(n)
}

// Release subtracts n bytes that were added by Charge.
func (b *Budget) Release(n int64) { b.Charge(-n) }

// lendPercent is the usage up to which Borrow succeeds. The remainder is for publishers.
const lendPercent = 60

// Borrow is Charge for a buffer that can do without the memory. It returns false instead if memory is not plentiful.
func (b *Budget) Borrow(n int64) bool {
	if b.Used()+n > b.limit*lendPercent/100 {
		return false
	}
	b.Charge(n)
	return true
}

// use changes only Used.
func (b *Budget) use(n int64) {
	if b != nil {
		b.used.Add(n)
	}
}

// addHeld changes only Held.
func (b *Budget) addHeld(n int64) {
	if b != nil && b.user != "" {
		b.held.Add(n)
	}
}

// ChargeTo charges the connection's messages to a user. Call it in Handler.Opened. Config.Budget must be set.
func (c *Conn) ChargeTo(user string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.cfg.Budget = c.cfg.Budget.For(user)
}

// Budget returns the Budget that the connection charges. It does not change after Handler.Opened.
func (c *Conn) Budget() *Budget { return c.cfg.Budget }
