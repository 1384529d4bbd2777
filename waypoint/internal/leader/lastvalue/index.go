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
	isSpared   bool   // see spare.go
	waitsSince uint32 // the index's turn when the key began to wait
}

// index has the keys of one backlog.
type index struct {
	sub, feed, seeks uint64
	payer            string
	isLoading        bool

	// Both may have messages that were settled since.
	newest  map[model.Digest]entry
	flagged map[uint64]entry // by seq

	highestSent uint64 // a seq
	turn        uint32 // counts the increases of highestSent, and may wrap around

	// These do not change while a batch admits publishes, so that a Forecast agrees with put.
	charge    budget.Charge
	mayUpdate bool // the known keys may supersede messages

	unindexed int // messages that it has had no memory for, and that are not reported yet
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

// hasMemoryFor reports whether the index takes a message with a key.
func (x *index) hasMemoryFor(key model.Digest) bool {
	// An index cannot shed keys, and only deliveries free them. So like overtaking, it stops well before the scans do.
	if x.charge.MayOvertake {
		return true
	}
	_, isKnown := x.newest[key]
	return isKnown && x.mayUpdate
}

// put records a message. If it knows another one with its key, it appends the older of the two.
func (x *index) put(cur *shard.Cursor, key model.Digest, m entry, older []entry) []entry {
	if !x.hasMemoryFor(key) {
		x.unindexed++
		return older
	}
	other, isKnown := x.newest[key]
	if other.From > m.From {
		// Loading has found m after a publish with its key.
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

// prune forgets the settled messages once they are the majority, which takes constant time per message on average.
func (x *index) prune(machine *shard.Machine, backlog uint64) {
	if uint64(len(x.newest)) <= 2*backlog {
		return
	}
	unsettled := map[model.Digest]entry{} // a map does not shrink
	for key, m := range x.newest {
		if !machine.IsSettled(x.sub, m.From) {
			unsettled[key] = m
		}
	}
	x.newest = unsettled
}

// updateCharge charges the index, given the numbers of its cursor's ranges and its topic's holes, and decides how it may grow.
//
// Updates can leave a range and a hole behind each message that stays. A key pays for them in advance, so that it can
// still be updated when the budget is spent. Messages without a key have not paid, so their ranges end the updates then.
func (x *index) updateCharge(b *budget.Budget, ranges, holes int) {
	keys := len(x.newest) + len(x.flagged)
	expected := max(keys, ranges)
	holes = min(holes, expected)
	prepaid := 2*expected - ranges - holes             // the budget counts the existing ones by itself
	x.charge.Tracked = int64(holes) * shard.SpanMemory // dispatch charges the user for the ranges
	b.Update(&x.charge, x.payer, int64(keys)*keyBytes+int64(prepaid)*shard.SpanMemory)
	x.mayUpdate = ranges <= keys
}
