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
	priority shard.Priority
	// isSpared means that the message is superseded, but may still be sent, so that a slow consumer gets some value for the key
	// (spare.go).
	isSpared   bool
	waitsSince uint32 // The value of index.turn (a count of sent messages) when the key began to wait for delivery.
}

// index maps each key in the backlog of one last-value subscription to the key's newest message. When a message is published, the
// leader uses the index to find the older message with the same key, which is then superseded and should be dropped.
type index struct {
	// feed and seeks are the cursor's Feed and Seeks when the index was created. If either changes, Table.Update starts a new
	// index.
	sub, feed, seeks uint64
	payer            string // the user who is charged for the index's memory
	isLoading        bool   // the existing backlog is still being read into the index (load.go)

	// Both maps may contain messages that have since been settled.
	newest  map[model.Digest]entry
	flagged map[uint64]entry // By seq, the superseded messages that could not be dropped yet.

	highestSent uint64 // the highest seq that the subscription has sent
	turn        uint32 // counts sent messages, but only those that raise highestSent (Table.Sent); may wrap around

	// charge and mayUpdate determine which messages the index has memory for (hasMemoryFor). They must not change while publishes
	// are added to a batch. To check the backlog's limits, a Forecast predicts which message each publish will supersede.
	// index.put runs later, and must get the same answer from hasMemoryFor as the Forecast did.
	charge budget.Charge
	// mayUpdate lets a message whose key is already indexed supersede the older message, even if there is no memory for new keys.
	mayUpdate bool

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

// put records m as the newest message for key. If the index already has a message with that key, the one with the lower seq is
// superseded, and put appends it to older. put returns older. If the index has no memory for m, put only counts m in x.unindexed.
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
	// If the older message is unsent and not spared, the consumer will get no value for the key before m. The key's wait then
	// continues, so m inherits the start of that wait.
	if keepsWaiting := other.From > x.highestSent && !other.isSpared; keepsWaiting {
		m.waitsSince = other.waitsSince
	}
	x.newest[key] = m
	if isKnown {
		return append(older, other)
	}
	return older
}

// prune removes the settled messages from x.newest, once the map has more than twice as many entries as the backlog has messages.
// Waiting until then keeps the amortized time per message constant.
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
// A backlog can also hold messages without a key, for which nothing is charged in advance, so ranges can outnumber keys. The
// advance charge is then used up, and mayUpdate becomes false: when there is no memory for new keys, hasMemoryFor refuses updates
// of known keys too.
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
