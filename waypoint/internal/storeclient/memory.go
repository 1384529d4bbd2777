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

// deliveryMemory bounds the memory of deliveries, so that consumers that stop reading cannot exhaust it. A payload counts from
// its arrival until the router releases it, which the router does when the payload has left its memory. The errors and
// annotations in consumers' outcomes count until the outcomes are committed.
//
// The total is Config.DeliveryBytes, and each user has an allowance of an eighth of the total. For example, a total of 64 MiB
// gives an allowance of 8 MiB. A user who holds 20 MiB must then borrow 12 MiB from the router's message memory, and only the
// other 8 MiB count against the total. Deliveries are throttled in four levels:
//   - Normally each link gets credit for as many messages as fit in Config.LinkDeliveryBytes.
//   - When memory is scarce for a user (deliveryAccount.scarce), each of the user's links gets its next message only after
//     releasing the previous payload. Consumers that keep reading are thus still served.
//   - A logged-in user who exceeds the allowance and cannot borrow is withheld, which means that all the user's links lose their
//     credit. A shard's leader may send only as many bytes as its deliveryWindow allows, and learns of the lost credit before
//     that window is extended. So at most one more window per shard can arrive for the user, and the total has room for that.
//   - When the total is reached, no delivery window is extended.
//
// recordAccount separately bounds the bookkeeping for each delivery. endStuckLinks ends a link that reads nothing while other
// links wait for memory.
type deliveryMemory struct {
	bytes    atomic.Int64 // all bytes that the users hold, including the borrowed bytes
	borrowed atomic.Int64
	total    int64
	users    account.Registry[store.Memory, deliveryAccount]
	changes  atomic.Uint64 // counts the changes of any user's creditThrottle
	onChange func()        // called when changes grows, and when memory is released while wanted is set; must not block
	// wanted is set by mustWait when a shard waits for memory. It is cleared by the release that calls onChange.
	wanted atomic.Bool
}

func (h *deliveryMemory) own() int64   { return h.bytes.Load() - h.borrowed.Load() }
func (h *deliveryMemory) scarce() bool { return h.own() >= h.total/2 }
func (h *deliveryMemory) full() bool   { return h.own() >= h.total }

// mustWait reports whether the caller must wait for memory. full is the check that applies to the caller: deliveryMemory.full for
// the node, or deliveryAccount.full for one user. If the caller must wait, onChange will be called when memory is released.
func (h *deliveryMemory) mustWait(full func() bool) bool {
	if !full() {
		return false
	}
	h.wanted.Store(true)
	return full() // Check again, because a release just before wanted was set would not have called onChange.
}

