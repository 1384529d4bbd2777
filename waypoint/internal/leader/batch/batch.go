// Package batch holds the Raft command that a shard's leader is building. Several components of the leader add operations to the
// same command, and the batch tells each component what the others have added. For example, a message that the command already
// acknowledges no longer counts against a backlog's limit.
//
// A component that removes messages from a backlog must record the removal in the subscription's Change, so that later components
// see the backlog as the command will leave it. Batch.Size is an estimate, and may leave out small operations.
//
// # Terms
//
// The Terms of package leader define seq, totals, settled, withheld and suspended.
//
//   - command, operation: a command is one Raft entry (shard.Command), and an operation is one change within the command. A
//     command is in flight from its proposal until it is applied; the glossary uses "in flight" for messages.
//   - change: what the batch removes from one subscription's backlog (Change).
//   - scan: a pass over many subscriptions that adds operations, within a ScanBudget. It is not a cursor's scan of its backlog.
//   - hold: to keep a batch open because it has only acknowledgements that nobody waits for (Hold).
//   - linger: to delay the next batch briefly, so that the publishers that were just acknowledged can join that batch (Linger).
package batch

import (
	"cmp"
	"slices"
	"sort"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Batch is a command that is being built or is in flight, together with a summary of its effects. Only one batch exists at a
// time. Batch does not record which component added an operation, so each component remembers its own operations, in fields whose
// names start with "proposed".
type Batch struct {
	Cmd  shard.Command
	Size int // approximate encoded size of Cmd

	Changes  map[uint64]*Change // by subscription
	statuses map[uint64]int     // the index in Cmd.SetStatus, by subscription
	Searches message.SearchCache

	// ChangesDiskLimits is set if the batch sets or removes the limit that low disk space imposes on a backlog
	// (shard.SubscriptionStatus.DiskLimit). The batch then takes no publishes, because they would be checked against the old
	// limit.
	ChangesDiskLimits bool
	// CompletesFork is set if the batch finishes a fork. When a subscription's address or selector is changed, the leader may
	// have to make a private copy (the fork) of the subscription's messages. The batch that finishes the copy must take no
	// publishes, because the copy would miss them.
	CompletesFork bool

	// NeedsClock asks for a command even if the batch is empty, so that the state machine's time advances to the present.
	NeedsClock bool
}

// Change is what a batch removes from one subscription's backlog.
type Change struct {
	Settled  shard.Totals  // acknowledged, rejected or dropped
	Outcomes uint64        // how many of the messages in Settled are removed by a consumer's outcome
	ack      int           // the index of the subscription's operation in Cmd.Ack, plus 1
	Dropped  []shard.Range // dropped without an outcome, plus the ranges passed to Exclude
	unsorted bool          // Dropped may be out of order
	Evicts   bool          // Dropped includes messages that could still be sent, so dispatch must pause
}

// Drop records that the batch drops x.
func (c *Change) Drop(x shard.Range) {
	c.Exclude(x)
	c.Settled = c.Settled.Add(x.Totals())
}

// Exclude adds x to c.Dropped, so that later components skip x when they choose messages to drop. Unlike Drop, it does not add x
// to c.Settled. It is for messages that the backlog never counted: when the batch resumes a suspended subscription, those that
// arrived during the suspension.
func (c *Change) Exclude(x shard.Range) {
	if n := len(c.Dropped); n > 0 && c.Dropped[n-1].From > x.From {
		c.unsorted = true
	}
	c.Dropped = append(c.Dropped, x)
}

// sortedDrops returns Dropped, in order.
func (c *Change) sortedDrops() []shard.Range {
	if c.unsorted {
		SortRanges(c.Dropped)
		c.unsorted = false
	}
	return c.Dropped
}

// Drops reports whether the batch drops the message at seq. c may be nil.
func (c *Change) Drops(seq uint64) bool {
	if c == nil {
		return false
	}
	x, ok := FirstEndingAfter(c.sortedDrops(), seq-1)
	return ok && x.From <= seq
}

// FirstEndingAfter returns the first of the sorted, disjoint ranges that ends after seq.
func FirstEndingAfter(ranges []shard.Range, seq uint64) (shard.Range, bool) {
	i := sort.Search(len(ranges), func(i int) bool { return ranges[i].Through > seq })
	if i == len(ranges) {
		return shard.Range{}, false
	}
	return ranges[i], true
}

// Reset empties the batch, and retains the allocated memory for reuse.
func (b *Batch) Reset() {
	b.Cmd.Reset()
	b.Size = 0
	b.ChangesDiskLimits = false
	b.CompletesFork = false
	b.NeedsClock = false
	clear(b.Changes)
	clear(b.statuses)
	b.Searches.Reset()
}

// Change returns the change to a subscription's backlog, creating an empty one if necessary.
func (b *Batch) Change(sub uint64) *Change {
	c := b.Changes[sub]
	if c == nil {
		if b.Changes == nil {
			b.Changes = map[uint64]*Change{}
		}
		c = new(Change)
		b.Changes[sub] = c
	}
	return c
}

// Remaining returns backlog minus what the batch so far removes from the subscription.
func (b *Batch) Remaining(sub uint64, backlog shard.Totals) shard.Totals {
	if c := b.Changes[sub]; c != nil && backlog.Covers(c.Settled) {
		return backlog.Sub(c.Settled)
	}
	return backlog
}

// Status returns a subscription's status, including the changes that the batch has made so far.
func (b *Batch) Status(cur *shard.Cursor) shard.SubscriptionStatus {
	if i, ok := b.statuses[cur.Sub]; ok {
		return b.Cmd.SetStatus[i].Status
	}
	return cur.Status
}

// EditStatus returns the status that the batch writes for a subscription, for the caller to modify. The pointer is valid only
// until the next call of EditStatus.
func (b *Batch) EditStatus(cur *shard.Cursor) *shard.SubscriptionStatus {
	i, ok := b.statuses[cur.Sub]
	if !ok {
		if b.statuses == nil {
			b.statuses = map[uint64]int{}
		}
		i = len(b.Cmd.SetStatus)
		b.statuses[cur.Sub] = i
		b.Cmd.SetStatus = append(b.Cmd.SetStatus, shard.SetStatus{Sub: cur.Sub, Status: cur.Status})
		b.Size += OpBytes
	}
	return &b.Cmd.SetStatus[i].Status
}

// Ack adds the acknowledgement of x. A held batch gets many of these for one subscription, which share one operation.
func (b *Batch) Ack(sub uint64, x shard.Range) {
	c := b.Change(sub)
	if c.ack == 0 {
		b.Cmd.Ack = append(b.Cmd.Ack, shard.Ack{Sub: sub})
		c.ack = len(b.Cmd.Ack)
	}
	op := &b.Cmd.Ack[c.ack-1]
	before := len(op.Ranges)
	op.Ranges = shard.AppendRange(op.Ranges, x)
	b.Size += (len(op.Ranges) - before) * RangeBytes
	c.Settled = c.Settled.Add(x.Totals())
	c.Outcomes++
}

// Discard adds an operation that removes ranges from a backlog for the given cause.
func (b *Batch) Discard(sub uint64, cause model.Cause, ranges []shard.Range) {
	if cause == model.CauseRejected {
		b.Cmd.Rejected = append(b.Cmd.Rejected, shard.Ack{Sub: sub, Ranges: ranges})
		return
	}
	b.Cmd.Drop = append(b.Cmd.Drop, shard.Drop{Sub: sub, Cause: cause, Ranges: ranges})
}

// EditDrops adds an operation that changes a drop log.
func (b *Batch) EditDrops(op shard.EditDrops) {
	b.Cmd.EditDrops = append(b.Cmd.EditDrops, op)
	b.Size += RangesBytes(len(op.Ranges))
}

// ChangesSubscriptions reports whether the batch creates, deletes, seeks or rebinds a cursor, completes a fork, or changes
// limits. Such a batch takes no publishes.
func (b *Batch) ChangesSubscriptions() bool {
	changes := len(b.Cmd.CreateCursor) + len(b.Cmd.DeleteCursor) + len(b.Cmd.SetLimits) + len(b.Cmd.Seek) + len(b.Cmd.Rebind)
	return b.ChangesDiskLimits || b.CompletesFork || changes > 0
}

// Suspended reports whether a subscription is suspended and the batch does not resume it.
func (b *Batch) Suspended(cur *shard.Cursor) bool {
	return cur.SuspendCause != 0 && !slices.Contains(b.Cmd.ResumeCursor, cur.Sub)
}

// OpBytes is the approximate encoded size of a small operation.
const OpBytes = 24

// RangeBytes is the approximate encoded size of a range.
const RangeBytes = 32

// RangesBytes returns the approximate encoded size of an operation with n ranges.
func RangesBytes(n int) int { return 16 + RangeBytes*n }

// CompareRanges orders ranges by their first seq.
func CompareRanges(a, b shard.Range) int { return cmp.Compare(a.From, b.From) }

// SortRanges sorts ranges by their first seq.
func SortRanges(ranges []shard.Range) { slices.SortFunc(ranges, CompareRanges) }

// ScanBudget limits how much a scan over many subscriptions may do for one batch: it may run for loop.MaxScan (10 ms), and fill
// an eighth of the command (128 KiB by default). Each kind of scan has a separate budget, so that no scan starves another.
type ScanBudget struct {
	stopwatch func() time.Time
	start     time.Time
	bytes     int
	maxBytes  int
}

// NewScanBudget starts a scan for a command of commandBytes. stopwatch measures the scan's duration.
func NewScanBudget(stopwatch func() time.Time, commandBytes int) ScanBudget {
	return ScanBudget{stopwatch: stopwatch, start: stopwatch(), maxBytes: commandBytes / 8}
}

// AddDrops adds drops to the batch and charges them to the budget.
func (s *ScanBudget) AddDrops(b *Batch, drops []shard.Drop) {
	b.Cmd.Drop = append(b.Cmd.Drop, drops...)
	for i := range drops {
		size := RangesBytes(len(drops[i].Ranges))
		s.bytes += size
		b.Size += size
	}
}

// Charge counts bytes that the scan has added to the batch.
func (s *ScanBudget) Charge(bytes int) { s.bytes += bytes }

// Exhausted reports whether the scan has to leave the remainder to a later batch.
func (s *ScanBudget) Exhausted() bool {
	return s.bytes > s.maxBytes || s.stopwatch().Sub(s.start) > loop.MaxScan
}
