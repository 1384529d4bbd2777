// Package budget bounds the memory that one node uses to dispatch stored messages to consumers, and shares that memory among
// users and their cursors. A cursor is the dispatch state of one subscription. The cursor scans the backlog in order, and keeps
// an entry in memory for each scanned message until the message is settled (acknowledged or dropped). Its memory therefore grows
// when many messages are in flight or cannot be sent yet.
//
// The Budget keeps running totals, so each Charge must be released when its cursor is deleted or the node stops leading the
// shard.
//
// # Terms
//
// The Terms of package leader define floor, feed and payer.
//
//   - tracked bytes: the state machine's memory for settled ranges above a cursor's floor, failure counts, holes (deleted ranges
//     within a feed) and drop logs. Every replica has this memory; see shard.Machine.AllTrackedBytes.
//   - charge: the memory of one cursor, which counts against the cursor's payer (Charge).
//   - share: a cursor's fair part of the limit. The limit is divided among the users, and then among each user's cursors.
//   - shed: to discard the entries of messages that are scanned but not sent. No message is lost, because the scan returns later.
//   - overtake: to send a message of high priority ahead of the scan (Charge.MayOvertake).
package budget

import (
	"slices"
	"sync"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A Budget bounds the memory that grows with the messages that cursors have in flight or have scanned without sending, for all
// shards of one node (G7, G15). It counts the entries of the cursors that the node leads, and the settled ranges, holes and
// failure counts of all replicas on the node. A Budget is safe for concurrent use.
//
// This memory grows only for messages that a cursor has scanned, so the Budget enforces the limit by stopping scans. To compute a
// cursor's share, the limit is divided equally among the users, and each user's part among that user's cursors.
//
//   - While usage is below 3/4 of the limit, every cursor may grow.
//   - From 3/4 of the limit, the shares are enforced: a cursor stops at 3/4 of its share.
//   - Above 7/8 of the limit, the budget is nearly full, and a cursor stops at 1/4 of its share. A cursor that grew earlier, and
//     holds more than 7/8 of its share, sheds messages: the cursor discards the entries of messages that are scanned but not
//     sent, and scans these messages again later.
//   - Not everything can be shed, so usage can still reach the limit. The cursors of a large user, who holds more than 1/16 of
//     the limit, then stop at 1/32 of their share. Smaller cursors may still grow, so the user's small queues keep working.
//   - When usage is 1/8 above the limit, all cursors of large users stop. At 1/4 above the limit, those of other users stop too.
//   - The stop at 1/4 above the limit does not apply to very small users, who hold less than 1/16 of their part of the limit.
//     Otherwise a single user could block them: failure counts can add 50% to the memory of messages that are already scanned, so
//     usage can grow that far even after the user's scans have stopped.
//
// For example, with a limit of 64 MiB and two users, a user with four cursors has a share of 8 MiB per cursor. Each of these
// cursors stops at 6 MiB once usage reaches 48 MiB. Above 56 MiB, each stops at 2 MiB, and sheds what exceeds 7 MiB.
type Budget struct {
	limit int64

	mu       sync.Mutex
	machines []*shard.Machine
	tracked  int64 // the sum of the tracked bytes of machines, as of the last Refresh
	entries  int64 // bytes of the entries of all cursors
	users    map[string]userCharge
}

// userCharge is the memory that the open cursors of one user hold.
type userCharge struct {
	bytes   int64
	cursors int64 // the number of the user's cursors whose Charge.Total is not 0
}

// Charge is a cursor's state in the Budget.
type Charge struct {
	// Tracked is the state machine's memory for this cursor (Machine.TrackedBytes). The dispatcher keeps the field up to date.
	Tracked int64
	MayGrow bool // the cursor's scan may continue
	// MayOvertake allows the cursor to send high-priority messages ahead of its scan. The field turns false earlier than MayGrow
	// as memory gets short, so package lastvalue also uses it to decide whether an index may add new keys.
	MayOvertake bool

	Total   int64 // Tracked plus entries, in bytes, as of the last Budget.Update; only the Budget may change it
	entries int64 // the part of Total that the entries of the dispatch.Cursor use
}

// New returns a budget of limit bytes.
func New(limit int64) *Budget {
	return &Budget{limit: limit, users: map[string]userCharge{}}
}

// Usage is a snapshot of a budget. The sizes are in bytes.
type Usage struct {
	Limit   int64
	Tracked int64 // tracked by the replicas, as of the last Refresh
	Entries int64 // used by the entries of all cursors
	Users   int   // the number of users with a nonzero charge
}

// Usage returns the limit and the current charges.
func (b *Budget) Usage() Usage {
	b.mu.Lock()
	defer b.mu.Unlock()
	return Usage{Limit: b.limit, Tracked: b.tracked, Entries: b.entries, Users: len(b.users)}
}

// AddReplica counts a replica's tracked bytes toward the budget, whether or not the replica is the leader.
func (b *Budget) AddReplica(m *shard.Machine) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.machines = append(b.machines, m)
}

