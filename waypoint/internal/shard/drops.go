package shard

import (
	"iter"
	"math"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// A cursor's drop log records which messages it has dropped, when and why (G17). It is a set of disjoint runs. Apply adds
// a run with each drop, and the leader changes its state:
//
//	drop ──> recoverable ──┬── Redeliver ──> redelivered
//	  │                    └── EditDrops ──> erased or moved
//	  └────> erased
//
// A sweep passes over recoverable runs, so their messages stay on disk without being copied. Nothing else treats them as
// needed: floors, limits and dispatch know only that they are settled.
//
// The log is bounded by folding runs into one sum for each cause. The leader decides when, because the bound is the
// node's memory. A fixed bound per cursor was rejected. A slow consumer under drop-oldest adds a run with each
// acknowledgement, so one cursor needs 100,000 runs where most need none.
//
// A publish does not visit suspended cursors. What such a cursor has missed since its log last changed is therefore an
// implied run, which ends at the head of the topic.

// DropState says whether a dropped message can still be redelivered, and if not, why.
type DropState uint8

// The values are part of the storage format.
const (
	DropErased      DropState = iota // it cannot be recovered
	DropRecoverable                  // it can be read and redelivered
	DropRedelivered                  // a copy has joined the backlog
	DropMoved                        // it went to a dead-letter queue, or back from one

	numDropStates
)

// DropExtent is consecutive messages of a topic that a cursor has dropped for one cause, and that share a state.
type DropExtent struct {
	Range
	First, Last int64 // the times of the drops, in elapsed milliseconds
	Cause       model.Cause
	State       DropState
}

// FoldedDrops is the sum of the runs of one cause that have left a drop log. None of their messages is kept.
type FoldedDrops struct {
	From, Through      uint64 // bound their seqs
	First, Last        int64  // as in DropExtent
	Cause              model.Cause
	Totals             Totals
	Redelivered, Moved uint64 // the messages that had these states
}

// A drop log sorts its runs into tiers. When it must give some up, it starts with the lowest tier.
const (
	tierClosed   = iota // not recoverable
	tierOverflow        // recoverable
	tierFailed          // recoverable, and its consumer has failed at it
	numTiers
)

func (r *DropExtent) tier() int {
	switch {
	case r.State != DropRecoverable:
		return tierClosed
	case r.Cause == model.CauseRejected, r.Cause == model.CauseMaxDeliveries:
		return tierFailed
	}
	return tierOverflow
}

// DropLog is the drop log of one cursor.
type DropLog struct {
	Folded      []FoldedDrops
	Recoverable Totals // the sum over the recoverable runs
	Redelivered uint64 // all messages that were ever redelivered

	tiers [numTiers]seqMap[DropExtent] // by From
}

// DropLog returns a snapshot of a subscription's drop log, which is empty if it has no cursor. It takes constant time.
func (m *Machine) DropLog(sub uint64) *DropLog {
	m.mu.Lock() // for the snapshots
	defer m.mu.Unlock()
	c := m.cursors[sub]
	if c == nil || c.drops == nil {
		return new(DropLog)
	}
	l := &DropLog{Folded: slices.Clone(c.drops.Folded), Recoverable: c.drops.Recoverable, Redelivered: c.drops.Redelivered}
	for i := range l.tiers {
		l.tiers[i] = c.drops.tiers[i].snapshot()
	}
	if extent, ok := c.impliedExtent(m.time); ok {
		l.insert(extent)
	}
	return l
}

func (l *DropLog) insert(extent DropExtent) {
	l.tiers[extent.tier()].set(extent.From, extent)
	if extent.State == DropRecoverable {
		l.Recoverable = l.Recoverable.Add(extent.Totals())
	}
}

func (l *DropLog) remove(extent DropExtent) {
	l.tiers[extent.tier()].delete(extent.From)
	if extent.State == DropRecoverable {
		l.Recoverable = l.Recoverable.Sub(extent.Totals())
	}
}

// len returns the number of runs. l may be nil.
func (l *DropLog) len() (n int) {
	if l == nil {
		return 0
	}
	for i := range l.tiers {
		n += l.tiers[i].len()
	}
	return n
}

// Next returns the first run that ends at or after seq.
func (l *DropLog) Next(seq uint64) (DropExtent, bool) { return l.next(tierClosed, seq) }

// NextRecoverable is like Next for the recoverable runs.
func (l *DropLog) NextRecoverable(seq uint64) (DropExtent, bool) { return l.next(tierOverflow, seq) }

// IsRecoverable reports whether the message at seq, which must be one of the cursor's topic, is in a recoverable run.
func (l *DropLog) IsRecoverable(seq uint64) bool {
	extent, ok := l.NextRecoverable(seq)
	return ok && extent.From <= seq
}

func (l *DropLog) next(lowestTier int, seq uint64) (first DropExtent, found bool) {
	for i := lowestTier; i < numTiers; i++ {
		if extent, ok := l.tiers[i].atOrBefore(seq); ok && extent.Through >= seq {
			return extent, true
		}
		if extent, ok := l.tiers[i].atOrAfter(seq); ok && (!found || extent.From < first.From) {
			first, found = extent, true
		}
	}
	return first, found
}

// Extents yields all runs, in no particular order.
func (l *DropLog) Extents(yield func(DropExtent) bool) {
	for i := range l.tiers {
		for extent := range l.tiers[i].from(0) {
			if !yield(extent) {
				return
			}
		}
	}
}

// RecoverableTiers returns the recoverable runs in two sequences that are ordered by seq: first overflow, and then failed messages.
func (l *DropLog) RecoverableTiers() []iter.Seq[DropExtent] {
	return []iter.Seq[DropExtent]{l.tiers[tierOverflow].from(0), l.tiers[tierFailed].from(0)}
}

// Bounds returns the lowest and the highest seq in the log, or zeros if it is empty.
func (l *DropLog) Bounds() (from, through uint64) {
	all := l.coveringRange(tierClosed)
	for _, f := range l.Folded {
		all = all.cover(Range{From: f.From, Through: f.Through})
	}
	return all.From, all.Through
}

// coveringRange returns the smallest range that contains all runs from a tier up, or the zero Range.
func (l *DropLog) coveringRange(lowestTier int) (all Range) {
	for i := lowestTier; i < numTiers; i++ {
		first, _ := l.tiers[i].atOrAfter(0)
		last, _ := l.tiers[i].atOrBefore(math.MaxUint64)
		all = all.cover(first.Range).cover(last.Range)
	}
	return all
}

// newExtent returns the run for messages that c drops at the given time.
func (c *cursor) newExtent(r Range, cause model.Cause, time int64) DropExtent {
	extent := DropExtent{Range: r, First: time, Last: time, Cause: cause}
	if cause.IsRecoverable() && c.limits.KeepsDropped() {
		extent.State = DropRecoverable
	}
	return extent
}

// impliedExtent returns what a suspended cursor has missed and not logged yet, with the given time.
func (c *cursor) impliedExtent(time int64) (DropExtent, bool) {
	s := &c.suspension
	if s.cause == 0 || c.isHistory() || s.logged.Totals == c.feed.head.Totals {
		return DropExtent{}, false
	}
	return c.newExtent(between(s.logged, c.feed.head), s.cause, time), true
}

// impliedRecoverable returns the range of the implied run if that is recoverable, and otherwise the zero Range.
func (c *cursor) impliedRecoverable() Range {
	if extent, _ := c.impliedExtent(0); extent.State == DropRecoverable {
		return extent.Range
	}
	return Range{}
}

// recoverable returns the totals of the dropped messages that c keeps.
func (c *cursor) recoverable() Totals {
	if c.drops == nil {
		return Totals{}
	}
	return c.drops.Recoverable.Add(c.impliedRecoverable().Totals())
}

// nextRecoverable returns the first recoverable range that ends at or after seq. c must have a drop log.
func (c *cursor) nextRecoverable(seq uint64) (Range, bool) {
	if extent, ok := c.drops.NextRecoverable(seq); ok {
		return extent.Range, true
	}
	implied := c.impliedRecoverable()
	return implied, implied.Through >= seq
}

// recoverableBytes returns the sum of what the topic's cursors keep, and an upper bound on what that takes on disk. The two
// differ by far if many cursors have dropped the same messages.
func (t *feed) recoverableBytes() (sum, onDisk uint64) {
	var all Range
	for _, c := range t.dropping {
		sum += c.recoverable().Bytes
		all = all.cover(c.drops.coveringRange(tierOverflow)).cover(c.impliedRecoverable())
	}
	return sum, min(sum, all.Totals().Bytes, t.stored().Bytes)
}

// DropUsage is what one drop log takes.
type DropUsage struct {
	Sub                uint64
	Payer              string
	RecoverableExtents uint64
	ClosedExtents      uint64 // those that are not recoverable
	RecoverableBytes   uint64
	DiskBytes          uint64 // RecoverableBytes, with the messages that several cursors keep divided among them
	LimitBytes         uint64 // keep-dropped-bytes, or 0 if the subscription is to keep nothing
	Unlogged           bool   // it has an implied run, which any EditDrops records
}

// DropUsages returns the usage of every drop log. Like Topics, it is not a consistent snapshot.
func (m *Machine) DropUsages() (list []DropUsage) {
	m.mu.RLock()
	feeds := slices.Collect(m.droppingFeeds.from(0))
	m.mu.RUnlock()
	inChunks(m, feeds, func(t *feed) {
		sum, onDisk := t.recoverableBytes()
		diskFraction := float64(onDisk) / float64(max(sum, 1))
		for _, c := range t.dropping {
			u := DropUsage{Sub: c.sub, Payer: c.payer, RecoverableBytes: c.recoverable().Bytes}
			u.ClosedExtents = uint64(c.drops.tiers[tierClosed].len())
			u.RecoverableExtents = uint64(c.drops.len()) - u.ClosedExtents
			u.DiskBytes = uint64(math.Ceil(float64(u.RecoverableBytes) * diskFraction))
			if c.limits.KeepsDropped() {
				u.LimitBytes = c.limits.KeepDroppedBytes
			}
			_, u.Unlogged = c.impliedExtent(0)
			list = append(list, u)
		}
	})
	return list
}
