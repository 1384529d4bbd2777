// Package budget bounds the memory that dispatch takes on one node, and shares it among users and their cursors. The sum
// is that of the charges, so each Charge must be released when its cursor is deleted or its epoch ends.
package budget

import (
	"slices"
	"sync"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A Budget bounds the memory that grows with the messages that are in flight or passed over, for all shards of one
// node (G7, G15). It counts the entries of the cursors that the node leads, and the settled ranges, holes and failure counts
// of all its replicas. It is safe for concurrent use.
//
// Only a message that a cursor has scanned adds to any of these, so the budget is kept by stopping scans:
//
//   - Up to three quarters of the limit, every cursor may grow.
//   - Beyond that it has a share: the limit is divided equally among the users, and each user's part among its cursors. A
//     cursor stops at three quarters of its share.
//   - From seven eighths of the limit on, the budget is tight. A cursor stops at a quarter of its share. Those that hold more
//     than seven eighths of it, because they came first, shed messages that they have only passed over.
//   - Not all can be shed, so the sum can still pass the limit. Then a user who holds much keeps a thirty-second of each share,
//     so that its small queues keep working beside its large ones.
//   - Those stop an eighth above the limit, and the other users a quarter above it.
//   - Failures can add half again to what is scanned already, so one user can take the sum past that too. Users who hold very
//     little therefore never stop for the sum.
type Budget struct {
	limit int64

	mu       sync.Mutex
	machines []*shard.Machine
	tracked  int64 // by all machines, as of the last refresh
	entries  int64 // of all cores
	users    map[string]userCharge
}

// userCharge is what the open cursors of one user hold.
type userCharge struct {
	bytes   int64
	cursors int64 // those that hold anything
}

// Charge is a cursor's state in the DispatchBudget.
type Charge struct {
	Tracked     int64 // its Machine.TrackedBytes; the dispatcher keeps it up to date
	MayGrow     bool  // its scan may continue
	MayOvertake bool  // it may send urgent messages ahead of its scan, or take new last-value keys

	Total   int64 // bytes, as last charged; read-only
	entries int64 // the part of the total that is in its core
}

// New returns a budget of limit bytes.
func New(limit int64) *Budget {
	return &Budget{limit: limit, users: map[string]userCharge{}}
}

// Usage is a snapshot of a budget. The sizes are in bytes.
type Usage struct {
	Limit   int64
	Tracked int64 // by the replicas, as of the last refresh
	Entries int64 // of the cursors' cores
	Users   int   // that are charged for anything
}

// Usage returns the limit, and what is charged against it.
func (b *Budget) Usage() Usage {
	b.mu.Lock()
	defer b.mu.Unlock()
	return Usage{Limit: b.limit, Tracked: b.tracked, Entries: b.entries, Users: len(b.users)}
}

// AddReplica counts the state of a replica from now on, whether or not it leads.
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

// Refresh reads what the replicas hold.
func (b *Budget) Refresh() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.tracked = 0
	for _, m := range b.machines {
		b.tracked += m.AllTrackedBytes()
	}
}

// Update charges what a cursor of payer holds now, and sets c.MayGrow. entries is the size of its core in bytes.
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
		// Shedding has not kept the sum within the limit. Only this user's small cursors may still grow.
		c.MayGrow = c.Total < share/32 && used < b.limit+b.limit/8
	default:
		// The budget is tight. A user who holds very little is exempt from the bound on the sum, which others can
		// exceed.
		c.MayGrow = c.Total < share/4 && (isSmallUser || used < b.limit+b.limit/4)
	}
	// An urgent message leaves a settled range, which only the messages before it can free. So overtaking stops well before
	// the scan does, and those go out at full speed.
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

// Excess returns how many bytes a cursor should shed while the budget is tight. It may be negative.
func (b *Budget) Excess(c *Charge, payer string) int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	share := b.shareLocked(b.users[payer])
	if c.Tracked >= share/32 {
		// Its settled ranges alone could keep the scan from returning to the shed messages, and only settling those frees them.
		return 0
	}
	return c.Total - (share - share/8)
}

// Release ends the charge for a cursor.
func (b *Budget) Release(c *Charge, payer string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.chargeLocked(c, payer, 0, 0)
}

// chargeLocked replaces the charge for a cursor, and returns that of its user.
func (b *Budget) chargeLocked(c *Charge, payer string, entries, total int64) userCharge {
	user := b.users[payer]
	if total == c.Total && entries == c.entries {
		return user
	}
	// Only cursors that hold something divide their user's part, so idle ones do not shrink the shares.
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

// EnforcesShares reports whether cursors are held to their shares.
func (b *Budget) EnforcesShares() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.enforcesSharesLocked()
}

func (b *Budget) enforcesSharesLocked() bool { return b.tracked+b.entries >= b.limit-b.limit/4 }
