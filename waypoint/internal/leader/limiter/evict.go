package limiter

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// eviction selects the messages to drop from one subscription's backlog, because of a limit or an operator's request. The drops
// become part of a batch, which is the Raft command that the leader is building. An eviction distinguishes three kinds of
// messages:
//   - A free message is waiting for a consumer (see freeRanges). Limits drop free messages first.
//   - A message in doubt looks free, but an earlier leader may have delivered it to a router that has not yet reattached and
//     reported its deliveries to this leader.
//   - A message is out if its dispatch.Entry is in any state but Waiting, for example in flight or locked by a transaction.
//
// Each drop records a cause, which is normally the limit that was exceeded. If a client may already have processed the message,
// the cause is model.CauseInFlight instead. For example, a backlog has messages 1 to 10, and 1 to 3 are in flight. If all have 1
// KiB and max-bytes must free 8 KiB, the eviction drops 4 to 10 with the limit's cause, and then 1 with CauseInFlight.
type eviction struct {
	sub    uint64
	cursor *shard.Cursor
	core   *dispatch.Cursor // The subscription's dispatch state, or nil if this leader has not opened the subscription.
	change *batch.Change
	finder message.Finder

	locked  map[uint64]shard.Range // locked by transactions, by seq; neither free nor in flight, and never dropped
	inDoubt uint64                 // free messages up to this seq are in doubt; 0 if none are
	checked int                    // how many records dropInDoubt has read
	free    freeRanges
	drops   []shard.Drop // the result: one Drop for each cause
}

// newEviction starts an eviction from the part of a backlog that ends at the position end. The eviction ignores the messages that
// the batch already removes. appended holds the messages that the batch appends to the feed (the log of messages that the
// subscription reads).
func (r *Limiter) newEviction(b *batch.Batch, cur *shard.Cursor, end shard.Position, appended []message.Message) *eviction {
	if b.Suspended(cur) {
		// A suspended subscription takes no new messages, so its backlog ends at cur.End.
		end = cur.End
		appended = nil
	}
	view := r.cfg.Cursors.View(cur)
	e := &eviction{
		sub: cur.Sub, cursor: cur, core: view.Core, change: b.Change(cur.Sub), locked: view.Locked, inDoubt: view.InDoubt,
		finder: message.Finder{
			Machine: r.cfg.Machine, Log: r.cfg.Log, Cache: &b.Searches,
			Feed: cur.Feed, Recent: view.Recent, Appended: appended, Applied: end.Seq,
		},
		free: freeRanges{machine: r.cfg.Machine, sub: cur.Sub, core: view.Core, at: cur.Floor, end: end},
	}
	if len(appended) > 0 {
		// The appended messages are not on disk yet, so the finder must search the disk only below the first of them.
		e.finder.Applied = appended[0].Seq - 1
	}
	e.free.taken = slices.AppendSeq(slices.Clone(e.change.Dropped), maps.Values(e.locked))
	batch.SortRanges(e.free.taken)
	return e
}

// entry returns the dispatch state of a message, or nil if dispatch has no entry for the message.
func (e *eviction) entry(seq uint64) *dispatch.Entry {
	if e.core == nil {
		return nil
	}
	return e.core.Find(seq)
}

// isFree reports whether a message of the backlog is not out, not locked, and not already dropped by the batch.
func (e *eviction) isFree(seq uint64) bool {
	entry := e.entry(seq)
	return (entry == nil || entry.State == dispatch.Waiting) && e.mayDrop(seq)
}

// mayDrop reports whether a message is neither locked nor already dropped by the batch.
func (e *eviction) mayDrop(seq uint64) bool {
	_, locked := e.locked[seq]
	return !locked && !e.change.Drops(seq)
}

// drop adds x to the result, unless x is empty.
func (e *eviction) drop(cause model.Cause, x shard.Range) {
	if x.After.Messages == x.Before.Messages {
		return
	}
	e.change.Drop(x)
	e.change.Evicts = true
	for i := range e.drops {
		if e.drops[i].Cause == cause {
			e.drops[i].Ranges = shard.AppendRange(e.drops[i].Ranges, x)
			return
		}
	}
	e.drops = append(e.drops, shard.Drop{Sub: e.sub, Cause: cause, Ranges: []shard.Range{x}})
}

// dropFront drops x, which is a prefix of the first free range.
func (e *eviction) dropFront(cause model.Cause, x shard.Range) {
	e.free.consume(x)
	// The messages up to e.inDoubt may have been delivered, and so need a different cause than the rest of x. If x extends beyond
	// e.inDoubt, search for the place to split x. If the search fails, treat all of x as in doubt.
	if x.From <= e.inDoubt {
		inDoubtRange := x
		if x.Through > e.inDoubt {
			if m, ok := e.finder.First(x, message.Target{SeqAbove: e.inDoubt}); ok {
				inDoubtRange.Through = m.Seq - 1
				inDoubtRange.After = m.Before
			}
		}
		e.dropInDoubt(cause, inDoubtRange)
		x.From = inDoubtRange.Through + 1
		x.Before = inDoubtRange.After
	}
	e.drop(cause, x)
}

