package storeclient

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage/tick"
)

// deliveryMemory accounts for the delivery payloads that the router has received and not yet released, and for the
// details of outcomes that are not committed yet.
//
// Each user has an allowance of an eighth of the total. It borrows what it holds beyond that from the router's message
// memory, and borrowed bytes do not count here. There are four levels:
//
//   - Normally each link gets credit for what fits in Config.LinkDeliveryBytes.
//   - When memory is scarce for a user, each of its links gets one message at a time, and only when it holds none, so
//     that consumers that read are served alongside those that do not.
//   - A user who is beyond its allowance and cannot borrow is withheld: the credit of all its links is withdrawn. The
//     withdrawal precedes the next extension of a shard's delivery window. So however many links the user has, it gets at
//     most one more window from each shard, for which the rest of the total has room. This needs logins.
//   - At the total, no delivery window is extended.
//
// The records of unsettled deliveries have a bound of their own; see recordAccount.
//
// A link that reads nothing while it keeps others waiting is ended; see endStuckLinks.
type deliveryMemory struct {
	bytes    atomic.Int64 // including borrowed ones
	borrowed atomic.Int64
	total    int64
	users    account.Registry[store.Memory, deliveryAccount]
	changes  atomic.Uint64 // counts the changes of any user's restraint
	onChange func()        // called after such a change, and when wanted memory is available; must not block
	wanted   atomic.Bool   // a shard waits for memory
}

func (h *deliveryMemory) own() int64   { return h.bytes.Load() - h.borrowed.Load() }
func (h *deliveryMemory) scarce() bool { return h.own() >= h.total/2 }
func (h *deliveryMemory) full() bool   { return h.own() >= h.total }

// mustWait returns the result of full. If that is true, onChange is called when memory has been released.
func (h *deliveryMemory) mustWait(full func() bool) bool {
	if !full() {
		return false
	}
	h.wanted.Store(true)
	return full() // a release may have preceded the flag
}

// deliveryAccount is one user's part of the deliveryMemory.
type deliveryAccount struct {
	node   *deliveryMemory
	lender store.Memory // may be nil
	isUser bool

	bytes   atomic.Int64
	records recordAccount

	mu       sync.Mutex // serializes the writes of the fields below
	borrowed atomic.Int64
	withheld atomic.Bool
}

func (h *deliveryMemory) account(lender store.Memory) *deliveryAccount {
	return h.users.Get(lender, func() *deliveryAccount {
		a := &deliveryAccount{node: h, lender: lender, isUser: lender != nil && account.IsUser(lender.User())}
		a.records = recordAccount{lender: lender, allowance: a.allowance(), onChange: h.creditThrottleChanged}
		return a
	})
}

// initialAvgSize is the assumed payload size before the first delivery, and minAvgSize the lowest that is ever assumed.
const (
	initialAvgSize = 16 << 10
	minAvgSize     = 64
)

// linkUsage is the memory that one link holds. It is guarded by subscription.mu.
type linkUsage struct {
	bytes      int64  // unreleased payload bytes
	avgSize    int64  // moving average of the payload size
	records    int    // see subscription.countRecords
	freed      uint64 // number of releases, which shows progress
	lastSample memorySample
}

// add counts the payload of a new delivery.
func (u *linkUsage) add(size int64) {
	u.bytes += size
	u.avgSize += (size - u.avgSize) / 8
}

func (u *linkUsage) free(size int64) {
	u.bytes -= size
	u.freed++
}

// creditThrottle says how a link's credit is reduced because of what all of its user's links hold.
type creditThrottle struct {
	withheld       bool // see deliveryMemory
	shortOfRecords bool // see recordAccount and store.UnsettledBound
}

func (s *subscription) currentCreditThrottle() creditThrottle {
	return creditThrottle{withheld: s.memory.withheld.Load(), shortOfRecords: s.memory.records.short.Load() || s.req.UnsettledBound.Reached()}
}

func (h *deliveryMemory) creditThrottleChanged() {
	h.changes.Add(1)
	h.onChange()
}

func (a *deliveryAccount) allowance() int64 { return a.node.total / 8 }

// scarce reports whether the user's links get one message at a time.
func (a *deliveryAccount) scarce() bool {
	held := a.bytes.Load()
	// A shortage of the whole node spares the users who hold little, so that others cannot slow them down (G15).
	return held >= a.node.total/2 || a.withheld.Load() || (a.node.scarce() && held >= a.allowance()/2)
}

// full reports whether the user may not even continue the messages that it has begun to receive.
func (a *deliveryAccount) full() bool {
	// One user must not take the last quarter, which the others need (G15).
	return a.node.full() || (a.isUser && a.bytes.Load()-a.borrowed.Load() >= a.node.total/4*3)
}

func (a *deliveryAccount) acquire(n int64) { a.add(n) }
func (a *deliveryAccount) release(n int64) { a.add(-n) }

