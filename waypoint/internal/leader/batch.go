package leader

import (
	"cmp"
	"slices"
	"sort"
	"time"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// batch is one command while it is built and until it is applied, together with what the components must know about each
// other's operations in it. Only one batch exists at a time, so each component remembers its own share in its own
// fields, whose names start with "proposed".
type batch struct {
	cmd  shard.Command
	size int // approximate encoded size of cmd

	changes  map[uint64]*backlogChange // by subscription
	statuses map[uint64]int            // by subscription, its index in cmd.SetStatus
	searches searchCache

	changesDiskLimits bool
}

// backlogChange is what a batch removes from one subscription's backlog.
type backlogChange struct {
	settled  shard.Totals  // acknowledged, rejected or dropped
	dropped  []shard.Range // dropped without an outcome
	unsorted bool          // dropped may be out of order
	evicts   bool          // dropped includes messages that dispatch has not withheld
}

// drop records that the batch drops x.
func (c *backlogChange) drop(x shard.Range) {
	c.exclude(x)
	c.settled = c.settled.Add(x.Totals())
}

// exclude records that x is not in the backlog after the batch.
func (c *backlogChange) exclude(x shard.Range) {
	if n := len(c.dropped); n > 0 && c.dropped[n-1].From > x.From {
		c.unsorted = true
	}
	c.dropped = append(c.dropped, x)
}

// sortedDrops returns dropped, in order.
func (c *backlogChange) sortedDrops() []shard.Range {
	if c.unsorted {
		sortRanges(c.dropped)
		c.unsorted = false
	}
	return c.dropped
}

// drops reports whether the batch drops the message at seq. c may be nil.
func (c *backlogChange) drops(seq uint64) bool {
	if c == nil {
		return false
	}
	x, ok := firstEndingAfter(c.sortedDrops(), seq-1)
	return ok && x.From <= seq
}

// firstEndingAfter returns the first of the sorted, disjoint ranges that ends after seq.
func firstEndingAfter(ranges []shard.Range, seq uint64) (shard.Range, bool) {
	i := sort.Search(len(ranges), func(i int) bool { return ranges[i].Through > seq })
	if i == len(ranges) {
		return shard.Range{}, false
	}
	return ranges[i], true
}

// reset empties the batch and retains its memory.
func (b *batch) reset() {
	b.cmd.Reset()
	b.size = 0
	b.changesDiskLimits = false
	clear(b.changes)
	clear(b.statuses)
	b.searches.reset()
}

// change returns the change to a subscription's backlog, creating an empty one if necessary.
func (b *batch) change(sub uint64) *backlogChange {
	c := b.changes[sub]
	if c == nil {
		if b.changes == nil {
			b.changes = map[uint64]*backlogChange{}
		}
		c = new(backlogChange)
		b.changes[sub] = c
	}
	return c
}

// remaining returns backlog minus what the batch so far removes from the subscription.
func (b *batch) remaining(sub uint64, backlog shard.Totals) shard.Totals {
	if c := b.changes[sub]; c != nil && backlog.Covers(c.settled) {
		return backlog.Sub(c.settled)
	}
	return backlog
}

// status returns a subscription's status as the batch so far leaves it.
func (b *batch) status(cur *shard.Cursor) shard.SubscriptionStatus {
	if i, ok := b.statuses[cur.Sub]; ok {
		return b.cmd.SetStatus[i].Status
	}
	return cur.Status
}

// editStatus returns the status that the batch writes for a subscription, for the caller to change at once.
func (b *batch) editStatus(cur *shard.Cursor) *shard.SubscriptionStatus {
	i, ok := b.statuses[cur.Sub]
	if !ok {
		if b.statuses == nil {
			b.statuses = map[uint64]int{}
		}
		i = len(b.cmd.SetStatus)
		b.statuses[cur.Sub] = i
		b.cmd.SetStatus = append(b.cmd.SetStatus, shard.SetStatus{Sub: cur.Sub, Status: cur.Status})
		b.size += opBytes
	}
	return &b.cmd.SetStatus[i].Status
}

// discard adds an operation that removes ranges from a backlog for the given cause.
func (b *batch) discard(sub uint64, cause model.Cause, ranges []shard.Range) {
	if cause == model.CauseRejected {
		b.cmd.Rejected = append(b.cmd.Rejected, shard.Ack{Sub: sub, Ranges: ranges})
		return
	}
	b.cmd.Drop = append(b.cmd.Drop, shard.Drop{Sub: sub, Cause: cause, Ranges: ranges})
}

// changesSubscriptions reports whether the batch creates, deletes or moves a cursor or changes limits.
func (b *batch) changesSubscriptions() bool {
	return b.changesDiskLimits || len(b.cmd.CreateCursor)+len(b.cmd.DeleteCursor)+len(b.cmd.SetLimits)+len(b.cmd.Seek) > 0
}

// suspended reports whether a subscription is suspended and the batch does not resume it.
func (b *batch) suspended(cur *shard.Cursor) bool {
	return cur.SuspendCause != 0 && !slices.Contains(b.cmd.ResumeCursor, cur.Sub)
}

// opBytes is the approximate encoded size of a small operation.
const opBytes = 24

// rangeBytes is the approximate encoded size of a range.
const rangeBytes = 32

// rangesBytes returns the approximate encoded size of an operation with n ranges.
func rangesBytes(n int) int { return 16 + rangeBytes*n }

func compareRanges(a, b shard.Range) int { return cmp.Compare(a.From, b.From) }

func sortRanges(ranges []shard.Range) { slices.SortFunc(ranges, compareRanges) }

// scanBudget limits a scan over many subscriptions to maxScanTime and an eighth of the command. Each kind of scan has
// its own budget, so that none starves another.
type scanBudget struct {
	stopwatch func() time.Time
	start     time.Time
	bytes     int
	maxBytes  int
}

// newScanBudget starts a scan for a command of commandBytes. stopwatch measures its time.
func newScanBudget(stopwatch func() time.Time, commandBytes int) scanBudget {
	return scanBudget{stopwatch: stopwatch, start: stopwatch(), maxBytes: commandBytes / 8}
}

// addDrops adds drops to the batch and charges them to the budget.
func (s *scanBudget) addDrops(b *batch, drops []shard.Drop) {
	b.cmd.Drop = append(b.cmd.Drop, drops...)
	for i := range drops {
		size := rangesBytes(len(drops[i].Ranges))
		s.bytes += size
		b.size += size
	}
}

func (s *scanBudget) exhausted() bool {
	return s.bytes > s.maxBytes || s.stopwatch().Sub(s.start) > maxScanTime
}