// maxCheckedRecords bounds the records that dropInDoubt reads for one eviction, because the reads block the leader's event loop.
const maxCheckedRecords = 16 << 10

// dropInDoubt drops x, a range of messages in doubt, with model.CauseInFlight.
//
// With priority delivery, the range can include messages that were never sent: if the urgent message 9 overtook 5 to 8, all of
// them are in doubt. The cursor records the highest seq that may have been sent at each priority. A message above that mark was
// never sent, so it is dropped with the given cause instead.
func (e *eviction) dropInDoubt(cause model.Cause, x shard.Range) {
	if cur := e.cursor; cur.PriorityMarks != nil && e.checked < maxCheckedRecords {
		// The error can be ignored: after a failed read, the rest of x is dropped with CauseInFlight below.
		_, _ = message.ScanBacklog(e.finder.Machine, e.sub, x.From, func(m *shard.Message) bool {
			e.checked++
			var p shard.Priority // a message in a group has the default priority
			if m.Group == 0 {
				p = m.Priority
			}
			if mark := max(cur.HighWaterMark, cur.PriorityMarks.At(p)); mark < m.Seq && m.Seq <= x.Through {
				e.drop(model.CauseInFlight, shard.Range{From: x.From, Through: m.Seq - 1, Before: x.Before, After: m.Before})
				e.drop(cause, m.Range())
				x.From = m.Seq + 1
				x.Before = m.After
			}
			return m.Seq < x.Through && e.checked < maxCheckedRecords
		})
	}
	e.drop(model.CauseInFlight, x)
}

// droppableOutRanges returns, in seq order, the messages that are out, satisfy match, and may be dropped by the batch.
func (e *eviction) droppableOutRanges(match func(*dispatch.Entry) bool) (found []shard.Range) {
	if e.core == nil {
		return nil
	}
	for entry := range e.core.Out {
		if match(entry) && e.mayDrop(entry.Seq) {
			found = append(found, entry.Range())
		}
	}
	batch.SortRanges(found)
	return found
}

func isSent(e *dispatch.Entry) bool { return e.State == dispatch.Sent }

// staysInBacklog reports whether a message will still be in the backlog when its consumer's outcome, if there is one, has been
// committed. Only an outcome that puts the message back for redelivery (dispatch.Returned) leaves the message in the backlog.
func staysInBacklog(e *dispatch.Entry) bool {
	return e.State != dispatch.Settling || e.Outcome.Result == dispatch.Returned
}

// shortfall returns how much of need is not covered by have.
func shortfall(need, have shard.Totals) shard.Totals {
	return shard.Totals{Messages: need.Messages - min(have.Messages, need.Messages), Bytes: need.Bytes - min(have.Bytes, need.Bytes)}
}

// dropOldest drops the oldest messages until their count and bytes reach need, and returns the dropped totals.
func (e *eviction) dropOldest(cause model.Cause, need shard.Totals) (dropped shard.Totals) {
	for !dropped.Covers(need) && e.free.front() != nil {
		x := *e.free.front()
		if dropped.Add(x.Totals()).Covers(need) && x.Totals().Messages > 1 {
			// Dropping all of x would reach need, so a prefix of x may be enough. end is the feed's running total at which need
			// is reached: the total before x, plus need, minus what is already dropped. The first message that reaches end is the
			// last to drop.
			end := shortfall(x.Before.Add(need), dropped)
			m, ok := e.finder.First(x, message.Target{Messages: end.Messages, Bytes: end.Bytes})
			if !ok {
				return dropped
			}
			x.Through = m.Seq
			x.After = m.After
		}
		dropped = dropped.Add(x.Totals())
		e.dropFront(cause, x)
	}
	if dropped.Covers(need) || cause == model.CauseMaxMessages {
		return dropped
	}
	// No free message is left. Unlike max-messages, a limit on bytes also counts the messages in flight, so drop those next (G6).
	return e.dropInFlight(e.droppableOutRanges(isSent), dropped, need)
}

// dropInFlight continues an eviction from the totals dropped so far. It drops the given messages in order until the totals reach
// need, and returns the new totals.
func (e *eviction) dropInFlight(messages []shard.Range, dropped, need shard.Totals) shard.Totals {
	for _, x := range messages {
		if dropped.Covers(need) {
			break
		}
		dropped = dropped.Add(x.Totals())
		e.drop(model.CauseInFlight, x)
	}
	return dropped
}

