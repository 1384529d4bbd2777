package lastvalue

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/budget"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// keyBytes is the approximate heap size of one entry in an index.
const keyBytes = 128

// entry is one message of a backlog.
type entry struct {
	shard.Range
	priority   shard.Priority
	isSpared   bool   // The message is superseded, but may still be sent, so that a slow consumer gets some value for the key (spare.go).
	waitsSince uint32 // The value of index.turn (a count of sent messages) when the key began to wait for delivery.
}

// index maps each key in the backlog of one last-value subscription to the key's newest message. When a message is published, the
// leader uses the index to find the older message with the same key, which is then superseded and should be dropped.
type index struct {
	sub, feed, seeks uint64
	payer            string
	isLoading        bool

	// Both maps may contain messages that have since been settled.
	newest  map[model.Digest]entry
	flagged map[uint64]entry // By seq, the superseded messages that could not be dropped yet.

	highestSent uint64 // the highest seq that the subscription has sent
	turn        uint32 // counts the increases of highestSent, and may wrap around

	// charge and mayUpdate determine which messages the index has memory for (hasMemoryFor). They must not change while publishes
	// are added to a batch. A Forecast predicts which message each publish will supersede, to check the backlog's limits, and
	// index.put must later reach the same decision.
	charge    budget.Charge
	mayUpdate bool // A message whose key is already indexed may supersede the older message, even if there is no memory for new keys.

	unindexed int // messages not indexed for lack of memory, and not yet reported
	hasWarned bool
}

func newIndex(cur *shard.Cursor) *index {
	return &index{
		sub: cur.Sub, feed: cur.Feed, seeks: cur.Seeks, payer: cur.Payer, isLoading: cur.Backlog.Messages > 0,
		newest: map[model.Digest]entry{}, flagged: map[uint64]entry{},
	}
}

func (x *index) isFlagged(seq uint64) bool {
	_, ok := x.flagged[seq]
	return ok
}

// hasMemoryFor reports whether the budget allows the index to record a message with key.
func (x *index) hasMemoryFor(key model.Digest) bool {
	// An index cannot discard keys when memory is short, and only deliveries free its memory. But deliveries need memory from the
	// same budget, so the index must stop growing well before the budget is used up. budget.Charge.MayOvertake turns false early
	// enough, so new keys are indexed only while it is true.
	if x.charge.MayOvertake {
		return true
	}
	_, isKnown := x.newest[key]
	return isKnown && x.mayUpdate
}

// put records m. If the index already has a message with the same key, the earlier of the two is superseded. put appends the
// superseded message to the given slice, and returns the slice.
func (x *index) put(cur *shard.Cursor, key model.Digest, m entry, older []entry) []entry {
	if !x.hasMemoryFor(key) {
		x.unindexed++
		return older
	}
	other, isKnown := x.newest[key]
	if other.From > m.From {
		// m is the superseded message. That happens while the index loads, if a newer message with the same key was published
		// before m was read from disk.
		return append(older, m)
	}
	other.isSpared = x.mustSpare(cur, other)
	m.waitsSince = x.turn
	if keepsWaiting := other.From > x.highestSent && !other.isSpared; keepsWaiting {
		m.waitsSince = other.waitsSince
	}
	x.newest[key] = m
	if isKnown {
		return append(older, other)
	}
	return older
}

// prune removes the settled messages once they make up most of the index. The amortized time per message is constant.
func (x *index) prune(machine *shard.Machine, backlog uint64) {
	if uint64(len(x.newest)) <= 2*backlog {
		return
	}
	unsettled := map[model.Digest]entry{} // a new map, because a Go map does not shrink
	for key, m := range x.newest {
		if !machine.IsSettled(x.sub, m.From) {
			unsettled[key] = m
		}
	}
	x.newest = unsettled
}

// updateCharge charges the memory budget for the index, and decides how the index may grow.
//
// Dropping a superseded message from the middle of a backlog can cost memory in the state machine: a settled range in the cursor,
// and a hole (a deleted range) in the message log. ranges and holes are their current numbers. At worst, there is one of each
// next to every remaining message. So each key is charged for one range and one hole in advance, which lets updates of known keys
// continue when there is no memory for new keys.
//
// Messages without a key are not charged in advance, so ranges can outnumber keys. The advance charge then no longer covers the
// updates, and they stop whenever new keys do; see hasMemoryFor.
func (x *index) updateCharge(b *budget.Budget, ranges, holes int) {
	keys := len(x.newest) + len(x.flagged)
	expected := max(keys, ranges)
	holes = min(holes, expected)
	prepaid := 2*expected - ranges - holes // the budget already counts existing ranges and holes
	// Charge the user only for the holes, because dispatch already charges the user for the settled ranges.
	x.charge.Tracked = int64(holes) * shard.SpanMemory
	b.Update(&x.charge, x.payer, int64(keys)*keyBytes+int64(prepaid)*shard.SpanMemory)
	x.mayUpdate = ranges <= keys
}
