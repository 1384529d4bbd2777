package limiter

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// freeRanges lists the messages that a limit drops first: the free messages of a backlog, which wait for a consumer. They are
// listed as ranges, oldest first. A message is not free if it is settled, locked by a transaction, already dropped by the batch
// (the Raft command under construction), or out. Out means that its dispatch.Entry is in any state but Waiting, for example in
// flight.
//
// The ranges are computed on demand, because a backlog can have very many ranges and a limit usually needs only the first.
type freeRanges struct {
	machine *shard.Machine
	sub     uint64
	core    *dispatch.Cursor // The subscription's dispatch state, or nil if this leader has not opened the subscription.
	taken   []shard.Range    // the ranges that a transaction has locked or that the batch drops, sorted

	list    []shard.Range  // computed and not yet consumed; no range is empty
	at, end shard.Position // the part of the backlog that has yet to be examined

	// nextOut caches the last result of core.NextOut, which finds the next message that is out, because that call may have to
	// walk over many waiting messages. knowsNextOut is set after the first call. From then on, a nil nextOut means that no
	// further message is out.
	nextOut      *dispatch.Entry
	knowsNextOut bool
}

// front returns the first free range, or nil if there is none. The caller may shorten the range.
func (f *freeRanges) front() *shard.Range {
	if len(f.list) == 0 && !f.extend() {
		return nil
	}
	return &f.list[0]
}

// consume removes x, which must be a prefix of the first range, from the list.
func (f *freeRanges) consume(x shard.Range) {
	if first := &f.list[0]; x.After.Messages >= first.After.Messages {
		f.list = f.list[1:]
	} else {
		first.From = x.Through + 1
		first.Before = x.After
	}
}

// all computes and returns all remaining free ranges.
func (f *freeRanges) all() []shard.Range {
	for f.extend() {
	}
	return f.list
}

// extend appends the next free range to list. It returns false if there are no more free ranges.
func (f *freeRanges) extend() bool {
	// Dispatch has scanned the backlog up to core.Scanned, and has an entry for each unsettled message in that part. So the
	// entries show which of those messages are free.
	if f.core != nil && f.at.Seq < f.core.Scanned().Seq {
		if f.extendScanned() {
			return true
		}
		f.at = f.core.Scanned()
	}
	// Beyond core.Scanned, a message need not have an entry, so take the gaps between the obstacles (the ranges that are not
	// free). Two obstacles may be adjacent, so skip the empty gaps.
	for f.at.Totals.Messages < f.end.Totals.Messages {
		free := shard.Range{From: f.at.Seq + 1, Through: f.end.Seq, Before: f.at.Totals, After: f.end.Totals}
		f.at = f.end
		if x, ok := f.nextObstacle(free.From - 1); ok && x.From <= free.Through {
			free.Through = x.From - 1
			free.After = x.Before
			f.at = shard.Position{Seq: x.Through, Totals: x.After}
		}
		if free.After.Messages > free.Before.Messages {
			f.list = append(f.list, free)
			return true
		}
	}
	return false
}

// maxMergedWaiting bounds the waiting messages that extendScanned merges into one range.
const maxMergedWaiting = 1024

// extendScanned implements extend for the part of the backlog that dispatch has scanned. There, a message is free if its entry is
// Waiting and f.taken does not contain the message.
func (f *freeRanges) extendScanned() bool {
	// merged has at most one element, because only adjacent messages are appended.
	var merged []shard.Range
	f.core.WaitingAfter(f.at.Seq, func(e *dispatch.Entry) bool {
		if x, ok := batch.FirstEndingAfter(f.taken, e.Seq-1); ok && x.From <= e.Seq {
			// This message is locked or dropped, so skip it. If merged already has a range, the next free message will not be
			// adjacent to that range, and the check below then ends the walk.
			return true
		}
		if len(merged) > 0 && (merged[0].After != e.Before || merged[0].Totals().Messages == maxMergedWaiting) {
			return false
		}
		merged = shard.AppendRange(merged, e.Range())
		return true
	})
	if len(merged) == 0 {
		return false
	}
	f.list = append(f.list, merged[0])
	f.at = shard.Position{Seq: merged[0].Through, Totals: merged[0].After}
	return true
}

// nextObstacle returns the first range that ends after seq and is not free: a range of f.taken, a range that the cursor has
// settled, or a single message that is out.
func (f *freeRanges) nextObstacle(seq uint64) (shard.Range, bool) {
	candidates := make([]shard.Range, 0, 3)
	if x, ok := batch.FirstEndingAfter(f.taken, seq); ok {
		candidates = append(candidates, x)
	}
	if x, ok := f.machine.NextRange(f.sub, seq); ok {
		candidates = append(candidates, x)
	}
	if e := f.firstOutAfter(seq); e != nil {
		candidates = append(candidates, e.Range())
	}
	if len(candidates) == 0 {
		return shard.Range{}, false
	}
	return slices.MinFunc(candidates, batch.CompareRanges), true
}

// firstOutAfter returns the first message that is out and lies after both seq and core.Scanned, or nil. seq must not decrease
// between calls.
func (f *freeRanges) firstOutAfter(seq uint64) *dispatch.Entry {
	hasPassed := f.nextOut != nil && f.nextOut.Seq <= seq
	if f.core != nil && (!f.knowsNextOut || hasPassed) {
		f.nextOut = f.core.NextOut(seq)
		f.knowsNextOut = true
	}
	return f.nextOut
}