// dropNewest is like dropOldest, but starts with the newest message. Only one of need.Messages and need.Bytes may be set.
func (e *eviction) dropNewest(cause model.Cause, need shard.Totals) (dropped shard.Totals) {
	for free := e.free.all(); len(free) > 0 && !dropped.Covers(need); free = e.free.list {
		last := &free[len(free)-1]
		x := *last
		if missing := shortfall(need, dropped); x.Totals().Covers(missing) {
			// Only a suffix of x has to be dropped. The suffix starts at the first message whose running total exceeds the total
			// at the end of x minus the missing amount.
			t := message.Target{Messages: x.After.Messages - missing.Messages + 1}
			if need.Messages == 0 {
				t = message.Target{Bytes: x.After.Bytes - missing.Bytes + 1}
			}
			m, ok := e.finder.First(x, t)
			if !ok {
				return dropped
			}
			x.From = m.Seq
			x.Before = m.Before
		}
		if x.Before == last.Before {
			// x is the whole range.
			e.free.list = free[:len(free)-1]
		} else {
			last.Through = x.From - 1
			last.After = x.Before
		}
		dropped = dropped.Add(x.Totals())
		if x.From <= e.inDoubt {
			// x starts with messages in doubt, which an earlier leader may have delivered to a router that has not reattached.
			e.dropInDoubt(cause, x)
		} else {
			e.drop(cause, x)
		}
	}
	if dropped.Covers(need) || cause == model.CauseMaxMessages {
		return dropped
	}
	// No free message is left. Unlike max-messages, a limit on bytes also counts the messages in flight, so drop those next (G6).
	inFlight := e.droppableOutRanges(isSent)
	slices.Reverse(inFlight)
	return e.dropInFlight(inFlight, dropped, need)
}

// takeUpTo passes ranges of free messages to take, oldest first, and stops before the first message that meets the condition t.
// take must either remove the range from e.free and return true, or return false to stop.
func (e *eviction) takeUpTo(t message.Target, take func(shard.Range) bool) {
	first := e.free.front()
	if first == nil {
		return
	}
	// One search is enough for all ranges, because once a message reaches a Target, all later messages do too.
	limit, hasLimit := e.finder.First(shard.Range{From: first.From, Through: e.free.end.Seq}, t)
	if e.finder.Failed {
		return // The read has failed. No retry is needed, because a storage failure ends the process.
	}
	for e.free.front() != nil {
		x := *e.free.front()
		if hasLimit && x.Through >= limit.Seq {
			x.Through = limit.Seq - 1
			x.After = limit.Before
		}
		isPastLimit := x.After.Messages <= x.Before.Messages // x starts at or after limit
		if isPastLimit || !take(x) {
			return
		}
	}
}

// spareInDoubt excludes the messages in doubt from this eviction, so that they are not dropped, and returns their number.
func (e *eviction) spareInDoubt() (spared uint64) {
	e.takeUpTo(message.Target{SeqAbove: e.inDoubt}, func(x shard.Range) bool {
		e.free.consume(x)
		spared += x.Totals().Messages
		return true
	})
	return spared
}

// dropOlder drops the messages that were stored at or before cutoff.
func (e *eviction) dropOlder(cutoff int64) {
	e.takeUpTo(message.Target{StoredAfter: cutoff}, func(x shard.Range) bool {
		e.dropFront(model.CauseMaxAge, x)
		return true
	})
	// Also drop the messages in flight that are too old. The expiry of a message's own TTL does not drop a message in flight, but
	// max-age applies to the whole backlog.
	for _, x := range e.droppableOutRanges(func(entry *dispatch.Entry) bool { return isSent(entry) && entry.Time <= cutoff }) {
		e.drop(model.CauseInFlight, x)
	}
}

// findForOperator returns the message at seq, for an operator's request. It returns false if the message is not in the backlog,
// is locked, or is about to be settled.
func (e *eviction) findForOperator(seq uint64) (message.Message, bool) {
	entry := e.entry(seq)
	isLeaving := entry != nil && !staysInBacklog(entry)
	if isLeaving || !e.mayDrop(seq) || e.finder.Machine.IsSettled(e.sub, seq) {
		return message.Message{}, false
	}
	return e.finder.First(shard.Range{From: seq, Through: seq}, message.Target{})
}

// dropThrough drops the messages up to seq for a purge. If spareInFlight is set, it keeps the messages that are out or in doubt.
func (e *eviction) dropThrough(seq uint64, spareInFlight bool) {
	var ranges []shard.Range
	if spareInFlight {
		e.spareInDoubt()
	} else {
		ranges = e.droppableOutRanges(func(entry *dispatch.Entry) bool { return entry.Seq <= seq && staysInBacklog(entry) })
	}
	e.takeUpTo(message.Target{SeqAbove: seq}, func(x shard.Range) bool {
		e.free.consume(x)
		ranges = append(ranges, x)
		return true
	})
	if e.finder.Failed {
		return // The search for the free messages has failed. Drop nothing, rather than purge only the messages that are out.
	}
	batch.SortRanges(ranges) // so that adjacent ranges merge
	for _, x := range ranges {
		e.drop(model.CauseOperator, x)
	}
}