// RemoveReplica undoes AddReplica.
func (b *Budget) RemoveReplica(m *shard.Machine) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.machines = slices.DeleteFunc(b.machines, func(other *shard.Machine) bool { return other == m })
}

// Refresh rereads the tracked bytes of all replicas.
func (b *Budget) Refresh() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.tracked = 0
	for _, m := range b.machines {
		b.tracked += m.AllTrackedBytes()
	}
}

// Update charges the user payer for a cursor's current memory, and sets c.MayGrow and c.MayOvertake. entries is the size of the
// cursor's entries in bytes.
func (b *Budget) Update(c *Charge, payer string, entries int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	user := b.chargeLocked(c, payer, entries, entries+c.Tracked)
	used := b.tracked + b.entries
	share := b.shareLocked(user)
	isLargeUser := user.bytes > b.limit/16
	isSmallUser := user.bytes < b.limit/16/int64(max(len(b.users), 1))
	switch {
	case !b.enforcesSharesLocked():
		c.MayGrow = true
	case !b.needsSheddingLocked():
		// Between three quarters and seven eighths of the limit are in use.
		c.MayGrow = c.Total < share-share/4
	case used >= b.limit && isLargeUser:
		// Usage has reached the limit despite shedding, and this user is large. Only the user's small cursors may still grow.
		c.MayGrow = c.Total < share/32 && used < b.limit+b.limit/8
	default:
		// The budget is nearly full. Growth also stops when total usage is 1/4 above the limit, except for a very small user.
		// Otherwise other users, who can push usage beyond that bound, would block the small user.
		c.MayGrow = c.Total < share/4 && (isSmallUser || used < b.limit+b.limit/4)
	}
	// A message that overtakes the scan leaves a settled range behind, whose memory is freed only when all earlier messages are
	// settled. Overtaking must therefore stop well before the scan does. Otherwise these ranges would use up the memory that the
	// scan needs to send the earlier messages at full speed.
	c.MayOvertake = c.MayGrow && (used < b.limit/2 || c.Total < share/8)
}

// shareLocked returns the share of each cursor of a user, in bytes.
func (b *Budget) shareLocked(user userCharge) int64 {
	return b.limit / int64(max(len(b.users), 1)) / max(user.cursors, 1)
}

// NeedsShedding reports whether large cursors should shed messages.
func (b *Budget) NeedsShedding() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.needsSheddingLocked()
}

func (b *Budget) needsSheddingLocked() bool { return b.tracked+b.entries > b.limit-b.limit/8 }

// Excess returns how many bytes a cursor should shed while NeedsShedding is true. The result may be negative.
func (b *Budget) Excess(c *Charge, payer string) int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	share := b.shareLocked(b.users[payer])
	if c.Tracked >= share/32 {
		// The cursor has much tracked memory, such as settled ranges above its floor, so shedding could deadlock the cursor. The
		// ranges are freed only after the shed messages are scanned again and settled. But the ranges alone may be enough to keep
		// MayGrow false, and the scan would then never return to these messages.
		return 0
	}
	return c.Total - (share - share/8)
}

// Release removes a cursor's charge from the budget.
func (b *Budget) Release(c *Charge, payer string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.chargeLocked(c, payer, 0, 0)
}

// chargeLocked replaces a cursor's charge, and returns the user's new total.
func (b *Budget) chargeLocked(c *Charge, payer string, entries, total int64) userCharge {
	user := b.users[payer]
	if total == c.Total && entries == c.entries {
		return user
	}
	// Only cursors that hold memory are counted, so that a user's idle cursors do not shrink the shares of the user's busy
	// cursors.
	if c.Total == 0 {
		user.cursors++
	}
	if total == 0 {
		user.cursors--
	}
	user.bytes += total - c.Total
	b.entries += entries - c.entries
	c.entries = entries
	c.Total = total
	if user.cursors == 0 {
		delete(b.users, payer)
	} else {
		b.users[payer] = user
	}
	return user
}

// EnforcesShares reports whether cursors are limited to their shares, which starts at 3/4 of the limit.
func (b *Budget) EnforcesShares() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.enforcesSharesLocked()
}

func (b *Budget) enforcesSharesLocked() bool { return b.tracked+b.entries >= b.limit-b.limit/4 }
