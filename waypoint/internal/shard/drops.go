package shard

import (
	"iter"
	"math"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// A subscription drops a message when, for example, its backlog exceeds a limit. So that users can see what was lost, and can
// redeliver it, the subscription's cursor (its state in this shard) keeps a drop log: which messages were dropped, when and why
// (G17). The log is a set of disjoint extents (DropExtent), each a range of consecutive messages that were dropped for the same
// cause. Apply adds an extent with each drop, and the leader's commands change the extent's state:
//
//	drop ──> recoverable ──┬── Redeliver ──> redelivered
//	  │                    └── EditDrops ──> erased or moved
//	  └────> erased
//
// For example, a subscription keeps dropped messages for an hour (keep-dropped). Its limit max-messages drops the messages
// 101..150, and 4 s later 151..200. Both drops lie within extentPeriod (10 s), so they merge into the recoverable extent
// 101..200. Redelivering message 120 splits that extent into 101..119 (recoverable), 120 (redelivered) and 121..200
// (recoverable).
//
// The search for messages to delete (Sweep) skips recoverable extents, so recoverable messages stay on disk without being copied.
// For every other purpose, such as limits and delivery, these messages have left the backlog.
//
// To bound the log's memory, extents are folded, which replaces them with one sum for each cause (FoldedDrops). The leader
// decides when to fold, based on the node's memory. A fixed number of extents per cursor would not work: a slow consumer under
// drop-oldest adds an extent with each acknowledgement, so one cursor may need 100,000 extents while most need none.
//
// A suspended cursor drops every new message, but a publish does not update the logs of suspended cursors. The drops that are not
// logged yet form an implied extent, which is not stored, and which runs from the last logged position to the head of the feed.

// DropState says whether a dropped message can still be redelivered, and if not, why.
type DropState uint8

// The values are part of the storage format.
const (
	DropErased      DropState = iota // the message cannot be recovered
	DropRecoverable                  // the message can be read and redelivered
	DropRedelivered                  // a copy has joined the backlog
	DropMoved                        // the message has moved to or back from a dead-letter queue

	numDropStates
)

// DropExtent is an extent, the unit of a drop log: a range of consecutive messages of a feed that one cursor has dropped for the
// same Cause, and that have the same State. One extent can describe any number of messages.
type DropExtent struct {
	Range
	First, Last int64 // the times of the earliest and latest drop, in elapsed milliseconds
	Cause       model.Cause
	State       DropState
}

// FoldedDrops is the sum of the extents of one cause that were removed to shrink a drop log. The folded messages are not
// recoverable. The extents that seeks have returned to the backlog have sums of their own (IsReplayed).
type FoldedDrops struct {
	From, Through      uint64 // the lowest and highest seq of the folded extents
	First, Last        int64  // the times of the earliest and latest folded drop
	Cause              model.Cause
	Totals             Totals
	Redelivered, Moved uint64 // how many messages were in DropRedelivered and DropMoved
}

// IsReplayed reports whether seeks have returned the messages to the backlog. Such a sum has no seqs, because the log describes
// only what has happened to the messages since.
func (f *FoldedDrops) IsReplayed() bool { return f.Through == 0 }

func (f *FoldedDrops) add(other FoldedDrops) {
	f.From = min(f.From, other.From)
	f.Through = max(f.Through, other.Through)
	f.First = min(f.First, other.First)
	f.Last = max(f.Last, other.Last)
	f.Totals = f.Totals.Add(other.Totals)
	f.Redelivered += other.Redelivered
	f.Moved += other.Moved
}

// A drop log sorts its extents into tiers, by how important they are to keep. When the log must shrink, the extents of the lowest
// tier are folded first.
const (
	tierClosed   = iota // not recoverable
	tierOverflow        // recoverable, for any cause but those of tierFailed
	tierFailed          // recoverable, and dropped for a rejection or max-deliveries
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
	Recoverable Totals // the sum over the recoverable extents
	Redelivered uint64 // how many messages were ever redelivered

	tiers [numTiers]seqMap[DropExtent] // The extents of each tier, keyed by their first seq.
}

// DropLog returns a snapshot of a subscription's drop log, in constant time. The log is empty if the subscription has no cursor.
func (m *Machine) DropLog(sub uint64) *DropLog {
	m.mu.Lock() // taking a snapshot needs the write lock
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

// len returns the number of extents. l may be nil.
func (l *DropLog) len() (n int) {
	if l == nil {
		return 0
	}
	for i := range l.tiers {
		n += l.tiers[i].len()
	}
	return n
}

// Next returns the first extent that ends at or after seq.
func (l *DropLog) Next(seq uint64) (DropExtent, bool) { return l.next(tierClosed, seq) }

// NextRecoverable is like Next, but considers only recoverable extents.
func (l *DropLog) NextRecoverable(seq uint64) (DropExtent, bool) { return l.next(tierOverflow, seq) }

// IsRecoverable reports whether the message at seq is in a recoverable extent. The message must belong to the cursor's feed,
// because an extent's range of seqs can also span messages of other feeds.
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

// reportedBetween counts, by cause, the drops of the kind that enters a gap. It covers the extents from seq on, and of these only
// the messages whose number in the feed's running count is above after and at most through.
func (l *DropLog) reportedBetween(seq, after, through uint64) (causes [model.NumCauses]uint64) {
	for extent, ok := l.Next(seq); ok && extent.Before.Messages < through; extent, ok = l.Next(extent.Through + 1) {
		begin, end := max(extent.Before.Messages, after), min(extent.After.Messages, through)
		if extent.Cause.Reported() && begin < end {
			causes[extent.Cause] += end - begin
		}
	}
	return causes
}

// Extents yields all extents, in no particular order.
func (l *DropLog) Extents(yield func(DropExtent) bool) {
	for i := range l.tiers {
		for extent := range l.tiers[i].from(0) {
			if !yield(extent) {
				return
			}
		}
	}
}

// RecoverableTiers returns the recoverable extents in two sequences, each ordered by seq: first tierOverflow, then tierFailed.
func (l *DropLog) RecoverableTiers() []iter.Seq[DropExtent] {
	return []iter.Seq[DropExtent]{l.tiers[tierOverflow].from(0), l.tiers[tierFailed].from(0)}
}

// Bounds returns the lowest and the highest seq in the log, or zeros if the log is empty.
func (l *DropLog) Bounds() (from, through uint64) {
	all := l.coveringRange(tierClosed)
	for _, f := range l.Folded {
		all = all.cover(Range{From: f.From, Through: f.Through})
	}
	return all.From, all.Through
}

// coveringRange returns the smallest range that contains all extents of lowestTier and above, or the zero Range.
func (l *DropLog) coveringRange(lowestTier int) (all Range) {
	for i := lowestTier; i < numTiers; i++ {
		first, _ := l.tiers[i].atOrAfter(0)
		last, _ := l.tiers[i].atOrBefore(math.MaxUint64)
		all = all.cover(first.Range).cover(last.Range)
	}
	return all
}

// newExtent returns the extent for messages that c drops at the given time.
func (c *cursor) newExtent(r Range, cause model.Cause, time int64) DropExtent {
	extent := DropExtent{Range: r, First: time, Last: time, Cause: cause}
	if cause.IsRecoverable() && c.limits.KeepsDropped() {
		extent.State = DropRecoverable
	}
	return extent
}

// impliedExtent returns the messages that c has dropped while suspended and has not logged yet, as an extent with the given time.
func (c *cursor) impliedExtent(time int64) (DropExtent, bool) {
	s := &c.suspension
	if s.cause == 0 || c.isHistory() || s.logged.Totals == c.feed.head.Totals {
		return DropExtent{}, false
	}
	return c.newExtent(between(s.logged, c.feed.head), s.cause, time), true
}

// impliedRecoverable returns the range of the implied extent if the extent is recoverable, and otherwise the zero Range.
func (c *cursor) impliedRecoverable() Range {
	if extent, _ := c.impliedExtent(0); extent.State == DropRecoverable {
		return extent.Range
	}
	return Range{}
}

// recoverable returns the totals of c's recoverable messages.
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

// recoverableBytes returns two sizes of the feed's recoverable messages. sum adds up the recoverable bytes of all cursors, and so
// counts a message once for each cursor that has dropped it. onDisk is an upper bound on the disk space that the messages really
// take.
func (t *feed) recoverableBytes() (sum, onDisk uint64) {
	var all Range
	for _, c := range t.dropping {
		sum += c.recoverable().Bytes
		all = all.cover(c.drops.coveringRange(tierOverflow)).cover(c.impliedRecoverable())
	}
	return sum, min(sum, all.Totals().Bytes, t.stored().Bytes)
}

// DropUsage describes the memory and disk space that one drop log uses.
type DropUsage struct {
	Sub                uint64
	Payer              string
	RecoverableExtents uint64
	ClosedExtents      uint64 // the extents that are not recoverable
	RecoverableBytes   uint64
	// DiskBytes estimates this log's share of the disk space. It is RecoverableBytes, scaled down if several cursors have dropped
	// the same messages.
	DiskBytes  uint64
	LimitBytes uint64 // keep-dropped-bytes, or 0 if the subscription keeps no dropped messages
	// Unlogged means that the cursor has an implied extent: drops while suspended that are not in the log yet. Any EditDrops adds
	// them to the log.
	Unlogged bool
}

// DropUsages returns the usage of every drop log. Commands may be applied during the call, so the result is not a consistent
// snapshot.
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
