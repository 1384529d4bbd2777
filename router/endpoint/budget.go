package endpoint

import (
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/common/account"
)

// A Budget is a memory limit shared by many connections. It counts received payloads that are not yet released, a fixed amount
// per unsettled delivery, and anything that the application adds with Charge.
//
// Each user has a separate Budget (see [Budget.For]). All these Budgets draw on the same memory, but a user who holds more than
// half of the limit may not use the last tenth. With a limit of 100 MiB, the Budget of a user who holds 60 MiB is exhausted at a
// total usage of 90 MiB, which leaves 10 MiB for the other users.
//
// Charging never blocks or fails. Instead, when a user's Budget is nearly exhausted, each of the user's connections stops reading
// at the next transfer frame (budget_wait.go). Frames before that transfer are still processed, and connections with
// Config.Internal set do not stop.
//
// Pausing would deadlock if memory could be released only by reading frames that are behind the paused transfer. This package
// avoids that for each kind of memory:
//   - A payload that is being written is released when the write completes. A peer that does not read is disconnected after
//     Config.WriteTimeout, which is not extended while the Budget is exhausted.
//   - A queued outgoing payload may be waiting for credit in the peer's next flow, and an unsettled delivery waits for the peer's
//     disposition. So if a connection has queued deliveries or many unsettled ones, the pause ends once none of the user's
//     connections has made progress for two seconds. The connection then reads on, but refuses incoming deliveries until memory
//     is available.
//   - A message that waits in the application for a consumer may need that consumer's flow or disposition. The application
//     reports such messages with [Receiver.HoldBack], so that a long pause ends in refusals too.
//   - A partly received message can complete only if the reader continues, so the connections take turns to finish a message. If
//     no message can finish, the link with the largest unfinished message is detached with amqp:resource-limit-exceeded
//     (budget_partials.go).
//
// A refused delivery is dropped if it is pre-settled. Otherwise the delivery is rejected with amqp:resource-limit-exceeded (a
// [Client] releases it instead; see also [Receiver.SetCloseWhenOutOfMemory]). Stats.Refused counts both kinds. A [Stream] (a
// large message that the Handler gets while it is still arriving) is never refused, so a connection that is paused at a Stream's
// frame stays paused.
//
// An application that retains a [Message] until a peer responds must bound that time, or copy the bytes and account for the copy
// elsewhere.
//
// A Budget is safe for concurrent use. A nil *Budget has no limit and can be charged, but For, User, Held, Borrow and
// ExpireUnfinished need a non-nil Budget.
type Budget struct {
	*budgetPool
	user string       // empty for the Budget that NewBudget returns
	held atomic.Int64 // bytes charged to the user; unused if user is empty

	// These fields coordinate the user's readers that wait for memory. One connection at a time has the turn, and may finish a
	// partly received message (budget_wait.go).
	waiting    atomic.Int32 // number of the user's readers that are paused
	advanced   atomic.Bool  // a multi-frame message has grown since the last waitList.poll
	advancedAt time.Time    // when a reader last made progress; guarded by waitList.mu
	turn       atomic.Pointer[Conn]
	turnUsed   atomic.Bool // the connection with the turn has read a frame since the last poll
	turnUsedAt time.Time   // when the turn was last granted or used; guarded by waitList.mu
}

// budgetPool is the memory that the Budgets of all users share.
type budgetPool struct {
	limit    int64
	used     atomic.Int64
	root     *Budget
	users    account.Registry[string, Budget]
	waiters  waitList
	partials partialSet

	// lentToWindows is the total number of bytes by which Config.WidenWindow has widened the sessions' incoming windows. These
	// bytes are not included in the field used.
	lentToWindows atomic.Int64
}

// NewBudget returns a Budget of limit bytes, which belongs to no user.
func NewBudget(limit int64) *Budget {
	p := &budgetPool{limit: limit, partials: partialSet{all: map[*Receiver]struct{}{}}}
	p.root = &Budget{budgetPool: p}
	return p.root
}

// For returns the Budget that draws on the same memory as b and charges the given user. A caller that charges the result must
// keep the pointer, and call Release on that pointer instead of calling For again. The pool refers to a user's Budget only
// weakly, so the Budget and its count would otherwise be garbage collected.
func (b *Budget) For(user string) *Budget {
	if !account.IsUser(user) {
		return b.root
	}
	return b.users.Get(user, func() *Budget { return &Budget{budgetPool: b.budgetPool, user: user} })
}

// User returns the name that was passed to For, or "" if the Budget belongs to no user.
func (b *Budget) User() string { return b.user }

// Held returns the bytes that are charged to the user. For a Budget that belongs to no user, Held equals Used.
func (b *Budget) Held() int64 {
	if b.user == "" {
		return b.used.Load()
	}
	return b.held.Load()
}

// Used returns the number of bytes in use by all users. The result may exceed Limit.
func (b *Budget) Used() int64 {
	if b == nil {
		return 0
	}
	return b.used.Load()
}

// Limit returns the limit in bytes, or 0 for a nil Budget. Readers pause before the usage reaches the limit.
func (b *Budget) Limit() int64 {
	if b == nil {
		return 0
	}
	return b.limit
}

// HasRoom reports whether the user's Budget would still not be exhausted if the usage grew by the given percentage of the limit.
func (b *Budget) HasRoom(percent int64) bool {
	if b == nil {
		return true
	}
	total := b.used.Load() + b.limit*percent/100
	claim := account.Claim{User: b.user, Amount: 1, Held: uint64(max(b.Held(), 0)), Total: uint64(max(total, 0)), Bound: uint64(b.limit)}
	return claim.Verdict() == account.Granted
}

// Exhausted reports whether usage has reached the limit. For a user who holds more than half of the limit, the threshold is nine
// tenths of the limit.
func (b *Budget) Exhausted() bool { return !b.HasRoom(0) }

// UnderPressure reports whether the user is under memory pressure, and should take only memory that will soon be released.
// Pressure begins when half of the limit is in use. A user who holds less than a sixteenth of the limit is exempt until memory is
// nearly exhausted, so that heavy users do not slow down light users.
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

// borrowPercent is the usage, in percent of the limit, up to which Borrow succeeds. The remainder is kept for publishers.
const borrowPercent = 60

// Borrow is like Charge, for a buffer that can work without the extra memory. If the usage would exceed 60% of the limit, Borrow
// charges nothing and returns false.
func (b *Budget) Borrow(n int64) bool {
	if b.Used()+n > b.limit*borrowPercent/100 {
		return false
	}
	b.Charge(n)
	return true
}

// use adds n bytes to the total usage, without charging a user. use and addHeld are separate for shared memory, such as a read
// buffer that several messages point into. Such memory counts once in the total, but is charged to each holder.
func (b *Budget) use(n int64) {
	if b != nil {
		b.used.Add(n)
	}
}

// addHeld adds n bytes to the user's share, without changing the total usage.
func (b *Budget) addHeld(n int64) {
	if b != nil && b.user != "" {
		b.held.Add(n)
	}
}

// ChargeTo charges the connection's messages to a user. Call ChargeTo in Handler.Opened. Config.Budget must be set.
func (c *Conn) ChargeTo(user string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.cfg.Budget = c.cfg.Budget.For(user)
}

// Budget returns the Budget that the connection charges. The result does not change after Handler.Opened.
func (c *Conn) Budget() *Budget { return c.cfg.Budget }
