package leader

import (
	"slices"
	"sync"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A DispatchBudget bounds the memory that grows with the messages that are in flight or passed over, for all shards of one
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
type DispatchBudget struct {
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

// cursorCharge is a cursor's state in the DispatchBudget.
type cursorCharge struct {
	tracked int64 // its Machine.TrackedBytes; the dispatcher keeps it up to date
	mayGrow bool  // its scan may continue

	total   int64 // bytes, as last charged; read-only
	entries int64 // the part of the total that is in its core
}

// NewDispatchBudget returns a budget of limit bytes.
func NewDispatchBudget(limit int64) *DispatchBudget {
	return &DispatchBudget{limit: limit, users: map[string]userCharge{}}
}

// budgetUsage is a snapshot of a budget. The sizes are in bytes.
type budgetUsage struct {
	Limit   int64
	Tracked int64 // by the replicas, as of the last refresh
	Entries int64 // of the cursors' cores
	Users   int   // that are charged for anything
}

// usage returns the limit, and what is charged against it.
func (b *DispatchBudget) usage() budgetUsage {
	b.mu.Lock()
	defer b.mu.Unlock()
	return budgetUsage{Limit: b.limit, Tracked: b.tracked, Entries: b.entries, Users: len(b.users)}
}

// addReplica counts the state of a replica from now on, whether or not it leads.
func (b *DispatchBudget) addReplica(m *shard.Machine) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.machines = append(b.machines, m)
}

// removeReplica undoes addReplica.
func (b *DispatchBudget) removeReplica(m *shard.Machine) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.machines = slices.DeleteFunc(b.machines, func(other *shard.Machine) bool { return other == m })
}

// refresh reads what the replicas hold.
func (b *DispatchBudget) refresh() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.tracked = 0
	for _, m := range b.machines {
		b.tracked += m.AllTrackedBytes()
	}
}

// update charges what a cursor of payer holds now, and sets c.MayGrow. entries is the size of its core in bytes.
func (b *DispatchBudget) update(c *cursorCharge, payer string, entries int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	user := b.chargeLocked(c, payer, entries, entries+c.tracked)
	if !b.isSpentLocked() {
		c.mayGrow = true
		return
	}
	used := b.tracked + b.entries
	share := b.shareLocked(user)
	holdsMuch := user.bytes > b.limit/16
	holdsLittle := user.bytes < b.limit/16/int64(max(len(b.users), 1))
	switch {
	case !b.isTightLocked():
		// Between three quarters and seven eighths of the limit are in use.
		c.mayGrow = c.total < share-share/4
	case used >= b.limit && holdsMuch:
		// Shedding has not kept the sum within the limit. Only this user's small cursors may still grow.
		c.mayGrow = c.total < share/32 && used < b.limit+b.limit/8
	default:
		// The budget is tight. A user who holds very little is exempt from the bound on the sum, which others can
		// exceed.
		c.mayGrow = c.total < share/4 && (holdsLittle || used < b.limit+b.limit/4)
	}
}

// shareLocked returns the share of each cursor of a user, in bytes.
func (b *DispatchBudget) shareLocked(user userCharge) int64 {
	return b.limit / int64(max(len(b.users), 1)) / max(user.cursors, 1)
}

// isTight reports whether large cursors should shed messages.
func (b *DispatchBudget) isTight() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.isTightLocked()
}

func (b *DispatchBudget) isTightLocked() bool { return b.tracked+b.entries > b.limit-b.limit/8 }

// excess returns how many bytes a cursor should shed while the budget is tight. It may be negative.
func (b *DispatchBudget) excess(c *cursorCharge, payer string) int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	share := b.shareLocked(b.users[payer])
	if c.tracked >= share/32 {
		// Its settled ranges alone could keep the scan from returning to the shed messages, and only settling those frees them.
		return 0
	}
	return c.total - (share - share/8)
}

// release ends the charge for a cursor.
func (b *DispatchBudget) release(c *cursorCharge, payer string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.chargeLocked(c, payer, 0, 0)
}

// chargeLocked replaces the charge for a cursor, and returns that of its user.
func (b *DispatchBudget) chargeLocked(c *cursorCharge, payer string, entries, total int64) userCharge {
	user := b.users[payer]
	if total == c.total && entries == c.entries {
		return user
	}
	// Only cursors that hold something divide their user's part, so idle ones do not shrink the shares.
	if c.total == 0 {
		user.cursors++
	}
	if total == 0 {
		user.cursors--
	}
	user.bytes += total - c.total
	b.entries += entries - c.entries
	c.entries = entries
	c.total = total
	if user.cursors == 0 {
		delete(b.users, payer)
	} else {
		b.users[payer] = user
	}
	return user
}

// isSpent reports whether cursors are held to their shares.
func (b *DispatchBudget) isSpent() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.isSpentLocked()
}

func (b *DispatchBudget) isSpentLocked() bool { return b.tracked+b.entries >= b.limit-b.limit/4 }
