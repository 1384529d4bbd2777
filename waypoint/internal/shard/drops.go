package shard

import (
	"iter"
	"math"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// A cursor's drop log records which messages it has dropped, when and why (G17). It is a set of disjoint runs. Apply adds
// a run with each drop, and the leader changes its fate:
//
//	drop ──> kept ──┬── Redeliver ──> redelivered
//	  │             └── EditDrops ──> erased or moved
//	  └────> erased
//
// A sweep passes over kept runs, so their messages stay on disk without being copied. Nothing else treats them as
// needed: floors, limits and dispatch know only that they are settled.
//
// The log is bounded by folding runs into one sum for each cause. The leader decides when, because the bound is the
// node's memory. A fixed bound per cursor was rejected. A slow consumer under drop-oldest adds a run with each
// acknowledgement, so one cursor needs 100,000 runs where most need none.
//
// A publish does not visit suspended cursors. What such a cursor has missed since its log last changed is therefore an
// implied run, which ends at the head of the topic.

// Fate is what has become of a dropped message.
type Fate uint8

// The values are part of the storage format.
const (
	FateErased      Fate = iota // it cannot be recovered
	FateKept                    // it can be read and redelivered
	FateRedelivered             // a copy has joined the backlog
	FateMoved                   // it went to a dead-letter queue, or back from one

	numFates
)

// DropRun is consecutive messages of a topic that a cursor has dropped for one cause, and that share a fate.
type DropRun struct {
	Range
	First, Last int64 // the times of the drops, in elapsed milliseconds
	Cause       model.Cause
	Fate        Fate
}

// FoldedDrops is the sum of the runs of one cause that have left a drop log. None of their messages is kept.
type FoldedDrops struct {
	From, Through      uint64 // bound their seqs
	First, Last        int64  // as in DropRun
	Cause              model.Cause
	Totals             Totals
	Redelivered, Moved uint64 // the messages that had these fates
}

// A drop log sorts its runs into tiers. When it must give some up, it starts with the lowest tier.
const (
	tierClosed   = iota // not kept
	tierOverflow        // kept
	tierFailed          // kept, and its consumer has failed at it
	numTiers
)

func (r *DropRun) tier() int {
	switch {
	case r.Fate != FateKept:
		return tierClosed
	case r.Cause == model.CauseRejected, r.Cause == model.CauseMaxDeliveries:
		return tierFailed
	}
	return tierOverflow
}

// DropLog is the drop log of one cursor.
type DropLog struct {
	Folded      []FoldedDrops
	Kept        Totals // the sum over the kept runs
	Redelivered uint64 // all messages that were ever redelivered

	tiers [numTiers]seqMap[DropRun] // by From
}

// DropLog returns a snapshot of a subscription's drop log, which is empty if it has no cursor. It takes constant time.
func (m *Machine) DropLog(sub uint64) *DropLog {
	m.mu.Lock() // for the snapshots
	defer m.mu.Unlock()
	c := m.cursors[sub]
	if c == nil || c.drops == nil {
		return new(DropLog)
	}
	l := &DropLog{Folded: slices.Clone(c.drops.Folded), Kept: c.drops.Kept, Redelivered: c.drops.Redelivered}
	for i := range l.tiers {
		l.tiers[i] = c.drops.tiers[i].snapshot()
	}
	if run, ok := c.impliedRun(m.time); ok {
		l.insert(run)
	}
	return l
}

func (l *DropLog) insert(run DropRun) {
	l.tiers[run.tier()].set(run.From, run)
	if run.Fate == FateKept {
		l.Kept = l.Kept.Add(run.Totals())
	}
}

func (l *DropLog) remove(run DropRun) {
	l.tiers[run.tier()].delete(run.From)
	if run.Fate == FateKept {
		l.Kept = l.Kept.Sub(run.Totals())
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
func (l *DropLog) Next(seq uint64) (DropRun, bool) { return l.next(tierClosed, seq) }

// NextKept is like Next for the kept runs.
func (l *DropLog) NextKept(seq uint64) (DropRun, bool) { return l.next(tierOverflow, seq) }

// IsKept reports whether the message at seq, which must be one of the cursor's topic, is in a kept run.
func (l *DropLog) IsKept(seq uint64) bool {
	run, ok := l.NextKept(seq)
	return ok && run.From <= seq
}

func (l *DropLog) next(lowestTier int, seq uint64) (first DropRun, found bool) {
	for i := lowestTier; i < numTiers; i++ {
		if run, ok := l.tiers[i].atOrBefore(seq); ok && run.Through >= seq {
			return run, true
		}
		if run, ok := l.tiers[i].atOrAfter(seq); ok && (!found || run.From < first.From) {
			first, found = run, true
		}
	}
	return first, found
}

// Runs yields all runs, in no particular order.
func (l *DropLog) Runs(yield func(DropRun) bool) {
	for i := range l.tiers {
		for run := range l.tiers[i].from(0) {
			if !yield(run) {
				return
			}
		}
	}
}

// KeptTiers returns the kept runs in two sequences that are ordered by seq: first overflow, and then failed messages.
func (l *DropLog) KeptTiers() []iter.Seq[DropRun] {
	return []iter.Seq[DropRun]{l.tiers[tierOverflow].from(0), l.tiers[tierFailed].from(0)}
}

// Bounds returns the lowest and the highest seq in the log, or zeros if it is empty.
func (l *DropLog) Bounds() (from, through uint64) {
	all := l.extent(tierClosed)
	for _, f := range l.Folded {
		all = all.cover(Range{From: f.From, Through: f.Through})
	}
	return all.From, all.Through
}

// extent returns the smallest range that contains all runs from a tier up, or the zero Range.
func (l *DropLog) extent(lowestTier int) (all Range) {
	for i := lowestTier; i < numTiers; i++ {
		first, _ := l.tiers[i].atOrAfter(0)
		last, _ := l.tiers[i].atOrBefore(math.MaxUint64)
		all = all.cover(first.Range).cover(last.Range)
	}
	return all
}

// newRun returns the run for messages that c drops at the given time.
func (c *cursor) newRun(r Range, cause model.Cause, time int64) DropRun {
	run := DropRun{Range: r, First: time, Last: time, Cause: cause}
	if cause.IsRecoverable() && c.limits.KeepsDropped() {
		run.Fate = FateKept
	}
	return run
}

// impliedRun returns what a suspended cursor has missed and not logged yet, with the given time.
func (c *cursor) impliedRun(time int64) (DropRun, bool) {
	s := &c.suspension
	if s.cause == 0 || c.isHistory() || s.logged.Totals == c.topic.head.Totals {
		return DropRun{}, false
	}
	return c.newRun(between(s.logged, c.topic.head), s.cause, time), true
}

// impliedKept returns the range of the implied run if that is kept, and otherwise the zero Range.
func (c *cursor) impliedKept() Range {
	if run, _ := c.impliedRun(0); run.Fate == FateKept {
		return run.Range
	}
	return Range{}
}

// kept returns the totals of the dropped messages that c keeps.
func (c *cursor) kept() Totals {
	if c.drops == nil {
		return Totals{}
	}
	return c.drops.Kept.Add(c.impliedKept().Totals())
}

// nextKept returns the first kept range that ends at or after seq. c must have a drop log.
func (c *cursor) nextKept(seq uint64) (Range, bool) {
	if run, ok := c.drops.NextKept(seq); ok {
		return run.Range, true
	}
	implied := c.impliedKept()
	return implied, implied.Through >= seq
}

// keptBytes returns the sum of what the topic's cursors keep, and an upper bound on what that takes on disk. The two
// differ by far if many cursors have dropped the same messages.
func (t *topic) keptBytes() (sum, onDisk uint64) {
	var all Range
	for _, c := range t.dropping {
		sum += c.kept().Bytes
		all = all.cover(c.drops.extent(tierOverflow)).cover(c.impliedKept())
	}
	return sum, min(sum, all.Totals().Bytes, t.stored().Bytes)
}

// DropUsage is what one drop log takes.
type DropUsage struct {
	Sub        uint64
	Payer      string
	KeptRuns   uint64
	ClosedRuns uint64 // those that are not kept
	KeptBytes  uint64
	DiskBytes  uint64 // KeptBytes, with the messages that several cursors keep divided among them
	LimitBytes uint64 // keep-dropped-bytes, or 0 if the subscription is to keep nothing
	Unlogged   bool   // it has an implied run, which any EditDrops records
}

// DropUsages returns the usage of every drop log. Like Topics, it is not a consistent snapshot.
func (m *Machine) DropUsages() (list []DropUsage) {
	m.mu.RLock()
	topics := slices.Collect(m.droppingTopics.from(0))
	m.mu.RUnlock()
	inChunks(m, topics, func(t *topic) {
		sum, onDisk := t.keptBytes()
		diskFraction := float64(onDisk) / float64(max(sum, 1))
		for _, c := range t.dropping {
			u := DropUsage{Sub: c.sub, Payer: c.payer, KeptBytes: c.kept().Bytes}
			u.ClosedRuns = uint64(c.drops.tiers[tierClosed].len())
			u.KeptRuns = uint64(c.drops.len()) - u.ClosedRuns
			u.DiskBytes = uint64(math.Ceil(float64(u.KeptBytes) * diskFraction))
			if c.limits.KeepsDropped() {
				u.LimitBytes = c.limits.KeepDroppedBytes
			}
			_, u.Unlogged = c.impliedRun(0)
			list = append(list, u)
		}
	})
	return list
}