// deliveryAccount is one user's part of the deliveryMemory.
type deliveryAccount struct {
	node   *deliveryMemory
	lender store.Memory // the router's message memory, from which the user borrows; may be nil
	isUser bool         // the account belongs to a logged-in user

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

// initialAvgSize is the assumed payload size before a link's first delivery, and minAvgSize is the lowest size that is ever
// assumed.
const (
	initialAvgSize = 16 << 10
	minAvgSize     = 64
)

// linkUsage is the memory that one link holds. It is guarded by subscription.mu.
type linkUsage struct {
	bytes      int64  // unreleased payload bytes
	avgSize    int64  // moving average of the payload size
	records    int    // delivery records charged to the user; see subscription.countRecords
	freed      uint64 // number of releases so far, which stuckRounds takes as a sign of progress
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

// creditThrottle says whether a link's credit is reduced, and why. The cause is not the link's own usage, but the total usage of
// a group of links, such as all links of the link's user.
type creditThrottle struct {
	withheld bool // The user exceeds the allowance and cannot borrow, so the link gets no credit.
	// The link gets one delivery at a time, because its user or its store.UnsettledBound has too many unsettled deliveries.
	shortOfRecords bool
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
	// A node-wide shortage does not apply to users who hold little memory, so that other users cannot slow them down (G15).
	return held >= a.node.total/2 || a.withheld.Load() || (a.node.scarce() && held >= a.allowance()/2)
}

// full reports whether the user gets no more memory, not even to finish receiving a large message.
func (a *deliveryAccount) full() bool {
	// A single user must not take the last quarter of the total, which is reserved for the other users (G15).
	return a.node.full() || (a.isUser && a.bytes.Load()-a.borrowed.Load() >= a.node.total/4*3)
}

func (a *deliveryAccount) acquire(n int64) { a.add(n) }
func (a *deliveryAccount) release(n int64) { a.add(-n) }

func (a *deliveryAccount) add(n int64) {
	a.node.bytes.Add(n)
	held := a.bytes.Add(n)
	// The borrowed amount changes only if the user exceeds the allowance before or after this call. Otherwise avoid the lock.
	if a.lender != nil && max(held, held-n) > a.allowance() {
		a.balance()
	}
	// Wake the shards that wait for memory. The swap lets only one of several concurrent releases do that.
	if n <= 0 && a.node.wanted.Load() && !a.full() && a.node.wanted.Swap(false) {
		a.node.onChange()
	}
}

// balance borrows the bytes that the user holds beyond the allowance, or gives back borrowed bytes that are no longer needed. If
// borrowing fails, the user is withheld.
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
	// Only the account of a logged-in user can be withheld. Without logins all clients share one account, so withholding that
	// account would stop every client.
	if withheld := a.isUser && !covered; a.withheld.Swap(withheld) != withheld {
		a.node.creditThrottleChanged()
	}
}

// markThrottleChanges schedules a credit update for each link whose creditThrottle is outdated. The caller holds s.mu.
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
	// stuckTimeout is the interval between two rounds of endStuckLinks. While delivery memory is full, which blocks all users, a
	// link that holds memory and reads nothing for this long is ended.
	stuckTimeout = 10 * time.Second
	// withheldRounds is how many rounds (60 s in total) a link may read nothing if the link blocks only its own, withheld user.
	// The limit is generous because a healthy consumer may be busy for that long.
	withheldRounds = 6
	// balanceInterval is how often a failed attempt to borrow is retried. Polling is necessary because store.Memory does not
	// signal when it has room.
	balanceInterval = 400 * time.Millisecond
)

// watchMemory periodically retries borrowing, and ends stuck links while a user waits for memory. It runs until Close.
func (c *Client) watchMemory() {
	ticks := uint64(0)
	tick.Every(c.ctx, balanceInterval, func() {
		waiting := false
		for _, user := range c.memory.users.All() {
			// Adding 0 bytes retries a failed attempt to borrow.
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
	stuck    int // consecutive rounds in which the link has held memory and made no progress
}

// endStuckLinks ends the links that block other links by holding memory while their clients read nothing.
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

// stuckRounds samples the link, and returns for how many consecutive rounds the link has held memory without making progress.
func (s *subscription) stuckRounds(round uint64) int {
	sample := memorySample{round: round}
	if s.req.Progress != nil {
		sample.progress = s.req.Progress()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	before := s.usage.lastSample
	s.usage.lastSample = memorySample{}
	// The link is not stuck if it holds no memory. Nor is it stuck if its consumer has read all that has arrived of a large
	// message and is waiting for the next chunk, which cannot be fetched while delivery memory is full.
	if s.usage.bytes == 0 || slices.ContainsFunc(s.deliveries.tails, (*deliveryTail).starved) {
		return 0
	}
	// Progress is the sum of two counters, req.Progress and usage.freed. Both only grow, so the sum is unchanged only if neither
	// counter has moved.
	sample.progress += s.usage.freed
	// watchMemory skips rounds while no user waits for memory. A sample from before skipped rounds is too old to compare with.
	consecutive := before.round != 0 && before.round == round-1
	if consecutive && before.progress == sample.progress {
		sample.stuck = before.stuck + 1
	}
	s.usage.lastSample = sample
	return sample.stuck
}