func (a *deliveryAccount) add(n int64) {
	a.node.bytes.Add(n)
	held := a.bytes.Add(n)
	// The loan changes only if the user is beyond its allowance before or after this call. Otherwise avoid the lock.
	if a.lender != nil && max(held, held-n) > a.allowance() {
		a.balance()
	}
	// Wake the shards that wait for memory. The swap lets only one of several concurrent releases do that.
	if n <= 0 && a.node.wanted.Load() && !a.full() && a.node.wanted.Swap(false) {
		a.node.onChange()
	}
}

// balance borrows what the user holds beyond its allowance, or returns what it no longer needs.
func (a *deliveryAccount) balance() {
	a.mu.Lock()
	defer a.mu.Unlock()
	missing := max(a.bytes.Load()-a.allowance(), 0) - a.borrowed.Load()
	if missing < 0 {
		a.lender.Release(-missing)
	}
	covered := missing <= 0 || a.lender.Borrow(missing)
	if covered {
		a.borrowed.Add(missing)
		a.node.borrowed.Add(missing)
	}
	// Without logins all clients share one account, and withholding it would stop them all.
	if withheld := a.isUser && !covered; a.withheld.Swap(withheld) != withheld {
		a.node.creditThrottleChanged()
	}
}

// markThrottleChanges schedules new credit for the links of the users whose restraint has changed since the last step.
// The caller holds s.mu.
func (s *shard) markThrottleChanges() {
	changes := s.client.memory.changes.Load()
	if changes == s.memoryChanges {
		return
	}
	s.memoryChanges = changes
	for _, generations := range s.links {
		for _, sub := range generations {
			if sub.currentCreditThrottle() != sub.creditThrottle && !sub.marks.isDirty {
				sub.marks.isDirty = true
				s.dirty = append(s.dirty, sub)
			}
		}
	}
}

const (
	// stuckTimeout is how long a link may hold memory without reading while no user gets deliveries.
	stuckTimeout = 10 * time.Second
	// withheldRounds multiplies stuckTimeout if only the link's own user waits. A worker may be busy for that long.
	withheldRounds = 6
	// balanceInterval is how often a user tries again to borrow. The lender has no change notification.
	balanceInterval = 400 * time.Millisecond
)

// watchMemory runs until Close.
func (c *Client) watchMemory() {
	ticks := uint64(0)
	tick.Every(c.ctx, balanceInterval, func() {
		waiting := false
		for _, user := range c.memory.users.All() {
			// Adding nothing retries a loan that has failed.
			user.add(0)
			user.records.balance(true)
			waiting = waiting || user.withheld.Load() || user.full()
		}
		ticks++
		if perRound := uint64(stuckTimeout / balanceInterval); waiting && ticks%perRound == 0 {
			c.endStuckLinks(ticks / perRound)
		}
	})
}

// memorySample is the state of a link at one round of endStuckLinks.
type memorySample struct {
	round    uint64
	progress uint64
	stuck    int // for how many rounds in a row it has held memory and made no progress
}

// endStuckLinks ends the links that keep others waiting: they hold memory, and their clients read nothing.
func (c *Client) endStuckLinks(round uint64) {
	full := c.memory.full()
	for _, s := range c.shardList() {
		s.mu.Lock()
		links := s.linkList()
		s.mu.Unlock()
		ended := 0
		for _, sub := range links {
			rounds := sub.stuckRounds(round)
			blocksAll := full && rounds > 0
			blocksItsUser := sub.memory.withheld.Load() && rounds >= withheldRounds
			if blocksAll || blocksItsUser {
				ended++
				sub.terminate(string(amqp.ErrCondResourceLimitExceeded), "the node is short of memory for deliveries, "+
					"and this link has read nothing for "+(time.Duration(rounds)*stuckTimeout).String())
				sub.reportDetach(store.LinkDetach)
			}
		}
		if ended > 0 {
			s.log.Warn("ended links that hold scarce delivery memory and read nothing", "links", ended)
		}
	}
}

// stuckRounds samples the link, and returns memorySample.stuck.
func (s *subscription) stuckRounds(round uint64) int {
	sample := memorySample{round: round}
	if s.req.Progress != nil {
		sample.progress = s.req.Progress()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	before := s.usage.lastSample
	s.usage.lastSample = memorySample{}
	// A link that waits for others' memory is not at fault.
	if s.usage.bytes == 0 || slices.ContainsFunc(s.deliveries.tails, (*deliveryTail).starved) {
		return 0
	}
	// Both counters only grow, so the sum is unchanged only if neither has moved.
	sample.progress += s.usage.freed
	// Rounds are skipped while no user waits. A sample from before such a break says nothing about now.
	consecutive := before.round != 0 && before.round == round-1
	if consecutive && before.progress == sample.progress {
		sample.stuck = before.stuck + 1
	}
	s.usage.lastSample = sample
	return sample.stuck
}
